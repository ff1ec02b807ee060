"""Describes the limits for operators: their settings from the ledger, and their use from the allocator. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.control.permits import LimitBacklog, Quota, tenant_of
from protocol.control.tasks import LimitWait

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from coordinator.leader.limits.allocator import Allocator
    from coordinator.leader.limits.pool import Pool
    from coordinator.ledger.records import LimitRecord

_TENANTS_MAX: Final = 100
_MS: Final = 1_000_000


class LimitFigures(msgspec.Struct, omit_defaults=True):
    """The figures of a limit. Null: that one is not limited."""

    concurrency: int | None
    """Maximum number of concurrent steps."""
    rate: str | None
    """Maximum steps started per period, such as ``600/m``."""
    tokens: str | None
    """Maximum model tokens per period."""
    burst: str | None = None
    """The share of a rate that may be used at once, such as ``25%``. Absent if it is not set."""


class TenantUse(msgspec.Struct):
    """The steps of one tenant under a limit."""

    tenant: str
    """The values of the limit's ``per`` and ``fair_by`` labels, joined by a slash. Empty if there are none."""
    running: int = 0
    """Steps that have a permit."""
    waiting: int = 0
    """Steps that wait for one."""
    oldest_wait_ms: int = 0
    """How long the oldest of these has waited."""
    backlog: int = 0
    """Agents whose turns have not started, because enough like them are waiting already."""
    requests: int = 0
    """With ``per``, its permits in the current period of ``rate``."""
    tokens: int = 0
    """With ``per``, its tokens in the current period of ``tokens``."""


class LimitUse(msgspec.Struct):
    """The current use of a limit. With ``per``, it is the sum over all tenants."""

    running: int = 0
    """Steps that have a permit. Nested steps that share one count once."""
    waiting: int = 0
    """Steps that wait for one."""
    oldest_wait_ms: int = 0
    """How long the oldest of these has waited."""
    backlog: int = 0
    """Agents whose turns have not started, because enough like them are waiting already."""
    blocked_by: str = ""
    """Why: ``concurrency``, ``rate``, ``tokens``, ``retry-after``, ``paused``, ``worker`` or ``recovery``."""
    requests: int = 0
    """Permits in the current period of ``rate``."""
    tokens: int = 0
    """Tokens used or reserved in the current period of ``tokens``."""
    tenants: list[TenantUse] = []
    """Up to 100, by longest wait and then by highest use."""


class LimitStatus(msgspec.Struct, kw_only=True):
    """A limit and its use."""

    limit: str
    """Its name."""
    quota: LimitFigures
    """The figures in force."""
    in_code: LimitFigures
    """The figures of the application's code."""
    per: str
    """The label whose values each have the whole quota, or empty."""
    fair_by: str
    """The label whose values share the quota evenly, or empty."""
    overrides: dict[str, LimitFigures] = {}
    """The figures in force for the values of ``per`` that have their own."""
    paused: bool
    """Whether an operator has paused it."""
    use: LimitUse | None
    """Null if no leader has answered."""


def limit_statuses(records: Mapping[str, LimitRecord], allocator: Allocator | None, now: int) -> list[LimitStatus]:
    """Describe all limits."""
    pools: dict[str, dict[str, Pool]] = {}
    if allocator:
        for (name, key), pool in allocator.pools.items():
            pools.setdefault(name, {})[key] = pool
    statuses = []
    for name, record in sorted(records.items()):
        use = None
        if allocator is not None:
            backlogs = [backlog for backlog in allocator.backlogs() if name in backlog.limit.split("+")]
            use = _use(pools.get(name, {}), backlogs, now)
            if use.waiting:
                use.blocked_by = allocator.closed_by(name) or use.blocked_by
        status = LimitStatus(
            limit=name,
            quota=_figures(record.quota),
            in_code=_figures(record.definition.quota),
            per=record.definition.per,
            fair_by=record.definition.fair_by,
            overrides={
                tenant: _figures(record.quota_of(tenant))
                for tenant in sorted(record.definition.overrides | record.tenant_overrides)
            },
            paused=record.paused,
            use=use,
        )
        statuses.append(status)
    return statuses


def waits_of_task(allocator: Allocator, now: int, task: str, behind: Iterable[str] = ()) -> list[LimitWait]:
    """Return the limits for which a task's steps wait, and those `behind` whose queues its turns have not started."""
    waits = {name: LimitWait(limit=name) for names in behind for name in names.split("+")}
    for (name, _), pool in allocator.pools.items():
        ages_ms = [(now - ticket.since) // _MS for ticket in pool.queue if ticket.state.task == task]
        if ages_ms or (pool.queue and name in waits and not waits[name].steps):
            wait = waits.setdefault(name, LimitWait(limit=name))
            wait.steps += len(ages_ms)
            wait.oldest_wait_ms = max([wait.oldest_wait_ms, *ages_ms])
            wait.blocked_by = allocator.closed_by(name) or pool.blocked_by
    return [waits[name] for name in sorted(waits)]


def _figures(quota: Quota) -> LimitFigures:
    burst = None if quota.burst is None else f"{quota.burst * 100:g}%"
    return LimitFigures(quota.concurrency, quota.rate, quota.tokens, burst)


def _use(pools: dict[str, Pool], backlogs: list[LimitBacklog], now: int) -> LimitUse:
    use = LimitUse()
    tenants: dict[str, TenantUse] = {}

    def row_of(name: str) -> TenantUse:
        return tenants.setdefault(name, TenantUse(name))

    for key, pool in pools.items():
        requests = pool.requests.used(now) if pool.quota.rate else 0
        tokens = pool.tokens.used(now) if pool.quota.tokens else 0
        use.requests += requests
        use.tokens += tokens
        if key and (requests or tokens):
            row_of(key).requests = requests
            row_of(key).tokens = tokens
        for ticket in {ticket.slot: ticket for ticket in pool.held if not ticket.state.spare}.values():
            use.running += 1
            row_of(tenant_of(ticket.state)).running += 1
        for ticket in pool.queue:
            waited_ms = (now - ticket.since) // _MS
            if waited_ms >= use.oldest_wait_ms:
                use.blocked_by = pool.blocked_by
            for total in (use, row_of(tenant_of(ticket.state))):
                total.waiting += 1
                total.oldest_wait_ms = max(total.oldest_wait_ms, waited_ms)
    for backlog in backlogs:
        use.backlog += backlog.turns
        row_of(backlog.tenant).backlog += backlog.turns
    use.tenants = sorted(
        tenants.values(), key=lambda row: (-row.oldest_wait_ms, -row.tokens, -row.requests, row.tenant)
    )[:_TENANTS_MAX]
    return use
