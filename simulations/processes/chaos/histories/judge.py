"""Judges a history. Porcupine (https://github.com/anishathalye/porcupine) decides whether a list is linearizable."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Final

from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from simulations.processes.chaos.histories.history import Operation

FINAL: Final = "final"
"""The operation that looks at an agent after all others have ended."""
_NEVER: Final = 1 << 62
_VIEWS: Final = {"calls": (), "reads": ("peek",), "searches": ("search",)}
"""Each view adds one sort of operation to the calls, so that a verdict says which sort is wrong."""


def build_checker(folder: Path) -> Path:
    """Compile the program around Porcupine. Raises `ConfigError`."""
    go = shutil.which("go")
    if go is None:
        raise ConfigError("--histories", "Go is not installed. It needs version 1.22 or later: see https://go.dev/dl")
    checker = folder / "checker"
    command = [go, "build", "-buildvcs=false", "-o", str(checker), "."]
    built = subprocess.run(  # noqa: S603 - a fixed command
        command, cwd=Path(__file__).with_name("checker"), capture_output=True, text=True, check=False
    )
    if built.returncode:
        raise ConfigError("--histories", f"the checker cannot be built: {built.stderr.strip()}")
    return checker


def problems_in(history: Sequence[Operation], checker: Path) -> list[str]:
    """Describe each promise that a history breaks."""
    problems: list[str] = []
    views = {}
    for final in (operation for operation in history if operation.what == FINAL):
        own = [operation for operation in history if operation.agent == final.agent]
        if final.ended is None:
            problems.append(f"{final.agent} does not answer at the end")
        elif final.agent.startswith("auction/"):
            problems += _changed_results(own, final.shown)
        elif any(operation.what == "ingest" for operation in own):
            problems += _lost_or_repeated(own, final.shown)
        else:
            problems += _lost_or_repeated(own, final.shown)
            for view, added in _VIEWS.items():
                chosen = [operation for operation in own if operation.what in {"append", "look", FINAL, *added}]
                views[f"the {view} of {final.agent}"] = list(_for_porcupine(chosen, final.shown))
    if not views:
        return problems
    checked = subprocess.run([checker], input=json.dumps(views), capture_output=True, text=True, check=True)  # noqa: S603 - our own program
    verdicts = json.loads(checked.stdout)
    return problems + [f"Porcupine says of {view}: {verdict}" for view, verdict in verdicts.items() if verdict != "Ok"]


def _changed_results(operations: Sequence[Operation], result: str) -> Iterator[str]:
    for operation in operations:
        if operation.what in {"result", "status"} and operation.shown and operation.shown != result:
            yield f"{operation.agent} has ended with {result!r}, but its {operation.what} was {operation.shown!r}"


def _lost_or_repeated(operations: Sequence[Operation], items: list[str]) -> Iterator[str]:
    counts = Counter(items)
    for operation in operations:
        is_lost = operation.ended is not None and not counts[operation.item]
        if operation.item and (is_lost or counts[operation.item] > 1):
            yield f"{operation.agent} has the item {operation.item} {counts[operation.item]} times"


def _for_porcupine(operations: Sequence[Operation], final_items: list[str]) -> Iterator[dict[str, object]]:
    """An open append never returns. Items are unique, so the final list says where it took effect, if at all."""
    for operation in operations:
        if operation.ended is not None:
            items = operation.shown
        elif operation.item in final_items:
            items = final_items[: final_items.index(operation.item) + 1]
        else:
            continue
        yield {
            "Began": operation.began,
            "Ended": operation.ended or _NEVER,
            "Appended": operation.item,
            "List": "".join(f"{item} " for item in items),
        }
