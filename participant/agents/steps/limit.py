"""`Limit` and `limited`: how an application declares a cluster-wide quota, and which steps it applies to. No I/O."""

from __future__ import annotations

import functools
import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final, TypeVar, cast

import msgspec

from participant.agents.context import Context
from participant.agents.steps.demand import Limited, checked_tokens, limit_of
from participant.agents.steps.rules import IN_RESOLVER, IN_STEP
from participant.effects.entries import plain_name
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.control.permits import (
    LABEL_NAME,
    LIMIT_NAME,
    LONG_PERIOD_NS,
    LimitDefinition,
    Quota,
    checked_quota,
    parse_rate,
)
from protocol.limits import COMMAND_BYTES_MAX

F = TypeVar("F", bound=Callable[..., Any])

HELD_LIMITS: Final[ContextVar[tuple[str, ...]]] = ContextVar("cleancut limits of a step", default=())
"""The names of the limits of the running step, and of the steps around it."""


class Limit:
    """A quota that the steps of all workers share. Apply it with `limited`, ``limit=`` or an adapter's ``limits=``.

    A step waits for its permit before it is claimed, so the wait uses neither its timeout nor a retry attempt.

    Args:
        name: Identifies the limit in the cluster, and in ``cleancut limits``.
        concurrency: Maximum number of concurrent steps.
        rate: The most steps that start in any one period, such as ``"600/min"`` or ``"100/10s"``.
        tokens: The most model tokens, input and output together, in any one period, such as ``"200k/min"`` or
            ``"5M per month"``. A month is 30 days. Usage over an hour or more survives restarts.
        burst: The share of `rate` and `tokens` that may be used at once, such as ``"25%"`` or 0.25. With ``"100%"`` the
            limit is a budget. By default, starts are spread evenly over the period.
        count_cached: Whether input tokens that the provider has read from its cache count towards `tokens`.
        per: A label. Each of its values gets the whole quota to itself.
        overrides: Other figures for some values of `per`, such as ``{"acme": {"tokens": "50M/month"}}``.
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
        burst: float | str | None = None,
        count_cached: bool = True,
        per: str | None = None,
        overrides: Mapping[str, Mapping[str, Any]] | None = None,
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
                quota=checked_quota(concurrency, rate, tokens, burst),
                count_cached=bool(count_cached),
                overrides=_checked_overrides(overrides or {}),
                per=_label("per", per),
                fair_by=_label("fair_by", fair_by),
            )
        except ValueError as error:
            raise ValueError(f"limit {name}: {error}") from None
        if per is not None and self._definition.per == self._definition.fair_by:
            raise ValueError(f"limit {name}: with per={per!r} each {per} has a quota of its own; remove fair_by=")
        if overrides and per is None:
            raise ValueError(f"limit {name}: overrides= needs per=, the label whose values it names")
        if burst is not None and rate is None and tokens is None:
            raise ValueError(f"limit {name}: burst= is a share of rate= or tokens=; set one of them")
        if mistake := _unclear_pace(self._definition):
            warn_once(mistake)

    @property
    def name(self) -> str:
        """The limit's name."""
        return self._definition.name

    def __repr__(self) -> str:
        return describe_limit(self._definition)


def describe_limit(definition: LimitDefinition) -> str:
    """Format a definition as the code that creates it."""
    quota = definition.quota
    settings: dict[str, object] = {"concurrency": quota.concurrency, "rate": quota.rate, "tokens": quota.tokens}
    settings |= {"burst": quota.burst, "per": definition.per, "fair_by": definition.fair_by}
    settings["overrides"] = msgspec.to_builtins(definition.overrides)
    given = ", ".join(f"{name}={value!r}" for name, value in settings.items() if value)
    if not definition.count_cached:
        given += ", count_cached=False"
    return f"Limit({definition.name!r}, {given})"


def _checked_overrides(overrides: object) -> dict[str, Quota]:
    expected = "overrides must map label values to concurrency, rate, tokens or burst, as in {'acme': {'rate': '9/s'}}"
    if not isinstance(overrides, Mapping):
        raise ValueError(f"{expected}; got {overrides!a:.60}")  # noqa: TRY004 - as for all arguments of `Limit`
    quotas = {}
    for tenant, figures in overrides.items():
        if not isinstance(tenant, str) or not isinstance(figures, Mapping) or figures.keys() - Quota.__struct_fields__:
            raise ValueError(f"{expected}; got {tenant!a:.60}: {figures!a:.60}")
        try:
            quotas[tenant] = checked_quota(**figures)
        except ValueError as error:
            raise ValueError(f"for {tenant!a:.60}, {error}") from None
    # The whole definition travels in one ledger command.
    if len(json.dumps(msgspec.to_builtins(quotas))) > COMMAND_BYTES_MAX * 3 // 4:
        raise ValueError(f"{len(quotas)} overrides are too many for the code; use `cleancut limits set --tenant`")
    return quotas


def _unclear_pace(definition: LimitDefinition) -> str:
    """Explain why a limit needs ``burst=``, or return "". A long period may mean a pace or a budget."""
    for override in (Quota(), *definition.overrides.values()):
        quota = definition.quota.overridden_by(override)
        for rate in filter(None, (quota.rate, quota.tokens)):
            if quota.burst is None and parse_rate(rate).period_ns >= LONG_PERIOD_NS:
                return checks.UNCLEAR_PACE.describe(
                    f"limit {definition.name} spreads {rate} evenly over its period, so steps wait although quota is "
                    "left. Set burst='100%' to allow all of it at once, or burst='2%' to keep an even pace"
                )
    return ""


def _label(setting: str, label: object) -> str:
    if label is None:
        return ""
    if not isinstance(label, str) or not label or not re.match(LABEL_NAME, label.lower()):
        raise ValueError(f"{setting} must be the name of a label, such as 'tenant'; got {label!a:.60}")
    return label.lower()


def limited_by(limit: Limit | Sequence[Limit], tokens: float | Callable[..., float] = 0) -> Limited:
    """Validate the limits and the estimate that a user gave."""
    limits: Sequence[Any] = limit if isinstance(limit, list | tuple) else [limit]
    if not limits or not all(isinstance(member, Limit) for member in limits):
        raise TypeError(f"expected a Limit, such as Limit('model', concurrency=20), or a list; got {limit!a:.80}")
    if not callable(tokens):
        checked_tokens(limits[0].name, tokens)
    return _combined([member._definition for member in limits], tokens)  # noqa: SLF001 - of this module


def _combined(definitions: Sequence[LimitDefinition], tokens: float | Callable[..., float]) -> Limited:
    by_name: dict[str, LimitDefinition] = {}
    for definition in definitions:
        if definition.name in by_name:
            raise TypeError(f"the step already has a limit named {definition.name}; apply it once, or rename one")
        by_name[definition.name] = definition
    return Limited(tuple(by_name[name] for name in sorted(by_name)), tokens)


def limited(limit: Limit | Sequence[Limit], *more: Limit, tokens: float | Callable[..., float] = 0) -> Callable[[F], F]:
    """Decorate a function so that it needs a permit of `limit` whenever it runs as a step.

    Args:
        limit: The limit, or a list of limits.
        *more: Further limits. The step starts when all allow it, and holds none of them while it waits.
        tokens: An estimate of the model tokens that a call uses, or a function that computes one from the call's
            arguments. It is reserved, and then replaced with what the step gives to `report_usage`. Without an
            estimate, the largest recent usage is reserved.

    Raises:
        TypeError: `limit` is not a `Limit`, or the function already has it or another estimate.
        ValueError: The estimate is not a number of 0 or more.
    """
    given = _combined([found for member in (limit, *more) for found in limited_by(member, tokens).limits], tokens)

    def decorate(function: F) -> F:
        if not inspect.isroutine(function) or isinstance(function, staticmethod | classmethod):
            raise TypeError(f"@limited needs a function or method, got {function!a:.80}; put it directly above the def")
        mark = given
        if (earlier := limit_of(function)) is not None:
            if tokens and earlier.tokens and tokens != earlier.tokens:
                raise TypeError(f"{function.__name__} has two estimates; give tokens= once, for all of its limits")
            mark = _combined(earlier.limits + given.limits, tokens or earlier.tokens)

        # The mark goes on a wrapper, since the function may be a library's, or be used under another limit elsewhere.
        def plain(*arguments: object, **keywords: object) -> object:
            _check_permit(function, mark)
            return function(*arguments, **keywords)

        async def awaiting(*arguments: object, **keywords: object) -> object:
            _check_permit(function, mark)
            return await function(*arguments, **keywords)

        wrapper = functools.wraps(function)(awaiting if inspect.iscoroutinefunction(function) else plain)
        vars(wrapper)["__cleancut_limit__"] = mark
        return cast("F", wrapper)

    return decorate


def _check_permit(function: Callable[..., Any], needed: Limited) -> None:
    context = TURN_CONTEXT.get()
    held = HELD_LIMITS.get()
    if not isinstance(context, Context) or all(limit.name in held for limit in needed.limits):
        return
    if held and plain_name(IN_STEP.get()).removeprefix("tool ") in context.host.agent.__cleancut_adapter__.limits:
        return  # the kind's `limits=` replaces the function's own
    name = function.__name__
    mistake = (
        f"{name} was called directly, so its limit does not apply. Run it with ctx.step({name}, ...), "
        "or give the same limit to the step or tool that calls it"
    )
    if IN_RESOLVER.get():
        warn_once(mistake)  # a resolver cannot get a permit
    else:
        context.report_mistake(checks.BYPASSED_LIMIT, mistake)
