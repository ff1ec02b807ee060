"""`Context.step` as type checkers see it: its first three arguments must fit the step's function.

Python's types cannot express "the function's parameters, minus ``token``, plus some options". So overloads match a call
by its number of positional arguments. They catch a wrong type and an extra argument, but not a missing argument or a
wrong keyword; use `functools.partial` to have keywords checked. The `ParamSpec` overload accepts literals, such as
``[]``, whose type can be inferred only from the function.
"""

# ruff: noqa: ANN401 - the function's own arguments

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, cast, overload

if TYPE_CHECKING:
    from participant.agents.failures.policies import Retry
    from participant.agents.steps.rules import OnDiverged

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")


class StepMethod(Protocol):
    """Five forms for an ``async def``, then the same five for a plain function."""

    # fmt: off
    @overload
    def __call__(
        self, function: Callable[..., Awaitable[T]], /, *,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, ...], Awaitable[T]], a: A, /, *,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, B, ...], Awaitable[T]], a: A, b: B, /, *,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, B, C, ...], Awaitable[T]], a: A, b: B, c: C, /, *more: Any,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[P, Awaitable[T]], /, *arguments: P.args, **keywords: P.kwargs,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[..., T], /, *,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, ...], T], a: A, /, *,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, B, ...], T], a: A, b: B, /, *,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, B, C, ...], T], a: A, b: B, c: C, /, *more: Any,
        name: str | None = ..., retry: Retry | None = ..., resolve: Callable[[str], Any] | None = ...,
        idempotent: bool = ..., diverged: OnDiverged = ..., **keywords: Any,
    ) -> Awaitable[T]: ...
    @overload
    def __call__(
        self, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs,
    ) -> Awaitable[T]: ...
    # fmt: on


def with_checked_arguments(step: Callable[..., Awaitable[Any]]) -> StepMethod:
    """The method itself. Only type checkers see a difference."""
    return cast("StepMethod", step)
