"""Formats benchmark results, and rewrites their tables in docs/performance.md and the excerpt in the README.

Each table sits between marker comments. A bar is a performance target, and a peer is a compared third-party system.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from simulations.processes.bench.catalog import NAMES
from simulations.processes.bench.measure import median

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from simulations.processes.bench.measure import Row

PERFORMANCE: Final = Path("docs/performance.md")
README: Final = Path("README.md")
HEADLINES: Final = "peers"
"""The name in the README's marker comment."""
MACHINES: Final = ""
"""The unnamed marker, where the performance page describes the hardware."""
_CALLS: Final = ("call-http", "call-folder", "call-postgres")


def shown(value: float) -> str:
    """A figure with two significant digits, or three from 1 to 2, where many bars are."""
    return f"{float(f'{value:.{3 if 1 <= value < 2 else 2}g}'):,.12g}"


def spread(values: Sequence[float], unit: str = "") -> str:
    """The median, and in brackets the lowest and the highest if they differ."""
    middle, low, high = (shown(pick(values)) for pick in (median, min, max))
    return " ".join(filter(None, (middle, unit, f"({low} to {high})" if low != high else "")))


def sides(row: Row) -> tuple[str, str]:
    """Our figure, and that of the reference with its name."""
    ours, theirs = (spread(side, row.unit) for side in zip(*row.samples, strict=True))
    return ours, f"{row.against}: {theirs}" if row.against else ""


def bar_of(row: Row) -> str:
    """The bar, and whether it is met or by how much it is missed."""
    if row.bar is None:
        return ""
    verdict = "met" if row.met else f"missed by {shown(100 * row.missed_by)} %"
    return f"at {'least' if row.at_least else 'most'} {row.bar:g}{' in every run' if row.always else ''}: {verdict}"


def measured_on(machine: Mapping[str, Any]) -> str:
    """A line about the machine."""
    line = (
        "Measured on {cores} cores ({processor}) with Python {python}{build}, an fsync of {fsync_ms:.2g} ms, "
        "and a load average of {load[0]:.1f} before the run."
    )
    busy = " The machine was busy, so the times say little." if machine["load"][0] > (machine["cores"] or 1) else ""
    build = " (an optimized build)" if machine.get("optimized") else " (not known to be an optimized build)"
    return line.format(build=build, **machine) + busy


def table(rows: Sequence[Row], machine: Mapping[str, Any]) -> str:
    """All rows of one benchmark, and its machine as a comment. A peer that is ahead is bold."""
    lines = [f"| `cleancut bench {rows[0].benchmark}` | Cleancut | in the same run | ratio |", "| --- " * 4 + "|"]
    compared = {row.case for row in rows if row.against}
    for row in rows:
        if not row.against and row.case in compared:
            # It exists for its absolute bar, which the page does not show.
            continue
        ours, theirs = sides(row)
        if row.peer and (row.ratio < 1 if row.at_least else row.ratio > 1):
            theirs = f"**{theirs}**"
        ratio = spread([row.low, row.ratio, row.high]) if row.against else ""
        lines.append(f"| {row.case} | {ours} | {theirs} | {ratio} |")
    return "\n".join([*lines, "", f"<!-- {measured_on(machine)} -->"])


def _machine_of(lines: Sequence[str]) -> str:
    return lines[-1].removeprefix("<!-- ").removesuffix(" -->")


def machines_of_page() -> str:
    """One line if all tables of the performance page are from one run, and otherwise one for each run."""
    runs: dict[str, list[str]] = {}
    for name in NAMES:
        if text := written_in(PERFORMANCE, name):
            runs.setdefault(_machine_of(text.splitlines()), []).append(f"`{name}`")
    if len(runs) == 1:
        return next(iter(runs))
    return "\n".join(f"- {', '.join(names)}: {machine}" for machine, names in runs.items())


def headlines() -> str:
    """The README's table: the first case of each call benchmark, and the first of ``load`` in which a peer is ahead.

    The rows come from the performance page. Its tables may be from different machines, which the footer names.
    """
    tables = {name: (written_in(PERFORMANCE, name) or "").splitlines() for name in (*_CALLS, "load")}
    cases: dict[tuple[str, str], list[str]] = {}
    machines: dict[str, set[int]] = {}
    for name, lines in tables.items():
        rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in lines[2:-2]]
        selected = next((case for case, _, theirs in rows if name in _CALLS or theirs.startswith("**")), None)
        for case, ours, theirs in rows:
            if case == selected:
                cases.setdefault((case, ours), []).append(theirs)
                machines.setdefault(_machine_of(lines), set()).add(list(cases).index((case, ours)) + 1)
    lines = ["| | Cleancut | in the same run | ahead |", "| --- " * 4 + "|"]
    for (case, ours), peers in cases.items():
        ahead = ", ".join(peer[2:].split()[0] for peer in peers if peer.startswith("**")) or "Cleancut"
        lines.append(f"| {case} | {ours} | {'<br>'.join(peer.strip('*') for peer in peers)} | {ahead} |")
    if len(machines) == 1:
        return "\n".join([*lines, "", *machines])
    return "\n".join([*lines, "", *(f"- {_rows(sorted(rows))}: {machine}" for machine, rows in machines.items())])


def _rows(numbers: list[int]) -> str:
    """``Row 4``, or ``Rows 1, 2 and 9``."""
    *others, last = map(str, numbers)
    return f"Rows {', '.join(others)} and {last}" if others else f"Row {last}"


def _block(name: str) -> re.Pattern[str]:
    command = f"cleancut bench {name}".strip()
    return re.compile(f"(?s)(?<=<!-- written by: {command} --write -->\n).*?(?=<!-- end of what it writes)")


def written_in(page: Path, name: str) -> str | None:
    """Return the text between a benchmark's markers, or None if the page or the markers are missing."""
    match = _block(name).search(page.read_text(encoding="utf-8")) if page.is_file() else None
    return None if match is None else match[0].strip()


def write(name: str, text: str) -> None:
    """Write a benchmark's table to the performance page, relative to the working directory, and update the README."""
    _replace(PERFORMANCE, name, text)
    _replace(PERFORMANCE, MACHINES, machines_of_page())
    _replace(README, HEADLINES, headlines())


def _replace(page: Path, name: str, text: str) -> None:
    before, after = _block(name).split(page.read_text(encoding="utf-8"), maxsplit=1)
    page.write_text(f"{before}\n{text}\n\n{after}", encoding="utf-8")
