"""Warns a new program that a crash would leave its tools waiting for an operator, or repeat its graph nodes."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.agent import Agent

log = logging.getLogger("cleancut.adapters")


def log_crash_notice(classes: Iterable[type[Agent]]) -> None:
    """Log the warning, unless these classes have no graph nodes and all their tools have a ``cut_off=`` rule."""
    try:
        listings = [cls.__cleancut_interruptions__() for cls in classes]
    except Exception:  # advice must not prevent a start
        log.warning("cannot list the program's tools and nodes", exc_info=True)
        return
    items = [item for listing in listings if listing is not None for item in listing.items]
    risks = []
    if any(item.needs_rule for item in items):
        risks.append("an interrupted tool without a cut_off= rule waits for a person")
    if any(item.type == "node" for item in items):
        risks.append("an interrupted node repeats the calls that it makes directly")
    if risks:
        log.warning("after a crash, %s. `cleancut check --tools --app MODULE:KIND` lists them", ", and ".join(risks))
