"""The messages between workers and the leader that enforce limits, the cluster-wide quotas on steps.

A worker asks for one *permit* for each call of a limited step's function, and reports each change of its state. Permits
are in no log or snapshot. After a reconnect the worker reports all of them again, which is how a new leader learns
them.

A worker may start a granted permit only while its *lease* lasts: `PERMIT_LEASE_NS` from when it sent the last report
that the leader has answered. `coordinator.leader.limits.allocator` has the leader's side of these rules.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

import re
from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

import msgspec

LIMIT_NAME: Final = r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z"
LABEL_NAME: Final = r"\A[a-z0-9._-]{0,40}\Z"
CONCURRENCY_MAX: Final = 1_000_000
_RATE: Final = r"\A([1-9][0-9]{0,11})/([1-9][0-9]{0,3})?([smhd])\Z"
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}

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
    """Parse a rate such as ``600/m`` or ``100/10s``. Raises `ValueError`, which names the `setting`."""
    match = re.match(_RATE, text) if isinstance(text, str) else None
    if match is None:
        raise ValueError(
            f"{setting} must be a positive whole number per s, m, h or d, such as '600/m' or '100/10s'; "
            f"got {text!a:.60}"
        )
    return Rate(int(match[1]), int(match[2] or 1) * _SECONDS[match[3]] * 1_000_000_000)


class Quota(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The figures of a limit. None means that a figure is not set."""

    concurrency: Annotated[int, msgspec.Meta(ge=1, le=CONCURRENCY_MAX)] | None = None
    rate: _RateText | None = None
    tokens: _RateText | None = None

    def overridden_by(self, other: "Quota") -> "Quota":
        """Return these figures, replaced by those that `other` sets."""
        return Quota(
            concurrency=other.concurrency or self.concurrency,
            rate=other.rate or self.rate,
            tokens=other.tokens or self.tokens,
        )


def checked_quota(concurrency: int | None, rate: str | None, tokens: str | None) -> Quota:
    """Validate the figures that a user gave. Raises `ValueError`."""
    if concurrency is not None and (type(concurrency) is not int or not 1 <= concurrency <= CONCURRENCY_MAX):
        raise ValueError(f"concurrency must be a whole number from 1 to {CONCURRENCY_MAX}; got {concurrency!a:.60}")
    if rate is not None:
        parse_rate(rate)
    if tokens is not None:
        parse_rate(tokens, "tokens")
    return Quota(concurrency=concurrency, rate=rate, tokens=tokens)


class LimitDefinition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A limit as the application's code defines it."""

    name: LimitName
    quota: Quota
    per: _Label = ""
    """The label for each of whose values the quota applies separately."""
    fair_by: _Label = ""
    """The label between whose values the quota is shared evenly."""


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
    """The model tokens that it has used. None if it has failed without reporting any, so the reservation stands."""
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
    tenant: str
    turns: int
