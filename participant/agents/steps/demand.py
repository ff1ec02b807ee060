"""Computes how much of a limit (a cluster-wide quota) a step needs, from its function's `limited` settings. No I/O."""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from protocol.control.permits import LimitDefinition

_TOKENS_MAX: Final = 1 << 53


class Demand(NamedTuple):
    """What one step needs of its limits."""

    limits: tuple[LimitDefinition, ...]
    tokens: int


class Limited(NamedTuple):
    """The ``__cleancut_limit__`` attribute of a step's function, or a `StepSpec.limit`."""

    limits: tuple[LimitDefinition, ...]
    tokens: float | Callable[..., float]

    def demand(self, function: Callable[..., Any], arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Demand:
        """Estimate a call's tokens. The estimator gets the arguments that the decorated function will get."""
        tokens = self.tokens
        if callable(tokens):
            while isinstance(function, functools.partial):
                arguments = (*function.args, *arguments)
                keywords = {**function.keywords, **keywords}
                function = function.func
            if inspect.ismethod(function):
                arguments = (function.__self__, *arguments)
            elif limit_of(function) is None:
                arguments = (function, *arguments)  # its ``__call__`` is decorated
            tokens = tokens(*arguments, **keywords)
        return Demand(self.limits, checked_tokens(self.limits[0].name, tokens))


def limit_of(function: object) -> Limited | None:
    """Return what `limited` has declared for a function."""
    return getattr(function, "__cleancut_limit__", None)


def checked_tokens(limit: str, tokens: object) -> int:
    """Validate an estimate, and round it up. Raises `ValueError`."""
    if not isinstance(tokens, int | float) or not 0 <= tokens < _TOKENS_MAX:
        raise ValueError(f"limit {limit}: the estimate of tokens must be a number, 0 or more; got {tokens!a:.60}")
    return math.ceil(tokens)
