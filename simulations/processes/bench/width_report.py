"""Formats the `width` benchmark for the performance page: one line per cluster size, and a log-log plot as SVG."""

from __future__ import annotations

import re
from math import ceil, floor, log10
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from simulations.processes.bench import table

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from simulations.processes.bench.measure import Row

PLOT: Final = table.PERFORMANCE.with_name("width.svg")
_CASE: Final = re.compile(r"(.+), (\d+) hosts, (\w+)")
_COLOURS: Final = {"epoch": "#0072b2", "join": "#d55e00", "rollback": "#009e73"}
_DASHES: Final = ("none", "5 4")
_UNITS: Final = ("messages", "kB", "s of CPU")
_PANEL_WIDTH: Final = 300
_LEFT: Final = 60
_RIGHT: Final = 275
_TOP: Final = 36
_BOTTOM: Final = 236


class _Point(NamedTuple):
    pattern: str
    hosts: int
    operation: str
    unit: str
    value: float


def write(rows: Sequence[Row], machine: Mapping[str, Any]) -> None:
    """Write the plot and the tables, relative to the working directory."""
    points = []
    summary = []
    for row in rows:
        if match := _CASE.fullmatch(row.case):
            points.append(_Point(match[1], int(match[2]), match[3], row.unit, row.ratio))
        else:
            summary.append(row)
    PLOT.write_text("\n".join(_plot(points)) + "\n", encoding="utf-8")
    table.write("width", "\n".join([*_table(points), "", table.table(summary, machine)]))


def _table(points: Sequence[_Point]) -> Iterator[str]:
    lines: dict[tuple[str, int], dict[str, list[str]]] = {}
    for point in points:
        cells = lines.setdefault((point.pattern, point.hosts), {})
        cells.setdefault(point.operation, []).append(table.shown(point.value))
    yield "Each cell gives messages / kB / seconds of CPU in all / seconds of CPU for the leader's events."
    yield ""
    yield f"| traffic | hosts | {' | '.join(_COLOURS)} |"
    yield "| --- " * 5 + "|"
    for (pattern, hosts), cells in lines.items():
        figures = " | ".join(" / ".join(cells[operation]) for operation in _COLOURS)
        yield f"| {pattern} | {hosts:,} | {figures} |"


def _plot(points: Sequence[_Point]) -> Iterator[str]:
    dashes = dict(zip(dict.fromkeys(point.pattern for point in points), _DASHES, strict=True))
    yield '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 310" font-family="sans-serif" font-size="12">'
    yield '<rect width="900" height="310" fill="white"/>'
    for index, unit in enumerate(_UNITS):
        yield f'<g transform="translate({index * _PANEL_WIDTH})">'
        yield _text((_LEFT + _RIGHT) / 2, _TOP - 14, f"{unit}, whole cluster")
        yield from _panel([point for point in points if point.unit == unit], dashes)
        yield "</g>"
    legend = [(operation, colour, "none") for operation, colour in _COLOURS.items()]
    legend += [(pattern, "#444", dash) for pattern, dash in dashes.items()]
    for index, (label, colour, dash) in enumerate(legend):
        left = 120 + 140 * index
        yield _line([(left, 292), (left + 24, 292)], colour, dash)
        yield _text(left + 30, 296, label, "start")
    yield "</svg>"


def _panel(points: Sequence[_Point], dashes: Mapping[str, str]) -> Iterator[str]:
    sizes = sorted({point.hosts for point in points})
    lowest = floor(log10(min(point.value for point in points)))
    highest = ceil(log10(max(point.value for point in points)))

    def x_of(hosts: int) -> float:
        return _LEFT + (_RIGHT - _LEFT) * log10(hosts / sizes[0]) / log10(sizes[-1] / sizes[0])

    def y_of(value: float) -> float:
        return _BOTTOM - (_BOTTOM - _TOP) * (log10(value) - lowest) / (highest - lowest)

    for exponent in range(lowest, highest + 1):
        height = y_of(10**exponent)
        yield _line([(_LEFT, height), (_RIGHT, height)], "#eee")
        yield _text(_LEFT - 6, height + 4, table.shown(10**exponent), "end")
    for size in sizes:
        yield _text(x_of(size), _BOTTOM + 18, f"{size:,}")
    yield _text((_LEFT + _RIGHT) / 2, _BOTTOM + 34, "hosts")
    curves: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for point in points:
        curves.setdefault((point.operation, point.pattern), []).append((x_of(point.hosts), y_of(point.value)))
    for (operation, pattern), curve in curves.items():
        yield _line(curve, _COLOURS[operation], dashes[pattern])


def _line(corners: Sequence[tuple[float, float]], colour: str, dash: str = "none") -> str:
    path = " ".join(f"{x:.0f},{y:.0f}" for x, y in corners)
    return f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dash}"/>'


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{text}</text>'
