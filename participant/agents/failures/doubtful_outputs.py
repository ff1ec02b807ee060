"""Outputs that a sink may already have under another id. No I/O.

An output's id is its position in its turn. If a batch is handled again without some of its records, the positions of
its outputs and messages shift. A sink would then drop an output that it lacks, or accept one that it has.

So such a batch has the header `RENUMBERED`, which passes to the messages that it causes. Their outputs get ids that
mark them as in doubt. The outbox gives those to no sink: each becomes a dead letter, for an operator to decide.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.headers import RENUMBERED, Headers
from protocol.outputs.output import doubtful_id

if TYPE_CHECKING:
    from protocol.envelope import Timer

_AFTER_TIMER: Final = (RENUMBERED, "after a timer")


def is_renumbered(headers: Headers) -> bool:
    """Whether a turn with these headers may number its outputs differently than its first run did."""
    return any(name == RENUMBERED for name, _ in headers)


def id_under(headers: Headers, identity: bytes, payload: bytes) -> bytes:
    """Return the id of an output that a turn with these headers emits at the position `identity`."""
    return doubtful_id(identity, payload) if is_renumbered(headers) else identity


def timer_headers(headers: Headers, timer: Timer | None) -> Headers:
    """Return the headers of a renumbered turn's timer. Periodic work never ends, so the doubt passes only one timer."""
    others = tuple(header for header in headers if header[0] != RENUMBERED)
    is_schedule = timer is not None and timer.schedule is not None
    return others if is_schedule or _AFTER_TIMER in headers else (*others, _AFTER_TIMER)
