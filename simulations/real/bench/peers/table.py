"""The comparison as Markdown: all rows for docs/performance.md, and three of them for README.md."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from simulations.real.bench.measure import median

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from simulations.real.bench.measure import Row

PERFORMANCE: Final = Path("docs/performance.md")
README: Final = Path("README.md")
BEGIN: Final = "<!-- written by: cleancut bench peers --write -->"
END: Final = "<!-- end of what it writes -->"
_BLOCK: Final = re.compile(f"(?<={BEGIN}\n).*?(?={END})", re.DOTALL)

STEPS: Final = "durable steps for each second of CPU, 64 agents"
P99: Final = "latency (p99) of 20,000 messages a second under snapshots"
MESH: Final = "a snapshot of a mesh of 64"
HEADLINES: Final = (STEPS, P99, MESH)


def shown(value: float, unit: str = "") -> str:
    """A figure with two significant digits. Seconds become milliseconds."""
    if unit == "s":
        return f"{shown(1000 * value)} ms"
    return f"{float(f'{value:.2g}'):,g}"


def table(rows: Sequence[Row], machine: Mapping[str, Any]) -> str:
    """All rows, and the machine."""
    lines = ["| | Cleancut | peer | ratio |", "| --- | --- | --- | --- |"]
    for row in rows:
        ours, theirs = (shown(median(side), row.unit) for side in zip(*row.samples, strict=True))
        ratio = f"{shown(row.ratio)} ({shown(row.low)} to {shown(row.high)})"
        lines.append(f"| {row.case} | {ours} | {row.metric.partition(' / ')[2]}: {theirs} | {ratio} |")
    where = "Measured on {cores} cores ({processor}) with Python {python}, an fsync of {fsync_ms:.2g} ms, and a load average of {load[0]:.1f} before the run."
    return "\n".join([*lines, "", where.format_map(machine)])


def headlines(whole: str) -> str:
    """The README's three rows, from the text of the whole table. Each names all peers that were measured."""
    rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in whole.splitlines() if line.startswith("|")]
    lines = ["| | Cleancut | in the same run |", "| --- | --- | --- |"]
    for case in HEADLINES:
        found = [row for row in rows if row[0] == case]
        lines.append(f"| {case} | {found[0][1]} | {'; '.join(row[2] for row in found)} |")
    return "\n".join([*lines, "", whole.splitlines()[-1]])


def written_in(page: Path) -> str | None:
    """What stands between the marks of a page; None: the page or its marks are not there."""
    found = _BLOCK.search(page.read_text(encoding="utf-8")) if page.is_file() else None
    return None if found is None else found[0].strip()


def write(whole: str) -> None:
    """Put a table into both pages, below the working directory."""
    for page, text in ((PERFORMANCE, whole), (README, headlines(whole))):
        before, after = _BLOCK.split(page.read_text(encoding="utf-8"), maxsplit=1)
        page.write_text(f"{before}\n{text}\n\n{after}", encoding="utf-8")
