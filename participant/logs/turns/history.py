"""Lists an agent's turns from the turn log for display, without needing the user's classes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from participant.agents.scheduling.schedules import CANCEL_TIMER_TYPE
from participant.agents.scheduling.timers import key_of
from participant.logs.turns.records import EndedRecord, TurnRecord, decode_records
from protocol.calls import MOVE_TYPE
from protocol.epochs.contents import decode_envelope, decode_value
from protocol.epochs.journal import CANCEL, REPLAY_HISTORY
from protocol.errors import ObjectCorrupt
from protocol.offline.reader import shown, shown_message, shown_step, shown_timer

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.logs.segment import Batch


def agent_history(batches: Iterable[Batch], agent: str) -> Iterator[dict[str, Any]]:
    """Turns of one agent, oldest first, as JSON documents.

    Args:
        batches: Batches of its participant's log.
        agent: The agent's id.

    Raises:
        ObjectCorrupt: A batch cannot be decoded.
    """
    for batch in batches:
        try:
            records = decode_records(batch.body)
        except (msgspec.MsgspecError, UnicodeDecodeError, ValueError) as error:
            raise ObjectCorrupt("get", f"records from {batch.first} on", str(error)) from None
        for number, record in enumerate(records, batch.first):
            if isinstance(record, TurnRecord) and record.agent == agent:
                yield _turn(number, record)
            elif isinstance(record, EndedRecord) and record.agent == agent:
                yield {
                    "number": number,
                    "at_ms": record.at // 1_000_000,
                    "at": record.at,
                    "message": {"id": record.message.hex(), "type": record.message_type, "source": record.sender},
                    "outcome": "stopped" if record.stopped else "dead-letter",
                    "reason": record.reason,
                    "attempt": record.attempts,
                }


def _turn(number: int, record: TurnRecord) -> dict[str, Any]:
    """A turn that has committed. For one that did not commit, there is only a reason."""
    name = f"record {number}"
    timers = [(delay, decode_envelope(envelope, name)) for delay, envelope in record.timers]
    cancelled = record.message_type != MOVE_TYPE and any(step.kind == CANCEL for step in record.steps)
    return {
        "number": number,  # of the record in the log
        "at_ms": record.at // 1_000_000,  # by the wall clock
        "at": record.at,  # older form of `at_ms`, in ns
        # that it handled
        "message": {"id": record.message.hex(), "type": record.message_type, "source": record.sender},
        # committed, cancelled, dead-letter or stopped
        "outcome": "cancelled" if cancelled else "committed",
        "attempt": record.attempt,  # from 1
        "fields": sorted(field for field, _, _ in record.changes),  # that have changed
        "steps": [
            shown_step(step) for step in record.steps if step.kind not in {REPLAY_HISTORY, CANCEL}
        ],  # that it did
        # messages that it sent
        "sends": [shown_message(decode_envelope(envelope, name)) for _, _, envelope in record.sends],
        "timers": [  # that it set
            {"in_ms": delay // 1_000_000, "in_ns": delay, **shown_timer(message), **shown_message(message)}
            for delay, message in timers
            if message.type != CANCEL_TIMER_TYPE
        ],
        # keys that it gave to ctx.cancel_timer
        "cancelled_timers": [key_of(message) for _, message in timers if message.type == CANCEL_TIMER_TYPE],
        "outputs": [  # that it gave to sinks
            {"id": identity.hex(), "sink": sink, "payload": _shown(payload)}
            for identity, sink, payload in record.outputs
        ],
    }


def _shown(data: bytes) -> Any:  # noqa: ANN401 - any value
    try:
        return shown(decode_value(data, "output"))
    except ObjectCorrupt:
        return shown(data)
