"""Helpers for the page generators: parse docstrings, and render Markdown."""

from __future__ import annotations

import ast
import inspect
import re
from textwrap import dedent
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

GENERATED_NOTICE: Final = "<!-- Written by `make docs` from the code. Change the code, then run it again. -->\n"
_SECTION: Final = re.compile(r"^([A-Z][a-z]+|Class arguments):$")
_ITEM: Final = re.compile(r"^    ([\w*.-]+): ")


def plain(text: str) -> str:
    """A docstring's text as one line of Markdown: ``code`` becomes `code`."""
    return " ".join(text.replace("``", "`").split())


def anchor(heading: str) -> str:
    """Return the URL fragment that links to a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a Markdown table, or "" if there are no rows."""
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in rows]
    if not lines:
        return ""
    return "\n".join([f"| {' | '.join(titles)} |", f"|{' --- |' * len(titles)}", *lines]) + "\n"


def described(owner: type) -> dict[str, str]:
    """Map each field of a class to the docstring below it, or to "" if it has none."""
    descriptions: dict[str, str] = {}
    last = ""
    (definition,) = ast.parse(dedent(inspect.getsource(owner))).body
    assert isinstance(definition, ast.ClassDef)
    for node in definition.body:
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            last = node.target.id
            descriptions[last] = ""
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and last:
            descriptions[last] = plain(str(node.value.value))
        else:
            last = ""
    return descriptions


def sections(owner: Any) -> tuple[str, dict[str, dict[str, str]]]:  # noqa: ANN401 - a function or class
    """Split a Google-style docstring into its leading text and its sections: section -> item -> description.

    Text in a section that belongs to no named item has the key "".
    """
    summary: list[str] = []
    parsed: dict[str, dict[str, str]] = {}
    section = item = ""
    for line in (inspect.getdoc(owner) or "").splitlines():
        if heading := _SECTION.match(line):
            section = heading[1]
            item = ""
            parsed[section] = {}
        elif not section:
            summary.append(line)
        elif line.strip():
            item_start = None if section == "Returns" else _ITEM.match(line)
            if item_start:
                item = item_start[1]
            description = line[item_start.end() :] if item_start else line
            parsed[section][item] = f"{parsed[section].get(item, '')} {description}"
    return (
        "\n".join(summary).strip(),
        {name: {item: plain(text) for item, text in items.items()} for name, items in parsed.items()},
    )
