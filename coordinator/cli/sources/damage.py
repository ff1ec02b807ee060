"""Tells a running cluster of damage that a command has found, while its agents' state is still in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.cli.display.output import items, note
from coordinator.cli.exits import Failure

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.cli.arguments.settings import Session

_OBJECTS_MAX: Final = 500
"""Keeps the request small. The participants check all that they can write again, whether it is named or not."""
_BY_HAND: Final = "if the cluster runs, run `cleancut epoch trigger --full` before any participant stops"


def report_damage(session: Session, objects: Iterable[str] = (), *, offline: bool = False) -> None:
    """Have the participants write again what they can, and say so. With `offline`, only say how to do that."""
    if offline:
        note(_BY_HAND)
        return
    if session.home is not None and not session.home.runs:
        return
    try:
        answer = session.client.call("POST", "store", "damage", body={"objects": sorted({*objects})[:_OBJECTS_MAX]})
    except Failure as failure:
        note(f"the participants were not told of the damage ({failure.message}); {_BY_HAND}")
        return
    if items(answer, "checking"):
        note("the participants are writing again what they have in memory; `cleancut doctor` fails until they have")
