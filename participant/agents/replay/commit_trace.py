"""Notes what a handler has committed so far, so that a total has a doubt only if that could matter. No I/O.

A chat that commits its transcript moves no money. A handler that commits a debit, and pays afterwards, does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from protocol.calls import CALL, decode_note, encode
from protocol.epochs.journal import CommitTrace, decode_trace

if TYPE_CHECKING:
    from participant.agents.context import Context
    from protocol.epochs.journal import FinishedStep


def with_trace(context: Context, entry: FinishedStep | None) -> FinishedStep | None:
    """Add the open turn to the entry that its commit passes on. Return `entry` itself if nothing is new."""
    host = context.host
    # Without the trace of an earlier commit, as by an older release, this one would claim too little.
    lacks_earlier_commit = context.commit_count > 0 and not (entry and entry.sent)
    if entry is None or lacks_earlier_commit:
        return entry
    earlier = decode_trace(entry.sent) if entry.sent else CommitTrace()
    calls = (step for step in host.journals.get(context.turn_id, {}).values() if step.kind == CALL)
    types = {
        *earlier.types,
        *(message.type for message, _ in context.sends),
        *(message.type for _, message, _ in context.timers),
        *(call.name for call in calls if not decode_note(call.result).read),
    }
    fields = {*earlier.fields, *(cell.name for cell in host.state.touched)}
    sent = encode(CommitTrace(tuple(sorted(fields)), tuple(sorted(types))))
    return entry if sent == entry.sent else replace(entry, sent=sent)
