"""The route and the gauges of declared quantities (`protocol.control.quantities`).

Neither gives a number that may be wrong: a total with doubts has no amounts, and only a current one is a gauge.
"""

from __future__ import annotations

from decimal import Decimal
from typing import TYPE_CHECKING, Any

from coordinator.runtime.http.errors import json_answer
from protocol.control.quantities import AMOUNTS, quantity_of, reported_total
from protocol.control.rules import HELD

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.ledger import Ledger
    from coordinator.ledger.records import VerdictSpan
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.metrics import Exposition
    from coordinator.runtime.api.running import RunningCoordinator


class QuantityRequests:
    """Handler for ``GET /v1/quantities``."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader

    async def quantities(self, request: web.Request) -> web.Response:
        """The [declared quantities](docs/reference/totals.md#watching-a-quantity), with their recent totals.

        Returns:
            ``quantities``: a list of `quantity`, by name.
        """
        await self._reader.fresh(request)
        ledger = self._service.ledger
        return json_answer({"quantities": [quantity(ledger, rule) for rule in _rules(ledger)]})


def _rules(ledger: Ledger) -> list[str]:
    return sorted(filter(quantity_of, ledger.state.rules))


def quantity(ledger: Ledger, rule: str) -> dict[str, Any]:
    """A declared quantity."""
    return {
        "quantity": quantity_of(rule),  # its name
        "hosts": ledger.rules.live_hosts(ledger.state.rules[rule]),  # participants that compute it; none: it is stale
        # up to 100, oldest first
        "totals": [epoch_total(ledger, verdict) for verdict in ledger.rules.recent_verdicts(rule)],
    }


def epoch_total(ledger: Ledger, verdict: VerdictSpan) -> dict[str, Any]:
    """A quantity's total in one epoch. Amounts are decimal strings, and null unless the total is exact."""
    total = reported_total(verdict.says) if verdict.state == HELD else None
    amounts = total.amounts if total is not None and not total.doubts else {}
    record = ledger.epochs.get(verdict.last)
    is_undone = record is not None and ledger.lineage.ancestry.undone(record.incarnation, record.epoch - 1)
    if total is not None:
        why = total.first_doubt
    else:
        why = "its amounts have too many digits to be reported" if verdict.state == HELD else verdict.says
    return {
        "epoch": verdict.last,  # its number
        "at_ms": (record.started_at if record else verdict.until) // 1_000_000,  # when it was taken
        "undone": is_undone,  # whether a rollback has undone the epoch
        "value": amounts.get("value"),  # the sum of the four parts
        "in_states": amounts.get("in_states"),  # in agents' fields
        "on_the_way": amounts.get("on_the_way"),  # in messages from finished turns
        "in_open_turns": amounts.get("in_open_turns"),  # takes back what unfinished turns have changed
        "in_dead_letters": amounts.get("in_dead_letters"),  # in messages that have failed
        "not_counted": None if total is None else total.not_counted,  # messages that count as nothing
        "doubts": None if total is None else total.doubts,  # how many; null: there is no total
        "why": why,  # the first doubt, or why there is no total; empty if it is exact
    }


def add_quantity_metrics(out: Exposition, ledger: Ledger) -> None:
    """Add the newest total of each quantity. A quantity whose total is not known has only ``quantity_known``."""
    declared = [quantity(ledger, rule) for rule in _rules(ledger)]
    if not declared:
        return
    newest = {each["quantity"]: each["totals"][-1] for each in declared if each["hosts"] and each["totals"]}
    exact = {name: total for name, total in newest.items() if total["value"] is not None and not total["undone"]}
    known = {each["quantity"]: int(each["quantity"] in exact) for each in declared}
    out.gauges("quantity_known", "1 if the newest total is exact; 0 with doubts, or without one.", "quantity", known)
    epochs = {name: total["epoch"] for name, total in newest.items()}
    out.gauges("quantity_epoch", "The epoch of the newest total.", "quantity", epochs)
    for amount in AMOUNTS:
        values = {name: Decimal(total[amount]) for name, total in exact.items()}
        if amount == "value":
            out.gauges("quantity", "The newest total of a declared quantity, if it is exact.", "quantity", values)
        else:
            out.gauges(f"quantity_{amount}", f"The part of it that is {amount.replace('_', ' ')}.", "quantity", values)
