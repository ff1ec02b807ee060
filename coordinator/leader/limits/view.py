"""Describes the limits for operators: their settings from the ledger, and their use from the allocator. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.leader.limits.allocator import Allocator
    from coordinator.leader.limits.pool import Pool
    from coordinator.leader.limits.queue import Ticket
    from coordinator.ledger.records import LimitRecord
    from protocol.control.permits import Quota

_TENANTS_MAX: Final = 100
_MS: Final = 1_000_000


class LimitFigures(msgspec.Struct):
    """The figures of a limit. Null: that one is not limited."""

    concurrency: int | None
    """The most steps that run at once."""
    rate: str | None
    """The most steps that start in a period, such as ``600/m``."""
    tokens: str | None
    """The most model tokens in a period."""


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


class LimitUse(msgspec.Struct):
    """The current use of a limit. With ``per``, it is the sum over all tenants."""

    running: int = 0
    """Steps that have a permit. Nested steps that share one count once."""
    waiting: int = 0
    """Steps that wait for one. A backlog whose turns have not started is not included."""
    oldest_wait_ms: int = 0
    """How long the oldest of these has waited."""
    blocked_by: str = ""
    """Why: ``concurrency``, ``rate``, ``tokens``, ``retry-after``, ``paused``, ``worker`` or ``recovery``."""
    requests: int = 0
    """Permits in the current period of ``rate``."""
    tokens: int = 0
    """Tokens used or reserved in the current period of ``tokens``."""
    tenants: list[TenantUse] = []
    """Up to 100, longest wait first."""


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
    paused: bool
    """Whether an operator has paused it."""
    use: LimitUse | None
    """Null if no leader has answered."""


def limit_statuses(
    records: Mapping[str, LimitRecord], allocator: Allocator | None, now: int, task: str = ""
) -> list[LimitStatus]:
    """Describe all limits or, with `task`, only that task's steps and the limits for which they wait."""
    pools: dict[str, list[Pool]] = {}
    for (name, _), pool in allocator.pools.items() if allocator else ():
        pools.setdefault(name, []).append(pool)
    statuses = []
    for name, record in sorted(records.items()):
        use = None
        if allocator is not None:
            use = _use(pools.get(name, []), now, task)
            if use.waiting and (record.paused or allocator.recovering):
                use.blocked_by = "paused" if record.paused else "recovery"
        if task and not (use and use.waiting):
            continue
        status = LimitStatus(
            limit=name,
            quota=_figures(record.quota),
            in_code=_figures(record.definition.quota),
            per=record.definition.per,
            fair_by=record.definition.fair_by,
            paused=record.paused,
            use=use,
        )
        statuses.append(status)
    return statuses


def _figures(quota: Quota) -> LimitFigures:
    return LimitFigures(quota.concurrency, quota.rate, quota.tokens)


def _use(pools: list[Pool], now: int, task: str) -> LimitUse:
    use = LimitUse()
    tenants: dict[str, TenantUse] = {}

    def counts(ticket: Ticket) -> bool:
        return not ticket.state.spare and task in {"", ticket.state.task}

    def tenant_of(ticket: Ticket) -> TenantUse:
        name = "/".join(filter(None, (ticket.state.key, ticket.state.tenant)))
        return tenants.setdefault(name, TenantUse(name))

    for pool in pools:
        use.requests += pool.requests.used(now) if pool.quota.rate else 0
        use.tokens += pool.tokens.used(now) if pool.quota.tokens else 0
        for ticket in {ticket.slot: ticket for ticket in pool.held if counts(ticket)}.values():
            use.running += 1
            tenant_of(ticket).running += 1
        for ticket in filter(counts, pool.queue):
            waited_ms = (now - ticket.since) // _MS
            if waited_ms >= use.oldest_wait_ms:
                use.blocked_by = pool.blocked_by
            for total in (use, tenant_of(ticket)):
                total.waiting += 1
                total.oldest_wait_ms = max(total.oldest_wait_ms, waited_ms)
    use.tenants = sorted(tenants.values(), key=lambda row: (-row.oldest_wait_ms, row.tenant))[:_TENANTS_MAX]
    return use
