"""`Limit` and `limited`: how an application declares a cluster-wide quota, and which steps it applies to. No I/O."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, TypeVar, cast

from participant.agents.steps.demand import Limited, checked_tokens
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol.control.permits import LABEL_NAME, LIMIT_NAME, LimitDefinition, checked_quota

F = TypeVar("F", bound=Callable[..., Any])

HAS_PERMIT: Final = ContextVar("cleancut step has a permit", default=False)


class Limit:
    """A quota that the steps of all workers share. Apply it with `limited`, ``limit=`` or an adapter's ``limits=``.

    A step waits for its permit before it is claimed, so the wait uses neither its timeout nor a retry attempt.

    Args:
        name: Identifies the limit in the cluster, and in ``cleancut limits``.
        concurrency: Maximum number of concurrent steps.
        rate: The most steps that start in any one period, such as ``"600/m"`` or ``"100/10s"``. The units are s, m, h
            and d. Starts are spread evenly over the period.
        tokens: The most model tokens, input and output together, in any one period, such as ``"200000/m"``.
        per: A label. Each of its values gets the whole quota to itself.
        fair_by: A label. Its values get equal shares of the quota while they compete for it.

    Raises:
        ValueError: An argument is invalid, or none of `concurrency`, `rate` and `tokens` is given.
    """

    __slots__ = ("_definition",)

    def __init__(
        self,
        name: str,
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        tokens: str | None = None,
        per: str | None = None,
        fair_by: str | None = None,
    ) -> None:
        if not isinstance(cast("object", name), str) or not re.match(LIMIT_NAME, name):
            raise ValueError(
                "the name of a limit must be 1 to 63 letters, digits, '.', '_' and '-', and start with a letter or "
                f"digit; got {name!a:.80}"
            )
        if concurrency is None and rate is None and tokens is None:
            raise ValueError(f"limit {name} limits nothing; set concurrency=, rate= or tokens=")
        try:
            self._definition = LimitDefinition(
                name=name,
                quota=checked_quota(concurrency, rate, tokens),
                per=_label("per", per),
                fair_by=_label("fair_by", fair_by),
            )
        except ValueError as error:
            raise ValueError(f"limit {name}: {error}") from None
        if per is not None and self._definition.per == self._definition.fair_by:
            raise ValueError(f"limit {name}: with per={per!r} each {per} has a quota of its own; remove fair_by=")

    @property
    def name(self) -> str:
        """The limit's name."""
        return self._definition.name

    def __repr__(self) -> str:
        return describe_limit(self._definition)


def describe_limit(definition: LimitDefinition) -> str:
    """Format a definition as the code that creates it."""
    quota = definition.quota
    settings = {"concurrency": quota.concurrency, "rate": quota.rate, "tokens": quota.tokens}
    settings |= {"per": definition.per, "fair_by": definition.fair_by}
    given = ", ".join(f"{name}={value!r}" for name, value in settings.items() if value)
    return f"Limit({definition.name!r}, {given})"


def _label(setting: str, label: object) -> str:
    if label is None:
        return ""
    if not isinstance(label, str) or not label or not re.match(LABEL_NAME, label.lower()):
        raise ValueError(f"{setting} must be the name of a label, such as 'tenant'; got {label!a:.60}")
    return label.lower()


def limited_by(limit: Limit, tokens: float | Callable[..., float] = 0) -> Limited:
    """Validate a limit and an estimate that a user gave."""
    if not isinstance(limit, Limit):
        raise TypeError(f"expected a Limit, such as Limit('model', concurrency=20); got {limit!a:.80}")
    if not callable(tokens):
        checked_tokens(limit.name, tokens)
    return Limited(limit._definition, tokens)  # noqa: SLF001 - of this module


def limited(limit: Limit, *, tokens: float | Callable[..., float] = 0) -> Callable[[F], F]:
    """Decorate a function so that it needs a permit of `limit` whenever it runs as a step. A direct call needs none.

    Args:
        limit: The limit.
        tokens: An estimate of the model tokens that a call uses, or a function that computes one from the call's
            arguments. It is reserved, and then replaced with what the step gives to `report_usage`. Without an
            estimate, the largest recent usage is reserved.

    Raises:
        TypeError: `limit` is not a `Limit`, or the function already has one.
        ValueError: The estimate is not a number of 0 or more.
    """
    mark = limited_by(limit, tokens)

    def decorate(function: F) -> F:
        if not inspect.isroutine(function) or isinstance(function, staticmethod | classmethod):
            raise TypeError(f"@limited needs a function or method, got {function!a:.80}; put it directly above the def")
        if hasattr(function, "__cleancut_limit__"):
            raise TypeError(f"{function.__name__} already has a limit; to apply two, nest one step inside another")

        # The mark goes on a wrapper, since the function may be a library's, or be used under another limit elsewhere.
        def plain(*arguments: object, **keywords: object) -> object:
            _warn_if_bypassed(function)
            return function(*arguments, **keywords)

        async def awaiting(*arguments: object, **keywords: object) -> object:
            _warn_if_bypassed(function)
            return await function(*arguments, **keywords)

        wrapper = functools.wraps(function)(awaiting if inspect.iscoroutinefunction(function) else plain)
        vars(wrapper)["__cleancut_limit__"] = mark
        return cast("F", wrapper)

    return decorate


def _warn_if_bypassed(function: Callable[..., Any]) -> None:
    if not HAS_PERMIT.get() and TURN_CONTEXT.get() is not None:
        name = function.__name__
        warn_once(f"{name} was called directly, so its limit does not apply. Run it with ctx.step({name}, ...)")
