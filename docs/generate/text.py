"""Docstrings as Markdown, and the tables of the pages."""

from __future__ import annotations

import ast
import inspect
import re
from textwrap import dedent
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

MADE: Final = "<!-- Written by `make docs` from the code. Change the code, then run it again. -->\n"
_SECTION: Final = re.compile(r"^([A-Z][a-z]+|Class arguments):$")
_ITEM: Final = re.compile(r"^    ([\w*.-]+): ")


def plain(text: str) -> str:
    """A docstring's text as one line of Markdown: ``code`` becomes `code`."""
    return " ".join(text.replace("``", "`").split())


def anchor(heading: str) -> str:
    """What a link to a heading ends with."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table; "" without rows."""
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in rows]
    if not lines:
        return ""
    return "\n".join([f"| {' | '.join(titles)} |", f"|{' --- |' * len(titles)}", *lines]) + "\n"


def described(owner: type) -> dict[str, str]:
    """The fields of a class and what the docstring below each says; a field without one says nothing."""
    found: dict[str, str] = {}
    last = ""
    (definition,) = ast.parse(dedent(inspect.getsource(owner))).body
    assert isinstance(definition, ast.ClassDef)
    for node in definition.body:
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            last = node.target.id
            found[last] = ""
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and last:
            found[last] = plain(str(node.value.value))
        else:
            last = ""
    return found


def sections(owner: Any) -> tuple[str, dict[str, dict[str, str]]]:  # noqa: ANN401 - a function or class
    """A docstring's text before its sections, and each section's items: ``Args:`` -> name -> what it says.

    What stands in a section without a name has the name "".
    """
    summary: list[str] = []
    found: dict[str, dict[str, str]] = {}
    section = item = ""
    for line in (inspect.getdoc(owner) or "").splitlines():
        if heading := _SECTION.match(line):
            section, item = heading[1], ""
            found[section] = {}
        elif not section:
            summary.append(line)
        elif line.strip():
            begins = None if section == "Returns" else _ITEM.match(line)
            if begins:
                item = begins[1]
            says = line[begins.end() :] if begins else line
            found[section][item] = f"{found[section].get(item, '')} {says}"
    return (
        "\n".join(summary).strip(),
        {name: {item: plain(text) for item, text in items.items()} for name, items in found.items()},
    )
