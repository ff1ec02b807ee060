"""`Restoration`: what an agent is told after a restore, and the message that carries it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from participant.agents.messaging.messages import encode_envelope
from protocol.envelope import Envelope
from protocol.ids import MESSAGE_ID_BYTES, AgentId

if TYPE_CHECKING:
    from participant.machine.events import Delivery
    from protocol.ids import ClusterIdentity


RESTORED_TYPE = "cleancut.restored"
"""Registered name of the message for which `Agent.on_restored` is called."""


class Restoration(msgspec.Struct, frozen=True, kw_only=True):
    """What `Agent.on_restored` is told. `Context.in_doubt` tells which steps are in doubt."""

    epoch: int
    """The epoch from which the agent's state comes."""
    incarnation: int
    """The incarnation that begins."""
    host: str
    """The participant that hosted the agent at the cut."""
    running: bool = False
    """A turn was running at the cut. Its message is handled next, from the beginning."""
    waiting: int = 0
    """Messages in the mailbox at the cut, with that of the running turn."""
    in_flight: int = 0
    """Messages that were on their way to the agent. They are handled after those in the mailbox."""
    timers: int = 0
    """Timers that run on."""
    overdue: int = 0
    """Timers that became due meanwhile. Their messages come at once, behind the others."""
    session: int = 0
    """0: the whole cluster went back to the epoch. Otherwise (durability ``turn``) only this participant restarted,
    with this session, and nothing was undone: the agent's state includes the turns of the log. If the agent
    wakes, this is another number at each waking."""
    was: str = ""
    """The agent's name in the epoch, if it was another one."""
    slept: bool = False
    """The agent wakes from sleep. `epoch` and `host` are those of this moment."""


def restored_message(agent: AgentId, cluster: ClusterIdentity, what: Restoration, number: int = 0) -> Delivery:
    """The message for which `on_restored` is called, as the first turn. `number` counts the wakings of a session."""
    # Programs use ``key=(what.incarnation, what.session)`` for a step that is to be done each time.
    what = msgspec.structs.replace(what, session=what.session << 32 | number) if number else what
    text = f"{RESTORED_TYPE}\0{cluster}\0{agent}\0{what.incarnation}"
    if what.session:
        # An agent may move to the same participant twice in one session. It comes out of another epoch then.
        text += f"\0{what.session}\0{what.epoch}"
    identity = blake3(text.encode()).digest(length=MESSAGE_ID_BYTES)
    envelope = Envelope(identity, agent, agent, RESTORED_TYPE, 1, msgspec.msgpack.encode(what))
    return envelope, encode_envelope(envelope)
