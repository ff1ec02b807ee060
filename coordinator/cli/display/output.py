"""Command output: text and tables, or one JSON document. Progress and warnings go to standard error.

Names, reasons and values from the network, stores and agents are untrusted. All text therefore passes through `safe`,
which escapes control characters and bidirectional marks. JSON output is ASCII and needs no escaping.
"""

from __future__ import annotations

import json
import math
import os
import re
import sys
from collections.abc import Container, Iterable, Sequence
from datetime import UTC, datetime
from itertools import compress
from typing import Any, Final

import click

from coordinator.cli.arguments.command_line import with_connection_flags
from coordinator.cli.display import layout

CELL_CHARACTERS_MAX: Final = 2_000
"""Characters of one text from outside. A longer one is shortened, with its length behind it."""


def safe(text: object, *, scripts: bool = False) -> str:
    """The text with all characters escaped that `str.isprintable` refuses.

    These are control and format characters (also bidirectional marks and zero-width ones), surrogates, private and
    unassigned ones, and all separators but the space. With `scripts`, those stay that a language needs.
    """
    raw = str(text)
    shown = raw[:CELL_CHARACTERS_MAX]
    if not shown.isprintable():
        shown = "".join(
            char
            if char.isprintable() or (scripts and _of_a_script(shown, index))
            else char.encode("unicode_escape", "backslashreplace").decode("ascii")
            for index, char in enumerate(shown)
        )
    return shown if len(raw) <= CELL_CHARACTERS_MAX else f"{shown}... ({len(raw)} characters)"


def _of_a_script(text: str, index: int) -> bool:
    """Japanese and French need their blanks. Persian, Indic scripts and emoji need joiners between their characters."""
    joins = text[index] in "\u200c\u200d" and not text[index - 1 : index].isascii() and text[index - 1].isprintable()
    return joins or text[index] in "\u3000\u00a0\u202f"


def _width(*, err: bool = False) -> int | None:
    """Return the terminal's width, or None for a pipe, where lines must stay intact for tools such as grep."""
    if not (sys.stderr if err else sys.stdout).isatty():
        return None
    import shutil

    return max(20, shutil.get_terminal_size().columns)


def _write_wrapped(head: str, text: str, indent: int, *, err: bool = False) -> None:
    width = _width(err=err)
    # A line that is a command has to be copied as one.
    if width is None or layout.width_of(head + text) <= width or re.search(r"(^ *|: +)(cleancut|export|chmod) ", text):
        click.echo(head + text, err=err)
        return
    for number, line in enumerate(layout.wrap(text, width - indent)):
        start = " " * indent if number else head
        if layout.width_of(start + line) > width:  # one long word, such as a digest
            start = f"{start.rstrip()}\n  " if start.strip() else start[:2]
        click.echo(start + line, err=err)


def say(text: object = "") -> None:
    """One line on standard output. On a terminal it is wrapped between words."""
    shown = safe(text, scripts=True)
    _write_wrapped("", shown, len(shown) - len(shown.lstrip()) + 2)


def note(text: object) -> None:
    """One line on standard error: progress and warnings."""
    _write_wrapped("", safe(with_connection_flags(text), scripts=True), 2, err=True)


def print_json(document: object) -> None:
    """Print the document of a command with ``--json``. Numbers that JSON does not have, such as NaN, become texts."""
    try:
        text = json.dumps(document, indent=2, allow_nan=False, ensure_ascii=True)
    except ValueError:
        text = json.dumps(_only_finite(document), indent=2, allow_nan=False, ensure_ascii=True)
    click.echo(text)


def _only_finite(value: Any) -> Any:  # noqa: ANN401 - JSON
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if isinstance(value, dict):
        return {key: _only_finite(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_only_finite(part) for part in value]
    return value


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    numbers: Iterable[str] = (),
    spare: Sequence[str] = (),
    without: Container[str] = (),
) -> None:
    """A table on standard output.

    On a terminal it is fitted to the width; in a pipe no cell is ever wrapped or cut, so that line tools work.

    Args:
        columns: Headings.
        rows: Cells, of the same length.
        numbers: Headings of columns that are aligned right.
        spare: Headings of the columns that a narrow terminal does without, the least useful first.
        without: Headings of the columns that are left out, in lower case.
    """
    cells = [[layout.EMPTY if cell is None or cell == "" else safe(cell, scripts=True) for cell in row] for row in rows]
    assert all(len(row) == len(columns) for row in cells)
    wanted = [name.lower() not in without for name in columns]
    kept = [[*compress(row, wanted)] for row in (columns, *cells)]
    lines, left_out = layout.table(kept, _width(), right=frozenset(numbers), spare=[x for x in spare if x in kept[0]])
    click.echo(lines[0] if os.environ.get("NO_COLOR") else click.style(lines[0], bold=True))
    for line in lines[1:]:
        click.echo(line)
    if left_out:
        note(f"(no room for {', '.join(left_out)}: `| cat` shows all)")


def print_pairs(pairs: Iterable[tuple[str, object]], without: Container[str] = ()) -> None:
    """Print names and values, a pair on each line, without pairs whose value is None."""
    kept = [(name, value) for name, value in pairs if value is not None and name not in without]
    width = max((len(name) for name, _ in kept), default=0)
    for name, value in kept:
        _write_wrapped(f"{name:<{width}}  ", safe(value, scripts=True), width + 2)


# --- values as people read them -------------------------------------------------------------------------------------


def size(count: object) -> str:
    """Bytes: ``812 B``, ``1.4 MB`` (powers of 1000); "" where there is none."""
    if not isinstance(count, int):
        return ""
    amount = float(count)
    if amount < 1000:
        return f"{count} B"
    for unit in ("kB", "MB", "GB", "TB"):
        amount /= 1000
        # 999.95 would be shown as 1000.0
        if amount < 999.95 or unit == "TB":
            return f"{amount:.1f} {unit}"
    raise AssertionError("the loop ends with TB")


def format_duration(milliseconds: object) -> str:
    """A duration: ``0.3 ms``, ``340 ms``, ``12.4 s``, ``3 min 05 s``, ``2 h 10 min``; "" where there is none."""
    if not isinstance(milliseconds, int | float):
        return ""
    if milliseconds < 1000:
        return f"{milliseconds:.1f} ms" if 0 < milliseconds < 9.95 and milliseconds % 1 else f"{milliseconds:.0f} ms"
    seconds = milliseconds / 1000
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes:02d} min"


def format_time(milliseconds: object) -> str:
    """Wall clock, ms since 1970, as UTC: ``2026-11-29 21:16:39Z``; "" where there is none."""
    if not isinstance(milliseconds, int):
        return ""
    try:
        return datetime.fromtimestamp(milliseconds / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    except ValueError, OverflowError, OSError:
        return f"{milliseconds} ms"


def listed(names: object, most: int = 6) -> str:
    """Names with commas, and how many more there are."""
    if not isinstance(names, list | tuple):
        return ""
    shown = ", ".join(str(name) for name in names[:most])
    return shown if len(names) <= most else f"{shown} and {len(names) - most} more"


def plural(count: int, word: str) -> str:
    """``1 epoch``, ``2 epochs``."""
    return f"{count} {word}" if count == 1 else f"{count} {word}s"


def field(document: Any, *path: str) -> Any:  # noqa: ANN401 - JSON of another build
    """A value deep in a document; None if a key on the way is missing, as in answers of older builds."""
    for key in path:
        if not isinstance(document, dict):
            return None
        document = document.get(key)
    return document


def items(document: Any, *path: str) -> list[Any]:  # noqa: ANN401 - JSON of another build
    """A list deep in a document; empty if it is missing."""
    value = field(document, *path)
    return list(value) if isinstance(value, list | tuple) else []
