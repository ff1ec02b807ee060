"""Typed calls, which name a handler in place of a kind: ``call(Account.on_deposit, "ann", Deposit(5))``.

Type checkers take the message and result types from the handler. At run time it only supplies the kind, so the call
above is ``call("account/ann", Deposit(5))``. For that, each handler is tagged with the kinds of its class.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import update_wrapper
from types import FunctionType
from typing import Any, Final, Protocol, TypeAlias, TypeVar, TypeVarTuple

from protocol.errors import misuse, not_a_string

M = TypeVar("M")
T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

AsyncHandler: TypeAlias = Callable[[Any, Any, M], Awaitable[T]]
PlainHandler: TypeAlias = Callable[[Any, Any, M], T]
Target: TypeAlias = str | Callable[..., Any]
"""``kind/name``, or a handler."""

_KINDS: Final = "__cleancut_kinds__"


class Startable(Protocol[*Arguments]):
    """A workflow, as far as an agent is concerned."""

    @classmethod
    def __cleancut_start__(cls, name: str, /, *arguments: *Arguments) -> tuple[str, object]:
        """Return the agent id of a run, and the message that starts it."""
        ...


class SharedHandler:
    """A descriptor for a handler that several classes have, usually by inheritance.

    ``Savings.on_deposit`` would otherwise be the same object as ``Account.on_deposit``, and address the wrong kind.
    Putting a copy into each subclass instead would hide overrides under multiple inheritance.
    """

    def __init__(self, function: FunctionType) -> None:
        self.function = function
        self._copies: dict[tuple[str, ...], FunctionType] = {}

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        function = self.function
        if instance is not None:
            return function.__get__(instance, owner)
        kinds = getattr(owner, _KINDS, ())
        if kinds == vars(function).get(_KINDS, ()):
            return function
        if kinds not in self._copies:
            copy = FunctionType(
                function.__code__, function.__globals__, None, function.__defaults__, function.__closure__
            )
            copy.__kwdefaults__ = function.__kwdefaults__
            update_wrapper(copy, function)
            setattr(copy, _KINDS, kinds)
            self._copies[kinds] = copy
        return self._copies[kinds]


def members_of(cls: type) -> dict[str, Any]:
    """Return ``vars(cls)`` as the class defined it, with plain functions in place of `SharedHandler`."""
    members = tuple(vars(cls).items())
    return {name: member.function if type(member) is SharedHandler else member for name, member in members}


def tag_handler(cls: type, name: str) -> None:
    """Make the handler ``cls.name`` address the kind of `cls`."""
    definer = next(base for base in cls.__mro__ if name in vars(base))
    function = vars(definer)[name]
    if type(function) is not FunctionType:
        return
    if definer is cls and _KINDS not in vars(function):
        setattr(function, _KINDS, getattr(cls, _KINDS))
    else:
        setattr(definer, name, SharedHandler(function))


def addressed(target: Target, second: object, rest: tuple[object, ...]) -> tuple[str, object]:
    """Return the agent id and message for ``("kind/name", message)`` or ``(handler, "name", message)``."""
    if not rest and not callable(target):
        return target, second
    if hasattr(target, "__cleancut_start__"):
        raise misuse(TypeError('start a workflow with start(workflow, "name", ...). Its messages go to "kind/name"'))
    kinds = getattr(target, _KINDS, ()) if type(target) is FunctionType else ()
    if not kinds or len(rest) != 1:
        raise TypeError(
            'expected ("kind/name", message) or (AgentClass.handler, "name", message), with options as keywords. '
            "The handler must have @handler, and be taken from its class"
        )
    if not isinstance(second, str):
        raise not_a_string('the name in (AgentClass.handler, "name", message)', second)
    # As in `Agent(name)`, a full id is accepted too: that of `ctx.source`, or of an agent of a former kind.
    kind, slash, _ = second.partition("/")
    agent = second if slash and kind in kinds else f"{kinds[0]}/{second}"
    return agent, rest[0]


def workflow_start[*Arguments](
    workflow: type[Startable[*Arguments]], name: str, *arguments: *Arguments
) -> tuple[str, object]:
    """Return the agent id and message for `Context.start`."""
    if not hasattr(workflow, "__cleancut_start__"):
        raise misuse(TypeError(f"ctx.start takes a function with @workflow, not {workflow!r:.80}"))
    try:
        return workflow.__cleancut_start__(name, *arguments)
    except TypeError as error:
        raise misuse(error) from None
