"""Infers the types of expressions in a function from annotations, for the schemas of the HTTP API's responses.

This covers only the syntax that the API's code uses. Anything that cannot be inferred is ``Any``.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import sys
from collections import Counter
from collections.abc import Mapping
from enum import Enum
from functools import cache, cached_property, reduce
from operator import or_
from textwrap import dedent
from types import FunctionType, GenericAlias, NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

_RESULTS: Final = {
    **dict.fromkeys(("len", "total", "time_ns"), int),
    **dict.fromkeys(("hex", "join", "strip", "format"), str),
    **dict.fromkeys(("any", "all", "startswith"), bool),
    "round": float,
}
"""Return types of built-in functions and methods, which have no annotations."""


@cache
def parsed(function: FunctionType) -> ast.AST:
    """Return the function's syntax tree."""
    return ast.parse(dedent(inspect.getsource(function)))


@cache
def names_of(module: str) -> dict[str, Any]:
    """Return a module's globals, including its imports under ``TYPE_CHECKING``."""
    names = dict(vars(sys.modules[module]))
    if names.get("TYPE_CHECKING") is False and module.partition(".")[0] not in sys.stdlib_module_names:
        for node in ast.parse(inspect.getsource(sys.modules[module])).body:
            if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
                exec(compile(ast.Module(node.body, []), module, "exec"), names)  # noqa: S102 - our own imports
    return names


def evaluated(annotation: object, module: str) -> Any:  # noqa: ANN401 - a type
    """Resolve an annotation, which may be a string, in the module's namespace."""
    text = getattr(annotation, "__forward_arg__", annotation)
    try:
        return (eval(text, names_of(module)) if isinstance(text, str) else text) or NoneType  # noqa: S307 - our own
    except NameError, TypeError, AttributeError:
        return Any


def members(kind: Any) -> tuple[Any, ...]:  # noqa: ANN401 - a type
    """Return the members of a union. Any other type is its own only member."""
    return get_args(kind) if get_origin(kind) in {Union, UnionType} else (kind,)


def attribute(owner: Any, name: str) -> Any:  # noqa: ANN401 - a type
    """Return the type of a field or property. For a method, return the function itself."""
    if len(members(owner := _present(owner))) > 1:
        return _union([attribute(member, name) for member in members(owner)])
    if inspect.isclass(owner) and issubclass(owner, Enum) and name == "value":
        return _union([type(member.value) for member in owner])
    for cls in owner.__mro__ if inspect.isclass(owner) else ():
        if name in (annotations := inspect.get_annotations(cls)):
            return evaluated(annotations[name], cls.__module__)
        descriptor = vars(cls).get(name)
        if isinstance(descriptor, property | cached_property):
            return result(descriptor.fget if isinstance(descriptor, property) else descriptor.func)
        if isinstance(descriptor, FunctionType):
            return descriptor
        constructor = vars(cls).get("__init__")
        has_source = isinstance(constructor, FunctionType) and constructor.__code__.co_filename.endswith(".py")
        if has_source and (kind := Scope(vars(cls)["__init__"], cls).bound(f"self.{name}")) is not Any:
            return kind
    return Any


def result(called: Any) -> Any:  # noqa: ANN401 - a type
    """Return the type that calling a function or class produces."""
    if isinstance(called, FunctionType):
        return evaluated(called.__annotations__.get("return", Any), called.__module__)
    return called if inspect.isclass(called) else Any


class Scope:
    """Type inference within one function. `owner` is the class of ``self``, by default the defining class."""

    def __init__(self, function: FunctionType, owner: Any = None) -> None:  # noqa: ANN401 - a class
        self.function = function
        self.names = names_of(function.__module__)
        self._owner = owner or self.names.get(function.__qualname__.partition(".")[0])
        self._asked: set[str] = set()

    def bound(self, name: str) -> Any:  # noqa: ANN401 - a type
        """Return a variable's annotated type, or else the union of the types assigned to it."""
        if name == "self":
            return self._owner
        if name in self.function.__annotations__:
            return evaluated(self.function.__annotations__[name], self.function.__module__)
        if name in self._asked:
            return Any
        if name not in _bindings(self.function) and isinstance(constant := self.names.get(name), int | str):
            return type(constant)
        if name not in _bindings(self.function) and (owner := type(self.names.get(name))).__module__ != "builtins":
            return owner
        self._asked.add(name)
        try:
            return self._given(name)
        finally:
            self._asked.remove(name)

    def _given(self, name: str) -> Any:  # noqa: ANN401 - a type
        kinds = []
        for target, node in _bindings(self.function).get(name, ()):
            match node:
                case ast.AnnAssign(annotation=annotation):
                    return evaluated(ast.unparse(annotation), self.function.__module__)
                case ast.Assign(value=ast.Tuple(elts=values)) if isinstance(target, ast.Tuple):
                    kinds.append(self.type_of(values[[*map(ast.unparse, target.elts)].index(name)]))
                    continue
                case ast.Assign(value=value) | ast.NamedExpr(value=value):
                    kind = self.type_of(value)
                case ast.AugAssign():
                    continue  # it keeps its type
                case ast.For(iter=values) | ast.comprehension(iter=values):
                    kind = element(self.type_of(values))
                case _:
                    kind = Any
            if isinstance(target, ast.Tuple):
                kind = _part(kind, [*map(ast.unparse, target.elts)].index(name))
            kinds.append(kind)
        return _union(kinds)

    def called(self, node: ast.AST) -> Any:  # noqa: ANN401 - a function, a class, a module or `Any`
        """Resolve the callee expression of a call."""
        if isinstance(node, ast.Name):
            return self.names.get(node.id, getattr(builtins, node.id, Any))
        if not isinstance(node, ast.Attribute):
            return Any
        if isinstance(node.value, ast.Name) and inspect.ismodule(module := self.names.get(node.value.id)):
            return getattr(module, node.attr, Any)
        return method if isinstance(method := attribute(self.type_of(node.value), node.attr), FunctionType) else Any

    def type_of(self, node: ast.AST) -> Any:  # noqa: ANN401, C901 - a flat match; a type
        """Infer the type of an expression, or return ``Any``."""
        match node:
            case ast.Constant(value=value):
                return type(value)
            case ast.JoinedStr():
                return str
            case ast.Compare() | ast.UnaryOp(op=ast.Not()):
                return bool
            case ast.Name(id=name):
                return self.bound(name)
            case ast.Attribute(value=owner, attr=name):
                return attribute(self.type_of(owner), name)
            case ast.Await(value=value) | ast.NamedExpr(value=value):
                return self.type_of(value)
            case ast.Starred(value=values):
                return element(self.type_of(values))
            case ast.List(elts=values) | ast.Tuple(elts=values):
                return GenericAlias(list, _union([self.type_of(item) for item in values]))
            case ast.ListComp(elt=value) | ast.SetComp(elt=value) | ast.GeneratorExp(elt=value):
                return GenericAlias(list, self.type_of(value))
            case ast.DictComp(key=key, value=ast.expr() as value):
                return GenericAlias(dict, (self.type_of(key), self.type_of(value)))
            case ast.IfExp(body=first, orelse=second):
                return _union([self.type_of(first), self.type_of(second)])
            case ast.BoolOp(op=ast.And(), values=[*before, last]):
                falsy = (kind for operand in before for kind in members(self.type_of(operand)))
                return _union([*(kind for kind in falsy if not hasattr(kind, "__struct_fields__")), self.type_of(last)])
            case ast.BoolOp(values=values):
                return _union([self.type_of(operand) for operand in values])
            case ast.BinOp(op=ast.Div()):
                return float
            case ast.BinOp(left=left, right=right):
                first, second = (_present(self.type_of(operand)) for operand in (left, right))
                return first if first == second or get_origin(first) in {set, frozenset} else Any
            case ast.Subscript(value=owner, slice=index):
                kind = self.type_of(owner)
                if isinstance(index, ast.Slice):
                    return kind
                if isinstance(index, ast.Constant) and isinstance(index.value, int) and not is_map(kind):
                    return _part(kind, index.value)
                return _value_of(kind) if is_map(kind) else element(kind)
            case ast.Call(func=ast.Name(id="list" | "sorted" | "tuple" | "reversed"), args=[values]):
                return GenericAlias(list, element(self.type_of(values)))
            case ast.Call(func=ast.Name(id="dict"), args=[values]):
                kind = _present(self.type_of(values))
                return kind if is_map(kind) else GenericAlias(dict, (_part(element(kind), 0), _part(element(kind), 1)))
            case ast.Call(func=ast.Name(id="filter"), args=[ast.Constant(value=None), values]):
                return GenericAlias(list, _present(element(self.type_of(values))))
            case ast.Call(func=ast.Name(id="map"), args=[function, _]):
                return GenericAlias(list, result(self.called(function)))
            case ast.Call(func=ast.Name(id="next"), args=[values, *default]):
                return _union([element(self.type_of(values)), *map(self.type_of, default)])
            case ast.Call(func=ast.Name(id="sum"), args=[values]):
                return int if (kind := _present(element(self.type_of(values)))) is bool else kind
            case (
                ast.Call(func=ast.Name(id="abs"), args=values)
                | ast.Call(func=ast.Name(id="min" | "max"), args=[_, _] as values)
            ):
                return _union([self.type_of(argument) for argument in values])
            case ast.Call(func=ast.Attribute(value=owner, attr="get"), args=[_, *default]) if is_map(
                kind := self.type_of(owner)
            ):
                return _union([_value_of(kind), *(map(self.type_of, default) if default else [NoneType])])
            case ast.Call(func=ast.Subscript(value=ast.Name(id="Counter" | "dict" | "list" | "set")) as kind):
                return evaluated(ast.unparse(kind), self.function.__module__)
            case ast.Call(func=ast.Attribute(value=owner, attr="items" | "values" as method)) if is_map(
                kind := self.type_of(owner)
            ):
                parts = get_args(kind)[0], _value_of(kind)
                return GenericAlias(list, GenericAlias(tuple, parts) if method == "items" else parts[1])
            case ast.Call(func=function):
                known = _RESULTS.get(ast.unparse(function).rpartition(".")[2], Any)
                return known if (kind := result(self.called(function))) is Any else kind
            case _:
                return Any


@cache
def _bindings(function: FunctionType) -> dict[str, list[tuple[ast.expr, ast.AST]]]:
    """Map each variable to the assignment targets that bind it, each with its statement."""
    bindings: dict[str, list[tuple[ast.expr, ast.AST]]] = {}
    for node in ast.walk(parsed(function)):
        for target in filter(None, (*getattr(node, "targets", ()), getattr(node, "target", None))):
            for variable in getattr(target, "elts", [target]):
                bindings.setdefault(ast.unparse(variable), []).append((target, node))
    return bindings


def is_map(kind: Any) -> bool:  # noqa: ANN401 - a type
    """Return whether the type is a parameterized mapping."""
    return get_origin(kind) in {dict, Mapping, Counter}


def _value_of(kind: Any) -> Any:  # noqa: ANN401 - a type
    return (*get_args(kind), int)[1]  # a Counter names only its keys


def _present(kind: Any) -> Any:  # noqa: ANN401 - a type
    """Remove None and UNSET from a type, and unwrap ``Annotated`` and ``NewType``."""
    remaining = [
        member for member in members(kind) if member is not NoneType and getattr(member, "__name__", "") != "UnsetType"
    ]
    if len(remaining) == 1 and (get_origin(remaining[0]) is Annotated or hasattr(remaining[0], "__supertype__")):
        return _present(getattr(remaining[0], "__supertype__", None) or get_args(remaining[0])[0])
    return _union(remaining)


def _part(kind: Any, index: int) -> Any:  # noqa: ANN401 - a type
    """Return the type of the item at `index` of a tuple or list type."""
    parts = get_args(kind := _present(kind))
    if get_origin(kind) is tuple and ... not in parts:
        return parts[index]
    return attribute(kind, kind._fields[index]) if hasattr(kind, "_fields") else element(kind)


def element(kind: Any) -> Any:  # noqa: ANN401 - a type
    """Return the type of the items that iterating over this type yields."""
    if len(members(kind := _present(kind))) > 1:
        return _union([element(member) for member in members(kind)])
    parts = [argument for argument in get_args(kind) if argument is not ...]
    return parts[0] if len(set(parts)) == 1 or is_map(kind) else Any


def _union(kinds: list[Any]) -> Any:  # noqa: ANN401 - a type
    if not kinds or any(kind is Any or isinstance(kind, FunctionType) for kind in kinds):
        return Any
    empty = GenericAlias(list, Any)  # as `[]` in `xs if ... else []`
    kinds = [kind for kind in kinds if kind != empty] or kinds
    return reduce(or_, kinds)
