"""One running agent as a JSON document: its last commit, what waits for it, and what it is doing."""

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


async def agent_now(host: AgentHost | None, what: ReadAgent, now: int) -> dict[str, Any]:
    """An agent as it is now, with its values as in an epoch.

    Raises:
        Refused: It is not in memory, or has no such field.
    """
    if host is None or host.stored is not None or host.forgotten:
        raise Refused("not-in-memory", f"{what.agent} sleeps, or has not begun")
    if host.lacks_code:
        raise Refused("not-in-memory", f"{what.agent} waits for code that can read its state")
    cells = {name: cell for name, cell in host.state.cells.items() if what.field in {None, name} and name != UNDO_FIELD}
    if what.field is not None and not cells:
        raise Refused("bad-value", f"{host.id} has no saved field {what.field[:80]!a}")
    pager = Pager(Page(field=what.field, key=what.key, offset=what.offset, limit=what.limit))
    end, unhandled = what.offset + what.limit + 1, host.unhandled()
    mailbox = [] if what.field else pager.part([message for message, _ in islice(unhandled, end)])
    timers = [] if what.field else pager.part(nsmallest(end, host.timers))
    running, dead, cause = host.turn is not None, host.dead, host.stop_cause
    counts = len(unhandled), len(host.timers)
    # Committed forms never change, so a thread may decode them while turns go on.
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
                {"in_ms": max(0, each[0] - now) // 1_000_000, **shown_timer(each[2]), **shown_message(each[2])}
                for each in timers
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
        form = {hashable(decode_value(cell.key_schema.write(key), cell.name)): each for key, each in form.items()}
    return {key: plain(stored) for key, stored in pager.of_field(cell.name, form).items()}


def _fitted(document: dict[str, Any]) -> dict[str, Any]:
    """Leave the largest values out until the document fits into an answer."""
    places = [(document["fields"], name) for name in document["fields"]]
    places += [(each, "body") for each in (*document["mailbox"], *document["timers"])]
    size = len(json.dumps(document))
    for length, holder, name in sorted(
        ((len(json.dumps(holder[name])), holder, name) for holder, name in places), key=lambda each: -each[0]
    ):
        if size <= CONSULT_BYTES_MAX // 2:
            break
        holder[name], size = {"left_out_bytes": length}, size - length
    return document
