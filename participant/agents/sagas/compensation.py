"""Turns the ``compensate=`` function of a saga's step into a step of its own. No I/O.

Rules:
    * It gets the arguments of its action, and a ``token`` of its own. Parameters named ``action_token`` and
      ``action_result`` get those of the action.
    * It is retried for ever if it has certainly done nothing, or if it is idempotent. Any other error leaves it in
      doubt, as it would any step.
    * Its result is not recorded, so it may return anything.
"""

from __future__ import annotations

import inspect
from contextlib import suppress
from functools import partial
from types import CellType, CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final, cast

from participant.agents.failures.policies import ENDLESS
from participant.agents.sagas.arguments import Arguments, CannotCompensate
from participant.agents.steps.binding import binding_error
from participant.agents.steps.codec import Codec
from participant.agents.steps.options import OPTION_NAMES, StepOptions, describe_function
from participant.agents.steps.rules import EVERYTHING, REFUSE, InDoubt, StepCall, WithSteps
from participant.effects.entries import shown_arguments
from protocol.errors import misuse

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from participant.agents.context import Context

_ACTION_TOKEN: Final = "action_token"  # noqa: S105 - the name of a parameter
_ACTION_RESULT: Final = "action_result"
_UNBOUND: Final = object()


def _discard(_result: object) -> Any:  # noqa: ANN401 - release 0.8.0 has recorded any result
    return None


def _in_doubt(_step: object) -> InDoubt:
    return InDoubt("it is a compensation. If it is safe to repeat, pass idempotent_compensation=True to saga.step")


class StepCompensation:
    """The compensation of the step `action`, which has these `options`."""

    def __init__(
        self, action: str, function: Callable[..., Any], options: StepOptions, *, is_declared_safe: bool
    ) -> None:
        self.function = function
        self._action = action
        self._options = options
        self._is_declared_safe = is_declared_safe
        self._signature = describe_function(function)
        self._asks_for: list[str] = []
        with suppress(TypeError, ValueError):  # a built-in function may have no signature
            parameters = inspect.signature(function).parameters
            self._asks_for = [name for name in (_ACTION_TOKEN, _ACTION_RESULT) if name in parameters]

    def check(self, positional: int, keywords: dict[str, Any]) -> None:
        """Raise `TypeError` if the function cannot take the arguments of its action."""
        if mismatch := self._mismatch(positional, keywords):
            name = self._signature.name
            raise misuse(
                TypeError(f"compensate={name} must take the same arguments as step {self._action}: {mismatch}")
            )

    def _mismatch(self, positional: int, keywords: dict[str, Any]) -> str:
        own = ["token"] if self._signature.wants_token else []
        return binding_error(self.function, positional, {*keywords, *own, *self._asks_for})

    def start(
        self, context: Context, stored: Arguments, *, token: str, result: Callable[[], object], is_idempotent: bool
    ) -> Awaitable[Any]:
        """Take the step. `token` and `result` are those of the action.

        Raises:
            CannotCompensate: An edit has changed the function's parameters since the action started.
        """
        arguments, keywords = stored
        if mismatch := self._mismatch(len(arguments), keywords):
            raise CannotCompensate(f"{self._signature.name} does not take its stored arguments: {mismatch}")
        function = self.function
        # `Context.step` could take these for its own options.
        if ambiguous := {name: keywords[name] for name in OPTION_NAMES if name in keywords}:
            function = partial(function, **ambiguous)
        keywords = {name: value for name, value in keywords.items() if name not in ambiguous}

        intent = self._options.intent
        if asked := [name for name in self._asks_for if name not in keywords]:
            # These do not identify the step: an operator may supply the result between two runs.
            intent = (arguments, keywords) if intent is EVERYTHING else intent
            keywords = keywords | {name: token if name == _ACTION_TOKEN else result() for name in asked}

        is_transaction = self._signature.look_up is not None  # it is resolved instead
        is_repeated = (is_idempotent or self._is_declared_safe) and not is_transaction
        return cast("Callable[..., Awaitable[Any]]", context.step)(
            function,
            *arguments,
            idempotent=is_repeated,
            resolve=None if is_repeated or is_transaction else WithSteps(_in_doubt, resolve=_in_doubt),
            retry=ENDLESS,
            codec=Codec(_discard, _discard),
            intent=intent,
            diverged="replay" if self._options.diverged == "replay" else REFUSE,
            **keywords,
        )

    def show_arguments(self, call: StepCall, stored: Arguments) -> None:
        """Show the step like its action, and not by the ``intent=`` that `start` has made up for it."""
        if self._asks_for and self._options.intent is EVERYTHING:
            arguments, keywords = stored
            call.shown = shown_arguments((*arguments, *keywords.values()))


class SharedVariables:
    """Finds a loop variable in a compensation, as in ``lambda: release(night)``. Each would see its last value."""

    def __init__(self) -> None:
        self._first: dict[tuple[CodeType, int], tuple[CellType, object]] = {}
        """What each variable was when the first action with that compensation started."""
        self._rebound: set[tuple[CodeType, int]] = set()

    def note(self, compensation: Callable[..., Any]) -> None:
        """An action with this compensation starts."""
        for _, key, cell in _variables(compensation):
            value = _value_of(cell)
            _, first = self._first.setdefault(key, (cell, value))
            is_same = value is first or (type(value) in {int, float, str, bytes} and value == first)
            if not is_same:
                self._rebound.add(key)

    def check(self, compensation: Callable[..., Any]) -> None:
        """Raise `CannotCompensate` if several actions share a variable that has changed between them."""
        for name, key, _ in _variables(compensation):
            if key in self._rebound:
                raise CannotCompensate(
                    f"its compensation reads the variable {name}, which has changed from one step to the next. "
                    "Bind it with functools.partial, or take the parameter action_result"
                )


def _variables(function: Callable[..., Any]) -> Iterator[tuple[str, tuple[CodeType, int], CellType]]:
    if isinstance(function, FunctionType):
        code = function.__code__
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            yield name, (code, id(cell)), cell


def _value_of(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return _UNBOUND
