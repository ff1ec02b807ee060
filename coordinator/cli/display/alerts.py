"""Prints the alerts in a cluster's status document: conditions that block work and may need an operator."""

from __future__ import annotations

from typing import Any, Final

from coordinator.cli.display.output import field, items, print_table, say

SHOWN_MAX: Final = 10
"""Alerts of one kind in the table. ``--json`` has more."""


def alerts_line(alerts: Any) -> str:  # noqa: ANN401 - JSON
    """All alerts in one line."""
    if not isinstance(alerts, dict):
        return "not known: no leader answers"
    return str(field(alerts, "summary") or "none")


def print_alerts(alerts: Any, without: frozenset[str]) -> None:  # noqa: ANN401 - JSON
    """A table of the first alerts of each kind."""
    by_kind: dict[str, list[Any]] = {}
    for alert in items(alerts, "listed"):
        by_kind.setdefault(str(field(alert, "kind")), []).append(alert)
    if not by_kind:
        return
    rows: list[list[object]] = []
    for kind, group in by_kind.items():
        shown = group[:SHOWN_MAX]
        rows += [
            [kind, *(field(alert, name) for name in ("agent", "participant", "count", "detail"))] for alert in shown
        ]
        more = int(field(alerts, "totals", kind) or 0) - sum(int(field(alert, "count") or 0) for alert in shown)
        if more > 0:
            rows.append([kind, "(others)", "", more, ""])
    say()
    print_table(("ALERT", "AGENT", "PARTICIPANT", "COUNT", "DETAIL"), rows, numbers=("COUNT",), without=without)
