"""Stores the definitions of limits, and the changes that operators make to them. Permits are never stored."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.ledger.records import LimitRecord
from coordinator.ledger.results import Result, no, yes
from protocol.control.permits import Quota
from protocol.limits import LIMITS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import ChangeLimitCommand, DefineLimitCommand
    from coordinator.ledger.records import LedgerState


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
        if not record.paused and record.override == Quota()
    ]
    if len(unchanged) >= 4 * LIMITS_MAX:
        del state.limits[min(unchanged)[1]]


def change_limit(state: LedgerState, command: ChangeLimitCommand) -> Result:
    """Override a limit's figures, or pause or resume it."""
    record = state.limits.get(command.limit)
    if record is None:
        return no("no-limit", f"no step has used a limit named {command.limit}; see `cleancut limits list`")
    override = Quota() if command.reset else record.override
    paused = record.paused if command.paused is None else command.paused
    state.limits[command.limit] = replace(record, override=override.overridden_by(command.override), paused=paused)
    return yes(limit=command.limit)
