"""Keeps a retried dead letter from resuming at another message's position. No I/O.

After ``ctx.commit()`` a handler resumes from the state, so no other message may run until it has ended. A dead letter
is the exception: its agent continues, and a later message may overwrite the position of its loop. A retry would then
repeat payments, or skip them.

Under ``strict``, such a dead letter therefore keeps a digest of each field, and its retry is refused if one differs. A
running total looks just like a position, so the operator decides: a further retry continues.

``keyed`` fields are not compared. They may be very large, and they are how each job keeps a position of its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from blake3 import blake3
from msgspec.structs import replace

from participant.agents.persistence.logged_state import encoded_pieces
from participant.agents.replay import before_commit
from participant.agents.replay.before_commit import BEFORE_COMMIT
from participant.state.keyed_state import KeyedState
from protocol.calls import UNDO_PREFIX

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep


def with_field_digests(host: AgentHost, message: Envelope, steps: tuple[FinishedStep, ...]) -> tuple[FinishedStep, ...]:
    """Return the journal that a message keeps as a dead letter."""
    if not (message.commits and host.state.mistakes.strict) or _is_managed(host, message):
        return steps
    journal = {step.position: step for step in steps}
    before = before_commit.from_entry(journal.get(BEFORE_COMMIT))
    if before.set_aside_after == message.commits:
        return steps  # it has failed here before, and the state may no longer be its own
    before = replace(before, set_aside_after=message.commits, field_digests=_field_digests(host))
    journal[BEFORE_COMMIT] = before_commit.to_entry(before, message.turn_id)
    return tuple(journal.values())


def refuse_once(host: AgentHost, message: Envelope) -> str:
    """Return why a message that has committed must not resume, or "". A refusal lets the next retry pass."""
    before = before_commit.from_entry(before_commit.entry_of(host, message.turn_id))
    if before.set_aside_after != message.commits or not before.field_digests:
        return ""
    digests = _field_digests(host)
    changed = [name for name, old in before.field_digests.items() if digests.get(name, old) != old]
    if not changed:
        return ""
    accepted = before_commit.to_entry(replace(before, field_digests={}), message.turn_id)
    before_commit.pass_on(host, message.turn_id, accepted)
    return (
        f"other messages have changed {', '.join(changed)} since this one's last ctx.commit(). If its handler resumes "
        "from that state, it would repeat or skip work: drop this dead letter and send the remaining work, and keep "
        "positions in a keyed field. Only if it does not depend on that state, retry once more"
    )


def _is_managed(host: AgentHost, message: Envelope) -> bool:
    """Conversations, workflows and undo commands keep their own positions."""
    agent = host.agent
    is_conversation = agent.__cleancut_adapter__.transcript is not None
    return is_conversation or bool(agent.__cleancut_fallback__) or message.type.startswith(UNDO_PREFIX)


def _field_digests(host: AgentHost) -> dict[str, bytes]:
    return {
        name: blake3(b"".join(encoded_pieces(cell))).digest(length=8)
        for name, cell in host.state.cells.items()
        if not isinstance(cell, KeyedState)
    }
