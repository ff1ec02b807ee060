"""Describes this checkout's Python API by introspection, in the format of `api.json`.

In that format, `has` holds a class's members, `words` the values of a `Literal`, and `gives` the returned classes.
"""

import ast
import contextlib
import dataclasses
import enum
import importlib
import inspect
import types
import typing
from collections.abc import Iterable
from functools import cache
from typing import Any

import msgspec

from compat.api.scope import EVENTS, PACKAGES, PRODUCT, PUBLIC_DUNDERS, RESULT_CLASSES

DEPTH_MAX = 2


def is_ours(value: object) -> bool:
    """Return whether Cleancut defines the object."""
    return str(getattr(value, "__module__", "")).partition(".")[0] in PRODUCT


@cache
def tree(module: str) -> ast.Module:
    """Parse a module's source."""
    return ast.parse(inspect.getsource(importlib.import_module(module)))


@cache
def namespace(module: str) -> dict[str, Any]:
    """Return a module's globals, including those imported only under `TYPE_CHECKING`."""
    names = dict(vars(importlib.import_module(module)))
    for node in ast.walk(tree(module)):
        if isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
            for line in ast.walk(node):
                if isinstance(line, ast.ImportFrom | ast.Import):
                    with contextlib.suppress(Exception):
                        exec(ast.unparse(line), names)  # noqa: S102 - an import statement from our own source
    return names


def annotation_parts(annotation: Any, module: str) -> tuple[set[str], dict[str, type]]:
    """Return the `Literal` values and the Cleancut classes that occur in an annotation."""
    if isinstance(annotation, str):
        try:
            annotation = eval(annotation, dict(namespace(module)))  # noqa: S307 - from our own source
        except Exception:
            return set(), {}
    if typing.get_origin(annotation) is typing.Literal:
        return {str(value) for value in typing.get_args(annotation)}, {}
    if isinstance(annotation, type) and not typing.get_args(annotation):
        return set(), {annotation.__name__: annotation} if is_ours(annotation) else {}
    literals: set[str] = set()
    classes: dict[str, type] = {}
    for argument in typing.get_args(annotation):
        # The parameters of a Callable come as a nested list.
        for part in argument if isinstance(argument, list | tuple) else (argument,):
            part_literals, part_classes = annotation_parts(part, module)
            literals |= part_literals
            classes |= part_classes
    return literals, classes


def defined(module: str) -> list[str]:
    """Return the public names that a module without `__all__` defines."""
    names: list[str] = []
    for node in tree(module).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            names.append(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names += [target.id for target in targets if isinstance(target, ast.Name)]
    return [name for name in names if not name.startswith("_")]


def is_record(cls: type) -> bool:
    """Return whether the class is a plain record, whose fields are public even if it is not exported."""
    if cls.__module__.startswith("simulations") or cls.__name__.startswith("_"):
        return False
    return (
        dataclasses.is_dataclass(cls)
        or hasattr(cls, "_fields")
        or issubclass(cls, msgspec.Struct)
        or issubclass(cls, enum.Enum)
    )


@cache
def exported() -> frozenset[str]:
    """Return the unqualified names in all `__all__` lists."""
    return frozenset(name for package in PACKAGES for name in getattr(importlib.import_module(package), "__all__", ()))


def is_public_base(base: type) -> bool:
    """Return whether users can name this base class in `except` or `isinstance`."""
    return base is not object and (base.__module__ == "builtins" or (is_ours(base) and base.__name__ in exported()))


def is_protocol(cls: type) -> bool:
    """Return whether the class is a `typing.Protocol`."""
    return bool(getattr(cls, "_is_protocol", False))


class Surface:
    """A description of the exported names (`names`) and of the records that their signatures refer to (`reached`).

    Args:
        extra_names: Qualified names to describe in addition to the exported ones.
    """

    def __init__(self, extra_names: Iterable[str]) -> None:
        self.names: dict[str, Any] = {}
        self.reached: dict[str, Any] = {}
        self._depth = 0
        for package in PACKAGES:
            module = importlib.import_module(package)
            self._depth = DEPTH_MAX if package == "coordinator" else 0
            for name in getattr(module, "__all__", None) or defined(package):
                self._add(package, name)
        self._depth = 0
        for path in extra_names:
            package, _, name = path.rpartition(".")
            if package not in PACKAGES:
                self._add(package, name)

    def _add(self, module: str, name: str) -> None:
        try:
            value = getattr(importlib.import_module(module), name)
        except Exception as error:
            print(f"cannot import {module}.{name}: {type(error).__name__}: {error}", flush=True)
        else:
            description = self.describe(value)
            if name in RESULT_CLASSES or name in EVENTS:
                description.pop("constructor", None)
            self.names[f"{module}.{name}"] = description

    def describe(self, value: Any) -> dict[str, Any]:
        if isinstance(value, enum.EnumMeta):
            return {"kind": "enum", "members": sorted(value.__members__), **self._class(value)}
        if isinstance(value, type):
            kind = "protocol" if is_protocol(value) else "class"
            if issubclass(value, BaseException):
                kind = "error"
            return {"kind": kind, **self._class(value)}
        if isinstance(value, types.FunctionType):
            return {"kind": "function", **self.signature(value, value.__module__)}
        if isinstance(value, typing.NewType):
            return {"kind": "type of id"}
        if members := typing.get_args(value):
            return {"kind": "alias", "members": sorted(getattr(member, "__name__", str(member)) for member in members)}
        return {"kind": "value", "type": type(value).__name__}

    @staticmethod
    def _struct(struct: type[msgspec.Struct]) -> dict[str, Any]:
        """Describe a struct's constructor. `inspect.signature` fails if field types are imported only for typing."""
        names = struct.__struct_fields__
        defaults = struct.__struct_defaults__
        missing = len(names) - len(defaults)
        return {
            "parameters": [
                {
                    "name": name,
                    "kind": "POSITIONAL_OR_KEYWORD" if name in struct.__match_args__ else "KEYWORD_ONLY",
                    "default": position >= missing and defaults[position - missing] is not msgspec.NODEFAULT,
                }
                for position, name in enumerate(names)
            ]
        }

    def signature(self, function: Any, module: str) -> dict[str, Any]:
        if isinstance(function, type) and issubclass(function, msgspec.Struct) and "__init__" not in vars(function):
            return self._struct(function)
        try:
            signature = inspect.signature(function)
        except (TypeError, ValueError):
            return {}
        parameters = []
        for parameter in signature.parameters.values():
            words, classes = annotation_parts(parameter.annotation, module)
            description = {
                "name": parameter.name,
                "kind": parameter.kind.name,
                "default": parameter.default is not parameter.empty,
            }
            parameters.append({**description, **({"words": sorted(words)} if words else {})})
            self._reach(classes)
        _, returned = annotation_parts(signature.return_annotation, module)
        self._reach(returned)
        return {"parameters": parameters, **({"gives": sorted(returned)} if returned else {})}

    def _reach(self, classes: dict[str, type]) -> None:
        """Describe the records among `classes`, following their fields up to `DEPTH_MAX` levels."""
        for name, record in classes.items():
            if name not in self.reached and is_record(record) and self._depth < DEPTH_MAX:
                self.reached[name] = {}
                self._depth += 1
                description = self.describe(record)
                self._depth -= 1
                self.reached[name] = {
                    "kind": description["kind"],
                    "members": description.get("members", []),
                    "has": description["has"],
                }

    def _class(self, cls: type) -> dict[str, Any]:
        ours = [base for base in cls.__mro__ if is_ours(base)]
        description: dict[str, Any] = {
            "bases": sorted(base.__name__ for base in cls.__mro__[1:] if is_public_base(base))
        }
        if not is_protocol(cls) and not isinstance(cls, enum.EnumMeta):
            # If a class defines both, `__new__` accepts anything and `__init__` has the real signature.
            both = {"__new__", "__init__"} <= vars(cls).keys()
            description["constructor"] = self.signature(vars(cls)["__init__"] if both else cls, cls.__module__)
        members: dict[str, Any] = {}
        for base in reversed(ours):
            for name in self._attributes(base):
                members.setdefault(name, {"kind": "attribute"})
            for name, annotation in inspect.get_annotations(base).items():
                if not name.startswith("_"):
                    words, classes = annotation_parts(annotation, base.__module__)
                    self._reach(classes)
                    members[name] = {"kind": "attribute", **({"words": sorted(words)} if words else {})}
            for name, member in vars(base).items():
                if name.startswith("_") and name not in PUBLIC_DUNDERS:
                    continue
                function = member.__func__ if isinstance(member, classmethod | staticmethod) else member
                if isinstance(function, types.FunctionType):
                    bound = getattr(cls, name) if isinstance(member, classmethod | staticmethod) else function
                    members[name] = {"kind": "method", **self.signature(bound, base.__module__)}
                elif name not in members or isinstance(member, property):
                    if isinstance(member, property) and member.fget is not None:
                        self._reach(annotation_parts(member.fget.__annotations__.get("return"), base.__module__)[1])
                    members[name] = {"kind": "attribute"}
        return {**description, "has": dict(sorted(members.items()))}

    @staticmethod
    def _attributes(owner: type) -> set[str]:
        """Return the public attributes that `__init__` assigns."""
        names = set()
        for node in ast.walk(tree(owner.__module__)):
            if isinstance(node, ast.ClassDef) and node.name == owner.__name__:
                for method in node.body:
                    if isinstance(method, ast.FunctionDef) and method.name == "__init__":
                        for target in ast.walk(method):
                            if (
                                isinstance(target, ast.Attribute)
                                and isinstance(target.ctx, ast.Store)
                                and isinstance(target.value, ast.Name)
                                and target.value.id == "self"
                                and not target.attr.startswith("_")
                            ):
                                names.add(target.attr)
        return names
