"""`Restoration`, the argument of `Agent.on_restored`, and the internal message that carries it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from participant.agents.messaging.messages import encode_envelope
from protocol.envelope import Envelope
from protocol.ids import MESSAGE_ID_BYTES, AgentId, ClusterIdentity

if TYPE_CHECKING:
    from participant.machine.events import Delivery


RESTORED_TYPE = "cleancut.restored"
"""Registered name of the message for which `Agent.on_restored` is called."""


class Restoration(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a restore to `Agent.on_restored`. `Context.in_doubt` lists the steps in doubt."""

    epoch: int
    """The epoch from which the agent's state comes."""
    incarnation: int
    """The incarnation (recovery generation of the cluster) that starts with this restore."""
    host: str
    """The participant that hosted the agent at the cut."""
    running: bool = False
    """A turn was running at the cut. Its message is handled next, from the beginning."""
    waiting: int = 0
    """Messages in the mailbox at the cut, with that of the running turn."""
    in_flight: int = 0
    """Messages that were on their way to the agent. They are handled after those in the mailbox."""
    timers: int = 0
    """The number of pending timers."""
    overdue: int = 0
    """Timers that became due meanwhile. Their messages come at once, behind the others."""
    session: int = 0
    """0: the whole cluster went back to the epoch. Otherwise (durability ``turn``) only this participant restarted,
    with this session, and nothing was undone: the agent's state includes the turns of the log. If the agent
    wakes from sleep, the number is different at each wake-up."""
    was: str = ""
    """The agent's name in the epoch, if it was another one."""
    slept: bool = False
    """The agent wakes from sleep. `epoch` and `host` are then the current ones."""


def restored_message(agent: AgentId, cluster: ClusterIdentity, restoration: Restoration, number: int = 0) -> Delivery:
    """The message that triggers `on_restored`. `number` counts the wake-ups within a session."""
    # Programs use ``key=(what.incarnation, what.session)`` for a step that is to be done each time.
    restoration = (
        msgspec.structs.replace(restoration, session=restoration.session << 32 | number) if number else restoration
    )
    text = f"{RESTORED_TYPE}\0{cluster}\0{agent}\0{restoration.incarnation}"
    if restoration.session:
        # An agent may move to the same participant twice in one session, but then from different epochs.
        text += f"\0{restoration.session}\0{restoration.epoch}"
    identity = blake3(text.encode()).digest(length=MESSAGE_ID_BYTES)
    envelope = Envelope(identity, agent, agent, RESTORED_TYPE, 1, msgspec.msgpack.encode(restoration))
    return envelope, encode_envelope(envelope)
