"""The messages between workers and the leader that enforce limits, the cluster-wide quotas on steps.

A worker asks for one *permit* for each call of a limited step's function, and reports each change of its state. Permits
are in no log or snapshot. After a reconnect the worker reports all of them again, which is how a new leader learns
them.

A worker may start a granted permit only while its *lease* lasts: `PERMIT_LEASE_NS` from when it sent the last report
that the leader has answered. `coordinator.leader.limits.allocator` has the leader's side of these rules.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

import math
import re
from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

import msgspec

LIMIT_NAME: Final = r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z"
LABEL_NAME: Final = r"\A[a-z0-9._-]{0,40}\Z"
CONCURRENCY_MAX: Final = 1_000_000
_RATE: Final = r"\A([1-9][0-9]{0,11})/([1-9][0-9]{0,3})?([smhd])\Z"
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_TYPED_RATE: Final = (
    r"(?P<whole>[0-9]{1,12}|[0-9]{1,3}(?:[,_ ][0-9]{3}){1,3})"
    r"(?:\.(?P<fraction>[0-9]{1,6}))?(?: ?(?P<multiplier>k|m|b|thousand|million|billion))? ?"
    r"(?:[rtq]p(?P<initial>[smhd])|(?:(?:request|req|call|step|token)s?)?"
    r"(?: ?/ ?| (?:per|an?|every) )(?P<periods>[0-9]{1,4})? ?(?P<unit>[a-z]+))"
)
_MULTIPLIERS: Final = {
    None: 1,
    "k": 10**3,
    "thousand": 10**3,
    "m": 10**6,
    "million": 10**6,
    "b": 10**9,
    "billion": 10**9,
}
_UNITS: Final = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), (1, "s")),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), (1, "m")),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), (1, "h")),
    **dict.fromkeys(("d", "day", "days"), (1, "d")),
    **dict.fromkeys(("w", "wk", "week", "weeks"), (7, "d")),
    **dict.fromkeys(("mo", "month", "months"), (30, "d")),
    **dict.fromkeys(("y", "yr", "year", "years"), (365, "d")),
}
LONG_PERIOD_NS: Final = 3600 * 1_000_000_000
"""The usage of a rate with at least this period is stored in the ledger."""

LimitName: TypeAlias = Annotated[str, msgspec.Meta(pattern=LIMIT_NAME)]
_Label: TypeAlias = Annotated[str, msgspec.Meta(pattern=LABEL_NAME)]
_RateText: TypeAlias = Annotated[str, msgspec.Meta(pattern=_RATE)]
_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
Phase: TypeAlias = Literal["waiting", "granted", "running", "finished", "returned"]
"""A permit is ``returned`` if its function was never called."""


class Rate(NamedTuple):
    """At most `amount` in any interval of `period_ns`."""

    amount: int
    period_ns: int


def parse_rate(text: object, setting: str = "rate") -> Rate:
    """Parse a rate such as ``600/m`` or ``200k per minute``. Raises `ValueError`, which names the `setting`."""
    amount, _, period = _normalized_rate(text, setting).partition("/")
    return Rate(int(amount), int(period[:-1] or 1) * _SECONDS[period[-1]] * 1_000_000_000)


def _normalized_rate(text: object, setting: str) -> str:
    """Return a rate in the form in which it is stored and shown."""
    typed = " ".join(text.split()) if isinstance(text, str) else ""
    if re.match(_RATE, typed):
        return typed
    match = re.fullmatch(_TYPED_RATE, typed.lower())
    could_mean_month = re.search(r"[/ 0-9]M\Z", typed)
    could_mean_thousands = re.match(r"[1-9][0-9]{0,2}\.[0-9]{3}(?![0-9])", typed) and not (
        match and match["multiplier"]
    )
    if match and not could_mean_month and not could_mean_thousands and (match["initial"] or match["unit"]) in _UNITS:
        fraction = match["fraction"] or ""
        digits = int(re.sub("[,_ ]", "", match["whole"]) + fraction) * _MULTIPLIERS[match["multiplier"]]
        # A fraction lengthens the period: 0.5/s is 1/2s.
        divisor = math.gcd(digits, 10 ** len(fraction))
        amount = digits // divisor
        periods, unit = _UNITS[match["initial"] or match["unit"]]
        periods *= int(match["periods"] or 1) * 10 ** len(fraction) // divisor
        rate = f"{amount}/{unit}" if periods == 1 else f"{amount}/{periods}{unit}"
        if re.match(_RATE, rate):
            return rate
    raise ValueError(
        f"{setting} must be a positive number per second, minute, hour, day, week or month, such as '600/min', "
        f"'0.5/s', '100/10s' or '5M per month'; got {text!a:.60}"
    )


def _checked_burst(burst: object) -> float:
    fraction = burst
    if isinstance(burst, str) and (match := re.fullmatch(r"\s*([0-9]*\.?[0-9]+)\s*(%?)\s*", burst)):
        fraction = float(match[1]) / (100 if match[2] else 1)
    # The integer 1 is refused, since it could mean one request or the whole quota.
    if not isinstance(fraction, float) or not 0 < fraction <= 1 or burst == "1":
        raise ValueError(f"burst must be a share of the quota, such as '25%', '100%' or 0.25; got {burst!a:.60}")
    return fraction


class Quota(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The figures of a limit. None means that a figure is not set."""

    concurrency: Annotated[int, msgspec.Meta(ge=1, le=CONCURRENCY_MAX)] | None = None
    rate: _RateText | None = None
    tokens: _RateText | None = None
    burst: Annotated[float, msgspec.Meta(gt=0, le=1)] | None = None
    """The fraction of each rate that may be used at once."""

    def overridden_by(self, other: Quota) -> Quota:
        """Return these figures, replaced by those that `other` sets."""
        return Quota(
            concurrency=other.concurrency or self.concurrency,
            rate=other.rate or self.rate,
            tokens=other.tokens or self.tokens,
            burst=other.burst or self.burst,
        )


def checked_quota(
    concurrency: int | None = None, rate: str | None = None, tokens: str | None = None, burst: float | str | None = None
) -> Quota:
    """Validate the figures that a user gave. Raises `ValueError`."""
    if concurrency is not None and (type(concurrency) is not int or not 1 <= concurrency <= CONCURRENCY_MAX):
        raise ValueError(f"concurrency must be a whole number from 1 to {CONCURRENCY_MAX}; got {concurrency!a:.60}")
    if rate is not None:
        rate = _normalized_rate(rate, "rate")
    if tokens is not None:
        tokens = _normalized_rate(tokens, "tokens")
    if burst is not None:
        burst = _checked_burst(burst)
    return Quota(concurrency=concurrency, rate=rate, tokens=tokens, burst=burst)


class StoredUsage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one tenant has used of a limit's long periods, as (Unix time in seconds, amount), oldest first."""

    requests: tuple[tuple[int, int], ...] = ()
    tokens: tuple[tuple[int, int], ...] = ()


class LimitDefinition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A limit as the application's code defines it."""

    name: LimitName
    quota: Quota
    per: _Label = ""
    """The label for each of whose values the quota applies separately."""
    fair_by: _Label = ""
    """The label between whose values the quota is shared evenly."""
    overrides: dict[str, Quota] = {}
    """The figures that differ for some values of `per`."""
    count_cached: bool = True


class PermitState(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One permit, as its worker sees it."""

    id: int
    """Unique at its worker."""
    limit: str
    slot: int
    """Permits with the same slot count once towards concurrency. A nested step has the slot of its parent."""
    phase: Phase = "waiting"
    age_ns: _Count = 0
    """How long ago it was requested or, once it is running, how long ago it started."""
    key: str = ""
    """The value of the limit's ``per`` label."""
    tenant: str = ""
    """The value of the limit's ``fair_by`` label."""
    priority: int = 0
    tokens: _Count = 0
    """The estimate of its model tokens."""
    used: _Count | None = None
    """The model tokens that it has used. None if it was interrupted, so the reservation stands."""
    cached: _Count = 0
    """How many of those the provider has read from its cache."""
    failed: bool = False
    also: tuple[tuple[str, str, str], ...] = ()
    """The `limit`, `key` and `tenant` for each further limit of the step. All are granted together."""
    retry_after_ns: _Count = 0
    """The service has asked for no further request until this long after the start."""
    spare: bool = False
    """It is for a step that may come soon, and is wanted only if no step is waiting anywhere."""
    prepaid: bool = False
    """It is the first step nested in another of the same limit, and takes over that one's request."""
    holding: tuple[str, ...] = ()
    """The limits whose permits the enclosing steps hold meanwhile."""
    task: str = ""
    """For display."""


def tenant_of(state: PermitState) -> str:
    """Return a permit's label values for display."""
    return "/".join(filter(None, (state.key, state.tenant)))


class LimitBacklog(NamedTuple):
    """Turns of one tenant that a worker has not started, because enough like them already wait for a limit."""

    limit: str
    """Several names are joined by ``+``."""
    tenant: str
    turns: int
