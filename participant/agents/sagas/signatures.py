"""`Saga.step` as type checkers see it: the arguments must match both the step's function and its compensation.

The overloads have the forms of `participant.agents.steps.signatures`, which explains them. With keywords or more than
four arguments, only the result is typed, and the block checks the compensation before the step starts.
"""

# ruff: noqa: ANN401 - the function's own arguments
# mypy: disable-error-code="overload-overlap"

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol, TypeAlias, TypeVar, Unpack, cast, overload

from participant.agents.steps.signatures import (
    MissingOrWrongStepArgument,
    OptionsWithoutKey,
    WithToken0,
    WithToken1,
    WithToken2,
    WithToken3,
    WithToken4,
)

T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")

_Takes0: TypeAlias = Callable[[], T] | WithToken0[T]
_Takes1: TypeAlias = Callable[[A], T] | WithToken1[A, T]
_Takes2: TypeAlias = Callable[[A, B], T] | WithToken2[A, B, T]
_Takes3: TypeAlias = Callable[[A, B, C], T] | WithToken3[A, B, C, T]
_Takes4: TypeAlias = Callable[[A, B, C, D], T] | WithToken4[A, B, C, D, T]


class _Options(OptionsWithoutKey, total=False):
    idempotent_compensation: bool


class SagaStepMethod(Protocol):
    """Each form is declared for an ``async def`` first, and then for a plain function."""

    # Without arguments, mypy cannot solve the union for an awaitable.
    @overload
    def __call__(
        self,
        function: Callable[[], Awaitable[T]],
        /,
        *,
        compensate: _Takes0[object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: WithToken0[Awaitable[T]],
        /,
        *,
        compensate: _Takes0[object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: _Takes1[A, Awaitable[T]],
        a: A,
        /,
        *,
        compensate: _Takes1[A, object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: _Takes2[A, B, Awaitable[T]],
        a: A,
        b: B,
        /,
        *,
        compensate: _Takes2[A, B, object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: _Takes3[A, B, C, Awaitable[T]],
        a: A,
        b: B,
        c: C,
        /,
        *,
        compensate: _Takes3[A, B, C, object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: _Takes4[A, B, C, D, Awaitable[T]],
        a: A,
        b: B,
        c: C,
        d: D,
        /,
        *,
        compensate: _Takes4[A, B, C, D, object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: _Takes0[T], /, *, compensate: _Takes0[object], **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: _Takes1[A, T], a: A, /, *, compensate: _Takes1[A, object], **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: _Takes2[A, B, T],
        a: A,
        b: B,
        /,
        *,
        compensate: _Takes2[A, B, object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: _Takes3[A, B, C, T],
        a: A,
        b: B,
        c: C,
        /,
        *,
        compensate: _Takes3[A, B, C, object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: _Takes4[A, B, C, D, T],
        a: A,
        b: B,
        c: C,
        d: D,
        /,
        *,
        compensate: _Takes4[A, B, C, D, object],
        **options: Unpack[_Options],
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[..., Any],
        a: A = ...,
        b: B = ...,
        c: C = ...,
        d: D = ...,
        /,
        *,
        compensate: object,
        **options: Unpack[_Options],
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self,
        function: Callable[..., Awaitable[T]],
        /,
        *arguments: Any,
        compensate: Callable[..., object],
        **keywords: Any,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[..., T], /, *arguments: Any, compensate: Callable[..., object], **keywords: Any
    ) -> Coroutine[Any, Any, T]: ...


def with_checked_compensation(step: Callable[..., Awaitable[Any]]) -> SagaStepMethod:
    """The method itself. Only type checkers see a difference."""
    return cast("SagaStepMethod", step)
