"""`Context.step` as type checkers see it: the arguments must match the step's function.

Python's types cannot express "the function's parameters, minus ``token``, plus the step's options". So overloads cover
the ways to write a step, and the first one that matches applies:

1. Up to four positional arguments, and options. The function may also have a ``token`` parameter.
2. Exactly the function's own arguments, including keywords.
3. A call of the first form that lacks an argument is a *mistake*. Its result cannot be awaited.
4. Keywords or more arguments, together with options or ``token``. Only the first three arguments are checked.
5. Any other call with a ``token`` or a common option is a mistake too. A checker would blame that keyword.

Otherwise no overload takes an argument of a wrong type. The checker then explains the second form, with the function's
own parameters.

A `TypeVarTuple` would be shorter, but with it both mypy and pyright reject correct calls.
Further keywords are `object`. With `Any`, pyright reports a correct call that has a tuple, as in ``key=(a, b)``.
The result is typed as a coroutine, because checkers report a missing ``await`` for no other awaitable.
"""

# ruff: noqa: ANN401 - the function's own arguments
# The ParamSpec overloads only seem to cover the later ones.
# mypy: disable-error-code="overload-cannot-match, overload-overlap"

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, cast, overload

if TYPE_CHECKING:
    from participant.agents.failures.policies import Retry
    from participant.agents.steps.rules import OnDiverged, WithSteps

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
A_contra = TypeVar("A_contra", contravariant=True)
B_contra = TypeVar("B_contra", contravariant=True)
C_contra = TypeVar("C_contra", contravariant=True)
D_contra = TypeVar("D_contra", contravariant=True)


class OptionsWithoutKey(TypedDict, total=False):
    """The options of a saga's step, except ``name``, which is too often the function's own parameter."""

    retry: Retry | None
    resolve: Callable[[str], Any] | WithSteps | None
    idempotent: bool
    repeatable: object
    codec: object
    intent: object
    diverged: OnDiverged
    timeout: object


class _Options(OptionsWithoutKey, total=False):
    key: object


class WithToken0(Protocol[T_co]):
    """A function with a ``token``. The number counts its other parameters."""

    def __call__(self, /, *, token: str) -> T_co: ...


class WithToken1(Protocol[A_contra, T_co]):
    """See `WithToken0`."""

    def __call__(self, a: A_contra, /, *, token: str) -> T_co: ...


class WithToken2(Protocol[A_contra, B_contra, T_co]):
    """See `WithToken0`."""

    def __call__(self, a: A_contra, b: B_contra, /, *, token: str) -> T_co: ...


class WithToken3(Protocol[A_contra, B_contra, C_contra, T_co]):
    """See `WithToken0`."""

    def __call__(self, a: A_contra, b: B_contra, c: C_contra, /, *, token: str) -> T_co: ...


class WithToken4(Protocol[A_contra, B_contra, C_contra, D_contra, T_co]):
    """See `WithToken0`."""

    def __call__(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra, /, *, token: str) -> T_co: ...


class MissingOrWrongStepArgument:
    """The result type of a mistaken step. Its name appears in the checker's error."""


class _WithToken(Protocol):
    def __call__(self, *arguments: Any, token: str, **keywords: Any) -> object: ...


type _Function = Callable[..., object]


class StepMethod(Protocol):
    """Each form is declared for an ``async def`` first, and then for a plain function."""

    @overload
    def __call__(
        self, function: Callable[[], Awaitable[T]], /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken0[Awaitable[T]], /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[A], Awaitable[T]], a: A, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken1[A, Awaitable[T]], a: A, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[A, B], Awaitable[T]], a: A, b: B, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken2[A, B, Awaitable[T]], a: A, b: B, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[A, B, C], Awaitable[T]], a: A, b: B, c: C, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken3[A, B, C, Awaitable[T]], a: A, b: B, c: C, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[A, B, C, D], Awaitable[T]], a: A, b: B, c: C, d: D, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken4[A, B, C, D, Awaitable[T]], a: A, b: B, c: C, d: D, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[P, Awaitable[T]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[], T] | WithToken0[T], /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(self, function: Callable[[A], T], a: A, /, **options: Unpack[_Options]) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(self, function: WithToken1[A, T], a: A, /, **options: Unpack[_Options]) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[A, B], T], a: A, b: B, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken2[A, B, T], a: A, b: B, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[A, B, C], T], a: A, b: B, c: C, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken3[A, B, C, T], a: A, b: B, c: C, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[[A, B, C, D], T], a: A, b: B, c: C, d: D, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: WithToken4[A, B, C, D, T], a: A, b: B, c: C, d: D, /, **options: Unpack[_Options]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(self, function: Callable[..., Any], /, **options: Unpack[_Options]) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, ...], Any], a: A, /, **options: Unpack[_Options]
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[A, B, ...], Any], a: A, b: B, /, **options: Unpack[_Options]
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self,
        function: Callable[Concatenate[A, B, C, ...], Any],
        a: A,
        b: B,
        c: C,
        d: object = ...,
        /,
        **options: Unpack[_Options],
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self,
        function: Callable[..., Awaitable[T]],
        /,
        *,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[Concatenate[A, ...], Awaitable[T]],
        a: A,
        /,
        *,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[Concatenate[A, B, ...], Awaitable[T]],
        a: A,
        b: B,
        /,
        *,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[Concatenate[A, B, C, ...], Awaitable[T]],
        a: A,
        b: B,
        c: C,
        /,
        *more: Any,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[..., T],
        /,
        *,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[Concatenate[A, ...], T],
        a: A,
        /,
        *,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[Concatenate[A, B, ...], T],
        a: A,
        b: B,
        /,
        *,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(
        self,
        function: Callable[Concatenate[A, B, C, ...], T],
        a: A,
        b: B,
        c: C,
        /,
        *more: Any,
        retry: Retry | None = ...,
        diverged: OnDiverged = ...,
        **keywords: object,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__(self, function: _WithToken, /, *arguments: Any, **keywords: object) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: _Function, /, *arguments: Any, key: object, **keywords: object
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: _Function, /, *arguments: Any, resolve: object, **keywords: object
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: _Function, /, *arguments: Any, idempotent: object, **keywords: object
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: _Function, /, *arguments: Any, repeatable: object, **keywords: object
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: _Function, /, *arguments: Any, intent: object, **keywords: object
    ) -> MissingOrWrongStepArgument: ...
    @overload
    def __call__(
        self, function: _Function, /, *arguments: Any, timeout: object, **keywords: object
    ) -> MissingOrWrongStepArgument: ...


class AddedStepMethod(Protocol):
    """`Context.added_step`, in the fourth form."""

    @overload
    def __call__(self, name: str, function: Callable[..., object], /, **keywords: Any) -> Coroutine[Any, Any, None]: ...
    @overload
    def __call__(
        self, name: str, function: Callable[Concatenate[A, ...], object], a: A, /, **keywords: Any
    ) -> Coroutine[Any, Any, None]: ...
    @overload
    def __call__(
        self, name: str, function: Callable[Concatenate[A, B, ...], object], a: A, b: B, /, **keywords: Any
    ) -> Coroutine[Any, Any, None]: ...
    @overload
    def __call__(
        self,
        name: str,
        function: Callable[Concatenate[A, B, C, ...], object],
        a: A,
        b: B,
        c: C,
        /,
        *more: Any,
        **keywords: Any,
    ) -> Coroutine[Any, Any, None]: ...


def with_checked_added_arguments(step: Callable[..., Awaitable[None]]) -> AddedStepMethod:
    """As `with_checked_arguments`."""
    return cast("AddedStepMethod", step)


def with_checked_arguments(step: Callable[..., Awaitable[Any]]) -> StepMethod:
    """The method itself. Only type checkers see a difference."""
    return cast("StepMethod", step)
