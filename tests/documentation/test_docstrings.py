"""A public method says what it does, unless its interface says so. The linter cannot tell these apart."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("cleancut", "protocol", "participant", "coordinator", "simulations")


def test_a_method_without_a_docstring_has_a_documented_counterpart_or_a_base_class():
    described = set()
    bare = []
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        for top in ast.parse(path.read_bytes()).body:
            is_class = isinstance(top, ast.ClassDef)
            for node in top.body if is_class else [top]:
                if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or node.name.startswith("_"):
                    continue
                if ast.get_docstring(node):
                    described.add(node.name)
                elif is_class and not top.name.startswith("_") and not inherits(top):
                    bare.append((str(path.relative_to(ROOT)), top.name, node.name))
    assert [method for method in bare if method[-1] not in described] == []


def inherits(cls):
    return {ast.unparse(base) for base in cls.bases} - {"Protocol", "NamedTuple", "msgspec.Struct", "Plain", "Enum"}
