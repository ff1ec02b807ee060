"""Analyses a tool's source, to find how far it provably only computes and runs agents (P14).

A call is harmless only if `known_calls` lists it, or if the same analysis finds its target harmless. Any other call is
an *act* (a possible side effect), and so is mutating an object that the tool did not create. Reading an attribute or
an item is harmless, and so is applying an operator to the tool's arguments.

This is an abstract interpreter. Globals have their current values, and a local has every value ever assigned to it.

This analysis is frozen. Released programs rely on it, so it stays, but it must not learn to accept more code: programs
declare safe tools with ``cut_off=``. Change it only where it takes a side effect for harmless.
"""

# ruff: noqa: ANN401 - any object that a tool can name

from __future__ import annotations

import ast
import asyncio
import dataclasses
import functools
import inspect
import linecache
import pkgutil
import sys
import typing
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from types import CodeType, FunctionType, MethodType, ModuleType, NoneType, UnionType
from typing import Any, Final, NamedTuple, TypeAlias

from cleancut.adapters import known_calls as known
from cleancut.adapters.constructors import default_factories
from cleancut.adapters.known_calls import is_among, name_of
from cleancut.adapters.tool_spec import tool_spec_of

_NODES_MAX: Final = 5_000
"""Analysing this many AST nodes blocks the event loop for about 10 ms."""
_DEPTH_MAX: Final = 6
_PLAIN: Final = (str, bytes, int, float, bool, NoneType)
_COLLECTIONS: Final = (list, tuple, set, frozenset, dict)
_Definition: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_Values: TypeAlias = list[Any]
"""The possible values of an expression: real objects, or the abstract values below."""


class _Abstract(Enum):
    DATA = "texts, numbers and results of runs, or collections of these"
    OWN = "a collection, task or coroutine that the tool has made, which may hold anything"
    OBJECT = "anything"


class _Instance(NamedTuple):
    of: type


class _Chain(NamedTuple):
    members: _Values


class _Local(NamedTuple):
    definition: _Definition
    around: _Scope


@dataclasses.dataclass
class Analysis:
    """What a tool does up to its first act."""

    act: str = ""
    """The source text and line of the first act, or "" if there is none."""
    runs_an_agent: bool = False
    takes_steps: bool = False
    runs_ended: int = 0
    """How many agent runs have certainly returned before the act."""
    calls: set[str] = dataclasses.field(default_factory=set)
    nodes: int = 0

    @property
    def is_resumable(self) -> bool:
        """Whether the tool runs an agent before its first act, so that it can be called again during that run."""
        return self.runs_an_agent and (self.runs_ended > 0 or not self.act)

    @property
    def only_steers(self) -> bool:
        """Whether the tool only builds a LangGraph ``Command``, which changes the graph's state."""
        return "langgraph.types.Command" in self.calls and not (self.act or self.runs_an_agent or self.takes_steps)


class _Act(Exception):
    """Stops the analysis at a possible side effect."""


def read(function: object) -> Analysis:
    """Analyse a tool's function or method without calling it."""
    reading = Analysis()
    try:
        _Scope(reading, None, 0).apply(function, None, {}, awaited=True)
    except Exception:  # noqa: BLE001 - inspecting an arbitrary object may raise, which counts as an act
        reading.act = reading.act or "its source cannot be read"
    return reading


@functools.lru_cache(16)
def _parsed(source: str) -> tuple[ast.Module, list[CodeType]]:
    with warnings.catch_warnings(action="ignore"):  # the import has shown them
        codes = [compile(tree := ast.parse(source), "", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)]
    for code in codes:
        codes.extend(constant for constant in code.co_consts if isinstance(constant, CodeType))
    return tree, codes


@functools.lru_cache(4096)
def _definition(code: CodeType, file: str) -> _Definition | None:
    """Find a function's AST. A deploy may have changed the file, so it must compile to the loaded code object."""
    tree, codes = _parsed("".join(linecache.getlines(file)))
    matches = [
        node
        for node in ast.walk(tree)
        if isinstance(node, _Definition)
        and getattr(node, "name", "<lambda>") == code.co_name
        and [*getattr(node, "decorator_list", ()), node][0].lineno == code.co_firstlineno
    ]
    return matches[0] if len(matches) == 1 and code in codes else None


def _is_data(hint: Any) -> bool:
    origin = typing.get_origin(hint)
    members = typing.get_args(hint)
    if origin is typing.Annotated:  # a framework may fill such a parameter with any object
        marks = [name_of(mark if isinstance(mark, type) else type(mark)) for mark in members[1:]]
        return any(mark.endswith(".InjectedState") for mark in marks) or _is_data(members[0])
    if origin in {*_COLLECTIONS, typing.Union, UnionType}:
        return all(map(_is_data, members))
    return hint in _PLAIN or origin is typing.Literal


def _require_harmless(harmless: object) -> None:
    if not harmless:
        raise _Act


def _distinct(values: Iterable[Any]) -> _Values:
    abstracted = (_Abstract.DATA if type(value) in _PLAIN else value for value in values)
    return list({id(value): value for value in abstracted}.values())


def _items(value: Any) -> _Values:
    if type(value) in _COLLECTIONS:
        _require_harmless(len(value) <= _NODES_MAX)
        return _distinct([*value, *value.values()] if isinstance(value, dict) else value) or [_Abstract.OBJECT]
    return [value if value is _Abstract.DATA else _Abstract.OBJECT]


def _bases(value: Any) -> list[str]:
    return [*map(name_of, (value.of if isinstance(value, _Instance) else type(value)).__mro__)]


class _Scope:
    """The abstract state of one function call."""

    def __init__(self, reading: Analysis, function: Any, depth: int) -> None:
        self._reading = reading
        self._function = function
        self._depth = depth
        self.names: dict[str, _Values] = {}
        self.returns: _Values = []
        self.certain = True
        """Every path to later code in the tool passes through the current point."""
        self.on_loop = False

    @contextmanager
    def _conditional(self, *, only: bool = True) -> Iterator[None]:
        before = self.certain
        self.certain = self.certain and not only
        yield
        self.certain = before

    def all(self, nodes: Iterable[ast.AST | None]) -> _Values:
        return _distinct(value for node in nodes if node is not None for value in self.of(node))

    def of(self, node: ast.AST, *, awaited: bool = False) -> _Values:
        try:
            self._reading.nodes += 1
            _require_harmless(self._reading.nodes <= _NODES_MAX)
            if isinstance(node, ast.Call):
                return _distinct(self._call(node, awaited=awaited))
            return _distinct(self._expression(node) if isinstance(node, ast.expr) else self._statement(node) or ())
        except Exception:
            if self._depth == 1 and not self._reading.act:
                text = ast.unparse(getattr(node, "func", node)).partition("\n")[0][:80]
                self._reading.act = f"`{text}` in line {getattr(node, 'lineno', '?')}"
            raise

    def _statement(self, node: ast.AST) -> Any:
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(parts)) if not any(
                isinstance(part, ast.Starred) for part in parts
            ):
                for element, values in zip(targets, [*map(self.of, parts)], strict=True):
                    self._bind([element], values)
            case ast.Assign(targets, value):
                self._bind(targets, self.of(value))
            case ast.AnnAssign(target, _, given):
                self._bind([target], self.all([given]))
            case ast.AugAssign(target, _, value):
                _require_harmless(
                    all(possible is _Abstract.DATA or possible is _Abstract.OWN for possible in self.of(target))
                )
                self._bind(
                    [target], [possible if possible is _Abstract.DATA else _Abstract.OWN for possible in self.of(value)]
                )
            case ast.Return(given):
                self.returns += self.all([given]) or [_Abstract.DATA]
            case ast.For(target, over) | ast.AsyncFor(target, over) | ast.comprehension(target, over):
                self._bind([target], self._each(over))
                self._loop(node.ifs if isinstance(node, ast.comprehension) else [*node.body, *node.orelse])
            case ast.While(test, body, otherwise):
                self._loop([test, *body, *otherwise])
            case ast.withitem(ast.Call() as manager, name):
                _require_harmless(
                    all(possible is _Abstract.DATA or possible is _Abstract.OWN for possible in self.of(manager))
                )
                self._bind([name] if name else [], [_Abstract.DATA])
            case ast.FunctionDef(name, decorator_list=[]) | ast.AsyncFunctionDef(name, decorator_list=[]):
                self._bind([ast.Name(name)], self._local(node))
            case ast.Import(names) | ast.ImportFrom(_, names, 0):
                for alias in names:
                    imported = sys.modules[getattr(node, "module", alias.name)]  # a first import runs any code
                    imported = getattr(imported, alias.name) if isinstance(node, ast.ImportFrom) else imported
                    self._bind([ast.Name(alias.asname or alias.name)], [imported])
            case ast.If() | ast.Try() | ast.ExceptHandler() | ast.Assert() | ast.With() | ast.AsyncWith():
                self._bind([ast.Name(getattr(node, "name", None) or "")], [_Abstract.OBJECT])
                with self._conditional():
                    self.all(ast.iter_child_nodes(node))
            case _:
                _require_harmless(isinstance(node, ast.Expr | ast.Raise | ast.Pass | ast.Break | ast.Continue))
                self.all(ast.iter_child_nodes(node))

    def _loop(self, body: Iterable[ast.AST]) -> None:
        """Repeat until no variable gains a value, since later iterations see earlier assignments."""
        before = -1
        with self._conditional():
            while before < (before := sum(map(len, self.names.values()))):
                self.all(body)

    def _bind(self, targets: Iterable[ast.expr], values: _Values) -> None:
        for target in targets:
            if isinstance(target, ast.Name):
                self.names[target.id] = _distinct([*self.names.get(target.id, ()), *values])
            elif isinstance(target, ast.Tuple | ast.List):
                self._bind(target.elts, [item for value in values for item in _items(value)])
            else:
                _require_harmless(
                    isinstance(target, ast.Subscript) and all(value is _Abstract.OWN for value in self.of(target.value))
                )
                self.of(target)

    def _each(self, over: ast.expr) -> _Values:
        values = self.of(over)
        _require_harmless(all(isinstance(value, _Abstract) or type(value) in _COLLECTIONS for value in values))
        return [item for value in values for item in _items(value)]

    def _local(self, definition: _Definition) -> _Values:
        self.all([*definition.args.defaults, *definition.args.kw_defaults])
        return [_Local(definition, self)]

    def _name(self, name: str) -> _Values:
        code = self._function.__code__
        function = self._function
        if name in self.names or name in code.co_varnames or name in code.co_cellvars:
            return self.names.get(name) or [_Abstract.OBJECT]
        if name in code.co_freevars:
            return [function.__closure__[code.co_freevars.index(name)].cell_contents]
        return [function.__globals__[name] if name in function.__globals__ else function.__builtins__[name]]

    def _expression(self, node: ast.expr) -> _Values:
        parts = [child for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr)]
        match node:
            case ast.Name(name):
                return self._name(name)
            case ast.Attribute(owner, name):
                return [attribute for possible in self.of(owner) for attribute in self._attribute(possible, name)]
            case ast.Subscript(owner, index):
                owners = self.of(owner)
                _ = self.of(index)
                if isinstance(index, ast.Slice):
                    return owners
                return [item for possible in owners for item in self._values(possible)]
            case ast.Starred(over):
                return self._each(over)
            case ast.Await(operand):
                values = self.of(operand, awaited=True)
                _require_harmless(
                    isinstance(operand, ast.Call)
                    or all(possible is _Abstract.OWN or possible is _Abstract.DATA for possible in values)
                )
                return [_Abstract.OBJECT if possible is _Abstract.OWN else possible for possible in values]
            case ast.NamedExpr(target, value):
                self._bind([target], values := self.of(value))
                return values
            case ast.Lambda():
                return self._local(node)
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                _require_harmless(not any(isinstance(child, ast.NamedExpr) for child in ast.walk(node)))
                around = self.names
                self.names = dict(self.names)
                with self._conditional():
                    self.all([*node.generators, *parts])
                self.names = around
                return [_Abstract.OWN]
            case _:
                with self._conditional(only=isinstance(node, ast.BoolOp | ast.IfExp | ast.Compare)):
                    return self._combined(node, self.all(parts))

    @staticmethod
    def _combined(node: ast.expr, values: _Values) -> _Values:
        match node:
            case ast.BoolOp() | ast.IfExp():
                return values
            case ast.List() | ast.Tuple() | ast.Set() | ast.Dict():
                return [_Abstract.OWN]
            case ast.BinOp() if not all(
                isinstance(value, _Abstract) or type(value) in _COLLECTIONS for value in values
            ):
                _require_harmless(
                    isinstance(node.op, ast.BitOr)
                    and any("langchain_core" in str(_bases(value)) or isinstance(value, _Chain) for value in values)
                )
                return [_Chain(values)]
            case ast.BinOp() | ast.UnaryOp():
                return [value if isinstance(value, _Abstract) else _Abstract.OWN for value in values]
            case _:
                _require_harmless(
                    isinstance(node, ast.Constant | ast.JoinedStr | ast.FormattedValue | ast.Compare | ast.Slice)
                )
                return [_Abstract.DATA]

    @staticmethod
    def _values(collection: Any) -> _Values:
        return _items([*collection.values()] if type(collection) is dict else collection)

    def _attribute(self, owner: Any, name: str) -> _Values:
        if isinstance(owner, _Abstract):
            return _items(owner)
        if isinstance(owner, ModuleType | type):
            return [getattr(owner, name)]
        if isinstance(owner, _Instance) and (owner.of.__name__, name) == ("ToolRuntime", "state"):
            return [_Abstract.DATA]
        cls = owner.of if isinstance(owner, _Instance) else type(owner)
        attribute = inspect.getattr_static(cls if isinstance(owner, _Instance) else owner, name, _Abstract.OBJECT)
        if isinstance(attribute, FunctionType) and attribute is inspect.getattr_static(cls, name, None):
            return [MethodType(attribute, owner)]
        if isinstance(attribute, property):
            return self.apply(attribute.fget, [[owner]], {}, awaited=False)
        return [_Abstract.OBJECT if isinstance(owner, _Instance) else attribute]

    # --- calls ---

    def _call(self, node: ast.Call, *, awaited: bool) -> _Values:
        method = node.func.attr if isinstance(node.func, ast.Attribute) else ""
        owners = self.of(node.func.value if isinstance(node.func, ast.Attribute) else node.func)
        given = [*map(self.of, node.args)]
        named = {keyword.arg or "**": self.of(keyword.value) for keyword in node.keywords}
        if any(isinstance(argument, ast.Starred) for argument in node.args):
            given = [[*values, _Abstract.OBJECT] for values in given]  # the parameter positions are unknown
        with self._conditional(only=len(owners) > 1):
            if method:
                return [
                    result for owner in owners for result in self._method(owner, method, given, named, awaited=awaited)
                ]
            return [result for callee in owners for result in self.apply(callee, given, named, awaited=awaited)]

    def _method(
        self, owner: Any, name: str, given: list[_Values], named: dict[str, _Values], *, awaited: bool
    ) -> _Values:
        if isinstance(owner, _Abstract) or type(owner) in _COLLECTIONS:
            if owner is _Abstract.OBJECT:
                allowed = known.OF_ANYTHING
            elif owner is _Abstract.OWN:
                allowed = known.OF_COLLECTIONS
            else:
                allowed = known.OF_DATA
            _require_harmless(name in allowed and not name.startswith("_"))
            self._callbacks(named)
            if name == "get":
                return self._values(owner) + [value for default in given[1:] for value in default]
            return [_Abstract.DATA if owner is _Abstract.DATA or name in known.OF_ANYTHING else _Abstract.OBJECT]
        bases = [base.rpartition(".")[2] for base in _bases(owner) if base.startswith("langchain_core.")]
        if name in known.CONFIGURE and (bases or isinstance(owner, _Chain)):
            return [owner]
        members = owner.members if isinstance(owner, _Chain) else None
        for attribute in (known.CHAINS[base] for base in bases if base in known.CHAINS):
            members = [owner.bound] if attribute == "bound" else [*getattr(owner, attribute)]
        if members is not None:
            with self._conditional(only=isinstance(owner, _Chain) or "RunnableWithFallbacks" in bases):
                return [
                    result for member in members for result in self._method(member, name, given, named, awaited=awaited)
                ]
        if is_among(_bases(owner)[0], known.GIVE_DATA) and bases and name != "save":
            return [_Abstract.DATA]  # a prompt or a parser
        return [
            result
            for method in self._attribute(owner, name)
            for result in self.apply(method, given, named, awaited=awaited)
        ]

    def _callbacks(self, named: dict[str, _Values]) -> None:
        """Check arguments that cause effects, as in ``sorted(orders, key=pay)`` or ``print(line, file=outbox)``."""
        _require_harmless(
            "**" not in named and all(file is sys.stderr or file is sys.stdout for file in named.get("file", ()))
        )
        with self._conditional():
            for name in ("key", "default", "object_hook", "cls"):
                for callback in named.get(name, ()):
                    if callback is not _Abstract.DATA:
                        self.apply(callback, [], {}, awaited=False)

    def apply(self, function: Any, given: list[_Values] | None, named: dict[str, _Values], *, awaited: bool) -> _Values:
        """Return a call's possible results. `given` is None for the tool itself, whose annotations are used instead."""
        name = name_of(function)
        reading = self._reading
        reading.calls.add(name)
        if isinstance(function, _Local):
            return self._enter(function.definition, function.around, given or [], named, awaited=awaited)
        # `functools.wraps` gives any wrapper the name and the attributes of what it wraps.
        package = getattr(function, "__globals__", {}).get("__name__", name).partition(".")[0]
        known_wrappers = {"cleancut", "participant", "contextlib", "typing_extensions"}
        name = name if package in {name.partition(".")[0], *known_wrappers} else ""
        if name in known.RUNS or name in known.OTHER_RUNS:
            is_async = inspect.iscoroutinefunction(function)
            _require_harmless(
                not (self.on_loop and name.endswith((".invoke", ".stream")))
            )  # it cannot wait for a step there
            reading.runs_an_agent = True
            # A method that was bound before its adapter was imported does not report its completion.
            reports_end = name in known.RUNS and function.__code__ is pkgutil.resolve_name(name).__code__
            reading.runs_ended += reports_end and self._is_certain() and (awaited or not is_async)
            return [_Abstract.DATA]
        if (package == "cleancut" and tool_spec_of(function) is not None) or is_among(name, known.STEPS):
            reading.takes_steps = True
            return [_Abstract.DATA]
        if name in known.MAKERS:
            return [_instance(pkgutil.resolve_name(known.MAKERS[name]))]
        if isinstance(function, type) and name.startswith("langchain") and known.MODEL in _bases(_instance(function)):
            return [_instance(function)]
        if is_among(name, known.GIVE_DATA) or name in known.PASS_ON:
            self._callbacks(named)
            maker = getattr(function, "__self__", function)
            if isinstance(maker, type) and hasattr(maker, "invoke"):
                return [_instance(maker)]
            if name.startswith("asyncio.t") or function in (*_COLLECTIONS, sorted):
                return [_Abstract.OWN]
            plain = all(value is _Abstract.DATA for values in (*(given or ()), *named.values()) for value in values)
            holds = name in known.PASS_ON or (isinstance(function, type) and package != "builtins")
            return [_Abstract.OBJECT if holds and not plain else _Abstract.DATA]
        if isinstance(function, type):
            factories = default_factories(function)
            _require_harmless(factories is not None)
            with self._conditional():
                for factory in factories or ():
                    self.apply(factory, [], {}, awaited=False)
            return [_Abstract.OBJECT]
        if function is asyncio.to_thread and given:
            with self._conditional(only=not awaited or len(given[0]) > 1):
                on_loop = self.on_loop
                self.on_loop = False
                results = [
                    value for callee in given[0] for value in self.apply(callee, given[1:], named, awaited=False)
                ]
                self.on_loop = on_loop
            return results
        return self._read_function(function, given, named, awaited=awaited)

    def _is_certain(self) -> bool:
        """Whether later code must pass this point. An earlier ``return`` in a helper function may bypass it."""
        return self.certain and not (self.returns and self._depth > 1)

    def _read_function(
        self, function: Any, given: list[_Values] | None, named: dict[str, _Values], *, awaited: bool
    ) -> _Values:
        owner = [[function.__self__]] if isinstance(function, MethodType) else []
        function = function.__func__ if owner else function
        # The standard library soon leads to C code, and its files are slow to parse.
        _require_harmless(
            isinstance(function, FunctionType)
            and function.__globals__.get("__name__", "").partition(".")[0] not in sys.stdlib_module_names
        )
        if (definition := _definition(function.__code__, function.__code__.co_filename)) is None:
            raise _Act
        around = _Scope(self._reading, function, self._depth)
        named = _parameters(function) if given is None else named
        return self._enter(definition, around, owner + (given or []), named, awaited=awaited)

    def _enter(
        self, definition: _Definition, around: _Scope, given: list[_Values], named: dict[str, _Values], *, awaited: bool
    ) -> _Values:
        _require_harmless(self._depth < _DEPTH_MAX)
        scope = _Scope(self._reading, around._function, self._depth + 1)
        signature = definition.args
        is_async = isinstance(definition, ast.AsyncFunctionDef)
        scope.certain = self._is_certain() and (awaited or not is_async)
        scope.on_loop = self.on_loop or is_async
        positional = [parameter.arg for parameter in (*signature.posonlyargs, *signature.args)]
        names = [*positional, *(parameter.arg for parameter in signature.kwonlyargs)]
        scope.names = around.names | {
            parameter.arg: [_Abstract.OWN] for parameter in (signature.vararg, signature.kwarg) if parameter
        }
        scope.names |= {name: named.get(name, [_Abstract.OBJECT]) for name in names} | dict(
            zip(positional, given, strict=False)
        )
        if isinstance(definition, ast.Lambda):
            return scope.of(definition.body)
        scope.all(definition.body)
        return scope.returns or [_Abstract.DATA]


_instance: Final = functools.cache(_Instance)


@functools.lru_cache(1024)
def _parameters(function: FunctionType) -> dict[str, _Values]:
    hints: dict[str, Any] = {}
    with suppress(NameError):
        hints = typing.get_type_hints(function, include_extras=True)
    classes = {name: typing.get_origin(hint) or hint for name, hint in hints.items()}
    runtimes = {name: [_instance(cls)] for name, cls in classes.items() if name_of(cls).endswith(".ToolRuntime")}
    return runtimes | {name: [_Abstract.DATA] for name, hint in hints.items() if _is_data(hint)}
