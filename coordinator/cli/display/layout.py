"""Fits tables and text to a terminal's width by dropping or truncating columns. Words are never split.

``rich.table`` would add 39% to a command that connects and prints 20 rows: 448 instead of 323 million instructions, by
cachegrind. So rich only measures characters here, which adds 2% if there are any outside of ASCII.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Final

EMPTY: Final = "-"
_GAP: Final = "  "
_INDENT: Final = "    "
_TEXT_WIDTH_MIN: Final = 28
"""Sentences with less room than this go below their row."""
_CUT_WIDTH_MIN: Final = 20
_SPACELESS: Final = "\u3000-\u30ff\u3400-\u9fff\uff00-\uff60"
"""Chinese and Japanese have no blanks: a line may end after any character."""


def width_of(text: str) -> int:
    """Cells of a terminal that a text takes."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def cut(text: str, width: int) -> str:
    """Truncate the text to `width` cells, with an ellipsis."""
    if width_of(text) <= width:
        return text
    text = text[: 2 * width]
    while text and width_of(text) > width - 3:
        text = text[:-1]
    return f"{text}..."


def wrap(text: str, width: int) -> list[str]:
    """Lines that end between words. A longer word stays whole, and so does a command in backticks, to be copied."""
    lines = [""]
    command = rf"\(?`(?:cleancut [^`]+|[^`]{{1,{max(1, width - 5)}}})`[^ ]{{0,2}}(?![^ ])"
    for word in re.findall(rf" *(?:{command}|[{_SPACELESS}]|[^ {_SPACELESS}]+)", text):
        if lines[-1] and width_of(lines[-1] + word) > width:
            lines.append(word.lstrip())
        else:
            lines[-1] += word
    return lines


def table(
    rows: Sequence[Sequence[str]], width: int | None, *, right: Collection[str], spare: Sequence[str]
) -> tuple[list[str], list[str]]:
    """The lines of a table, and the headings of the columns that were left out and hold something.

    The first column names the row, and is never cut. Sentences in the last one are wrapped.

    Args:
        rows: The headings, then the cells.
        width: The terminal's width, or None for no limit.
        right: Headings of columns that are aligned right.
        spare: Headings of the columns that are left out first, in this order.
    """
    heads = rows[0]
    last = len(rows[0]) - 1
    widths = {index: max(width_of(row[index]) for row in rows) for index in range(len(heads))}

    def line(row: Sequence[str]) -> str:
        cells = []
        for index, room in widths.items():
            cell = cut(row[index], room)
            blanks = " " * (room - width_of(cell))
            cells.append(blanks + cell if heads[index] in right else cell + blanks)
        return _GAP.join(cells)

    if width is None or _taken(widths) <= width:
        return [line(row).rstrip() for row in rows], []
    # Too wide: drop empty columns, then wrap the last column beside the others if it fits, or else below them.
    filled = [index for index in widths if index == 0 or any(row[index] != EMPTY for row in rows[1:])]
    widths = {index: widths[index] for index in filled}
    narrowest = max(_TEXT_WIDTH_MIN, *(width_of(word) for row in rows for word in wrap(row[last], 1)))
    needed = min(widths.pop(last), narrowest) if last and last in widths and heads[last] not in right else 0
    spares = [heads.index(name) for name in spare if heads.index(name) in widths]
    beside = width - needed - len(_GAP)
    below = not needed or _taken({index: widths[index] for index in widths if index not in spares}) > beside
    _shrink(widths, width if below else beside, spares)
    indent = _INDENT if below else " " * _taken(widths) + _GAP
    room = width - len(indent)
    lines = []
    for row in rows:
        text = [cut(part, room) for part in wrap(row[last], room)] if needed else []
        lines.append((line(row) if below else line(row) + _GAP + text.pop(0)).rstrip())
        lines += [indent + part for part in text if row[last] != EMPTY]
    return lines, [heads[index] for index in filled if index not in widths and not (needed and index == last)]


def _taken(widths: dict[int, int]) -> int:
    return sum(widths.values()) + len(_GAP) * (len(widths) - 1)


def _shrink(widths: dict[int, int], width: int, spares: list[int]) -> None:
    """Leave out spare columns, then cut the widest ones, then leave out the last ones."""
    while _taken(widths) > width and len(widths) > 1:
        widest = max(list(widths)[1:], key=widths.__getitem__)
        if spares:
            del widths[spares.pop(0)]
        elif widths[widest] > _CUT_WIDTH_MIN:
            widths[widest] -= 1
        else:
            widths.popitem()
