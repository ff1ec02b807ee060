"""Finds the tests that a page names, and whether CI runs them."""

import ast
import re
from functools import cache
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
NAMED = re.compile(r"`([a-z0-9_/]+\.py)::(test_\w+)`")


@cache
def names_in(path: Path) -> dict[str, bool]:
    """The tests of a file, and whether CI runs each, or some of its cases."""
    return {
        node.name: "pytest.mark.thorough" not in map(ast.unparse, node.decorator_list)
        for node in ast.parse(path.read_text(encoding="utf-8")).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
    }
