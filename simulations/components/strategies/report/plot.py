"""Draws a comparison of checkpointing strategies as SVG, with a small bar chart for each metric."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from html import escape
from typing import Final

from simulations.commands.pictures.style import STYLE
from simulations.components.strategies.report.figures import GROUPS, Figure
from simulations.components.strategies.report.summary import heading
from simulations.components.strategies.runs import Comparison

_LEFT: Final = 130
_COLUMN: Final = 170
_BAR: Final = 95
_ROW: Final = 20
_OUTLIER: Final = 8
"""A bar over this multiple of the second longest is truncated, so that the others can still be compared."""


def svg(width: int, height: int, title: str, parts: Iterable[str]) -> str:
    """A whole picture, in the simulator's colours."""
    return "\n".join(
        [
            (
                f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
                f'viewBox="0 0 {width} {height}" role="img" font-family="system-ui,sans-serif" font-size="13">'
            ),
            f'<title>{escape(title)}</title>{STYLE}<rect class="page" width="{width}" height="{height}"/>',
            *parts,
            "</svg>\n",
        ]
    )


def text(x: float, y: float, content: str, role: str = "") -> str:
    """A line of text."""
    return f'<text class="{role}" x="{x:.0f}" y="{y:.0f}">{escape(content)}</text>'


def plot(comparison: Comparison, *, headed: bool = True) -> str:
    """Return the SVG. Pass ``headed=False`` if the surrounding page already describes the setup."""
    lines = [*(heading(comparison) if headed else ()), "Shorter is better. An orange bar with a point is cut off."]
    parts = [text(16, 24 + _ROW * row, line, "soft") for row, line in enumerate(lines)]
    y = 44 + _ROW * len(lines)
    for title, figures in GROUPS.items():
        parts.append(text(16, y, title, "name"))
        parts += (text(16, y + _ROW * row, name) for row, name in enumerate(comparison.measures, 1))
        for column, figure in enumerate(figures):
            parts += _chart(comparison, figure, _LEFT + _COLUMN * column, y)
        y += _ROW * (len(comparison.measures) + 2)
    return svg(_LEFT + _COLUMN * max(map(len, GROUPS.values())), y - _ROW, "Checkpointing strategies compared", parts)


def _chart(comparison: Comparison, figure: Figure, x: int, y: int) -> Iterator[str]:
    values = [figure.value(measures, comparison.setup) or 0 for measures in comparison.measures.values()]
    *_, second, largest = sorted(values)
    full = 2 * second if largest > _OUTLIER * second > 0 else largest or 1
    yield text(x, y, figure.label, "name")
    yield f'<path class="axis" d="M{x} {y + 6}v{_ROW * len(values)}"/>'
    for row, (value, measures) in enumerate(zip(values, comparison.measures.values(), strict=True), 1):
        top = y + _ROW * row - 11
        width = _BAR * min(1, value / full)
        if value > full:
            yield f'<path class="h-flight" d="M{x} {top}h{_BAR - 8}l8 7l-8 7H{x}z"/>'
        else:
            yield f'<rect class="h-marker" x="{x}" y="{top}" width="{width:.1f}" height="14"/>'
        yield text(x + width + 5, top + 11, figure.text(measures, comparison.setup), "small")
