"""Tells a calling agent whether its request has changed anything (`Answer.changed`). No I/O.

Asking for a quote is no side effect, so the caller may reject its own message afterwards. A callee that has committed
half of its work and is then cancelled is one, although its answer is an error.

Rules:
    * Changes are those of the state, side effects, messages, timers and outputs, in any turn of the request.
    * The transcript of a chat and the outcome of a workflow are no changes, since each of them ends with a commit.
    * A turn that writes its side effects off also writes off its message's earlier commits, unless it then returns.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.replay import before_commit
from participant.agents.steps.side_effects import side_effects
from participant.agents.steps.write_offs import standing_effects
from participant.state.held import has_changed
from protocol.epochs.journal import OUTPUT, REPLY, SEND, FinishedStep

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost


def has_made_changes(context: Context) -> bool:
    """Whether the request has changed anything, once its handler has returned and this turn commits."""
    host = context.host
    if _has_drafts(context):
        return True
    if context.calls is None and not host.journals:
        return False
    return has_committed_changes(host, context.turn_id) or bool(side_effects(host, context.turn_id))


def has_committed_changes(host: AgentHost, turn_id: bytes) -> bool:
    """Whether the earlier turns of a request have left changes."""
    return before_commit.from_entry(before_commit.entry_of(host, turn_id)).has_changes


def has_written_off(context: Context) -> bool:
    """Whether the handler has called `Context.write_off` in this turn."""
    return context.calls is not None and context.calls.written_off is not None


def with_changes(context: Context, entry: FinishedStep | None) -> FinishedStep | None:
    """Note in the entry that a commit passes on whether changes stand. Return `entry` itself if that is not new."""
    before = before_commit.from_entry(entry)
    has_changes = not has_written_off(context) and (before.has_changes or _has_drafts(context))
    has_changes = has_changes or bool(standing_effects(context))
    if has_changes == before.has_changes:
        return entry
    return before_commit.to_entry(replace(before, has_changes=has_changes), context.turn_id, entry)


def _has_drafts(context: Context) -> bool:
    host = context.host
    if context.is_workflow:
        return any(kind in {SEND, OUTPUT, REPLY} for kind, *_ in host.journals.get(context.turn_id, ()))
    if context.sends or context.timers or context.outputs or context.forgets:
        return True
    return not context.is_conversation and has_changed(host.state)
