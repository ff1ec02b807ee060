"""Stores the definitions of limits, operators' changes, and the usage of long periods. Permits are never stored."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.ledger.records import LedgerState, LimitRecord
from coordinator.ledger.results import Result, no, yes
from protocol.control.permits import Quota
from protocol.limits import LIMITS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import ChangeLimitCommand, DefineLimitCommand, RecordUsageCommand


def define_limit(state: LedgerState, command: DefineLimitCommand) -> Result:
    """Record a definition from the application's code. An operator's changes stay in force."""
    name = command.definition.name
    record = state.limits.get(name)
    if record is None:
        _make_room(state)
        record = LimitRecord(definition=command.definition)
    state.limits[name] = replace(record, definition=command.definition, session=state.session)
    return yes(limit=name)


def _make_room(state: LedgerState) -> None:
    """Drop the oldest definition that no operator has changed. If it is still in use, the leader records it again."""
    unchanged = [
        (record.session, name)
        for name, record in state.limits.items()
        if not (record.paused or record.tenant_overrides or name in state.limit_usage) and record.override == Quota()
    ]
    if len(unchanged) >= 4 * LIMITS_MAX:
        del state.limits[min(unchanged)[1]]


def change_limit(state: LedgerState, command: ChangeLimitCommand) -> Result:
    """Override a limit's figures, or pause or resume it."""
    record = state.limits.get(command.limit)
    if record is None:
        return no("no-limit", f"no step has used a limit named {command.limit}; see `cleancut limits list`")
    if command.tenant:
        return _change_tenant(state, record, command)
    if command.paused is False:
        record = replace(record, resumes=record.resumes + 1)
    override = Quota() if command.reset else record.override
    paused = record.paused if command.paused is None else command.paused
    state.limits[command.limit] = replace(record, override=override.overridden_by(command.override), paused=paused)
    return yes(limit=command.limit)


def _change_tenant(state: LedgerState, record: LimitRecord, command: ChangeLimitCommand) -> Result:
    if not record.definition.per and command.override != Quota():
        return no("no-limit", f"limit {command.limit} has no quota for each tenant; give it per= in the code")
    overrides = dict(record.tenant_overrides)
    earlier = overrides.pop(command.tenant, Quota())
    override = command.override if command.reset else earlier.overridden_by(command.override)
    if override != Quota():
        overrides[command.tenant] = override
    state.limits[command.limit] = replace(record, tenant_overrides=overrides)
    return yes(limit=command.limit)


def record_usage(state: LedgerState, command: RecordUsageCommand) -> Result:
    """Store usage. A tenant whose usage has expired leaves no entry."""
    for limit, tenant, usage in command.rows:
        tenants = state.limit_usage.setdefault(limit, {})
        if usage.requests or usage.tokens:
            tenants[tenant] = usage
        else:
            tenants.pop(tenant, None)
        if not tenants:
            del state.limit_usage[limit]
    return yes()
