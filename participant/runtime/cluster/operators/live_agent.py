"""Renders a live agent as JSON for the API: its committed state, mailbox, timers and status."""

from __future__ import annotations

import asyncio
import json
from heapq import nsmallest
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from participant.state.cells import PlainCell
from participant.state.history import MISSING
from participant.state.keyed_state import KeyedState
from participant.state.long.split import joined
from protocol.calls import UNDO_FIELD
from protocol.epochs.contents import decode_value
from protocol.errors import Refused, Unsavable
from protocol.limits import CONSULT_BYTES_MAX
from protocol.offline.reader import Opaque, hashable, shown, shown_message, shown_timer
from protocol.offline.state_pages import Page, Pager

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from protocol.control.operator_requests import ReadAgent

_PLAIN_KEYS: Final = frozenset({str, int})


async def agent_now(host: AgentHost | None, query: ReadAgent, now: int) -> dict[str, Any]:
    """An agent as it is now, with its values as in an epoch.

    Raises:
        Refused: It is not in memory, or has no such field.
    """
    if host is None or host.stored_snapshot is not None or host.forgotten:
        raise Refused("not-in-memory", f"{query.agent} is asleep or has not been created")
    if host.lacks_code:
        raise Refused("not-in-memory", f"{query.agent} waits for code that can read its state")
    cells = {
        name: cell for name, cell in host.state.cells.items() if query.field in {None, name} and name != UNDO_FIELD
    }
    if query.field is not None and not cells:
        raise Refused("bad-value", f"{host.id} has no saved field {query.field[:80]!a}")
    pager = Pager(Page(field=query.field, key=query.key, offset=query.offset, limit=query.limit))
    end = query.offset + query.limit + 1
    unhandled = host.unhandled()
    mailbox = [] if query.field else pager.part([message for message, _ in islice(unhandled, end)])
    timers = [] if query.field else pager.part(nsmallest(end, host.timers))
    running = host.turn is not None
    dead = host.stopped
    cause = host.stop_cause
    counts = len(unhandled), len(host.timers)
    # Committed values are immutable, so a thread can decode them while turns continue.
    forms = {name: _committed(cell, in_turn=running) for name, cell in cells.items()}

    def document() -> dict[str, Any]:
        fields = {name: _page_of(cells[name], form, pager) for name, form in forms.items() if form is not MISSING}
        return {
            "agent": host.id,  # its id
            "state_version": host.agent.state_version,  # of its code
            "running": running,  # whether a turn is running
            "dead": dead,  # whether it has stopped
            "stop_reason": None if cause is None else cause.reason,  # why
            "fields": {name: shown(value) for name, value in fields.items()},  # name -> value, as of the last commit
            "counts": pager.counts,  # field that is a map or list -> its entries, on all pages
            "mailbox": list(map(shown_message, mailbox)),  # next to handle first; that of a running turn is among them
            # the next one first
            "timers": [
                {"in_ms": max(0, timer[0] - now) // 1_000_000, **shown_timer(timer[2]), **shown_message(timer[2])}
                for timer in timers
            ],
            "mailbox_count": counts[0],  # on all pages
            "timers_count": counts[1],  # on all pages
            "more": pager.more,  # whether there is a next page
        }

    return await asyncio.to_thread(lambda: _fitted(document()))


def _committed(cell: Any, *, in_turn: bool) -> object:  # noqa: ANN401 - any cell
    if isinstance(cell, KeyedState):
        return dict(cell.data)
    if isinstance(cell, PlainCell):
        return cell.committed
    if cell.shape == "whole" and cell.stored is MISSING and not in_turn:
        try:
            return cell.capture_now()  # as the next turn or cut would
        except Unsavable as error:
            return error
    return cell.stored


def _page_of(cell: Any, form: Any, pager: Pager) -> object:  # noqa: ANN401 - any cell, and its committed form
    def plain(stored: Any) -> object:  # noqa: ANN401 - a committed form
        if isinstance(stored, Unsavable):
            return f"<{stored}>"
        if getattr(cell, "form", None) is None:
            return stored
        if cell.serializer == "cloudpickle":
            return Opaque(cell.serializer, len(stored))
        if not stored:  # a long value without any block
            return {} if cell.form.is_map else []
        return decode_value(joined(stored), cell.name)

    if not isinstance(cell, KeyedState):
        return pager.of_field(cell.name, plain(form))
    if not _PLAIN_KEYS.issuperset(map(type, form)):
        form = {hashable(decode_value(cell.key_schema.write(key), cell.name)): value for key, value in form.items()}
    return {key: plain(stored) for key, stored in pager.of_field(cell.name, form).items()}


def _fitted(document: dict[str, Any]) -> dict[str, Any]:
    """Omit the largest values until the document is within the response size limit."""
    slots = [(document["fields"], name) for name in document["fields"]]
    slots += [(message, "body") for message in (*document["mailbox"], *document["timers"])]
    size = len(json.dumps(document))
    for length, holder, name in sorted(
        ((len(json.dumps(holder[name])), holder, name) for holder, name in slots), key=lambda slot: -slot[0]
    ):
        if size <= CONSULT_BYTES_MAX // 2:
            break
        holder[name] = {"left_out_bytes": length}
        size = size - length
    return document
