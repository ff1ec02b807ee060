"""Makes a ledger fit for another place, to which its cluster moves while nothing runs. Pure.

To the new place a move is a crash of all participants. Their logs are in its database, so workers stand in for them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import asdict, replace

from coordinator.ledger.commands import MarkLostCommand, encode_command

if TYPE_CHECKING:
    from collections.abc import Collection

    from coordinator.ledger.ledger import Ledger
    from coordinator.ledger.records import LedgerState
    from coordinator.policy import PolicySettings


def carried_over(policy: PolicySettings, old: PolicySettings, new: PolicySettings) -> PolicySettings:
    """The first policy of the `new` place, with what somebody has changed of the `old` one's, and with the same history."""
    changed = {name: value for name, value in asdict(policy).items() if value != getattr(old, name)}
    return replace(new, **{**changed, "keep_history_ns": policy.keep_history_ns, "durability": policy.durability})


def logs_needed(state: LedgerState) -> set[str]:
    """The participants whose logs may have input, turns or steps that no other host has taken on."""
    hosts = {each.id for each in state.participants.values() if (each.live or each.log_waits) and not each.agentless}
    return hosts | {part.participant for part in state.suspended}


def hand_to_workers(ledger: Ledger, policy: PolicySettings, in_database: Collection[str], *, at: int) -> None:
    """End all sessions, and note whose logs the database has. `at` is the wall clock, in nanoseconds."""
    state = ledger.state
    for number, record in enumerate(ledger.participants.all(), 1):
        if record.live:
            lost = MarkLostCommand(id=("move", number), term=state.term, session=record.session, cause="it was moved")
            ledger.apply(encode_command(lost, at=at))
        record.shared_log = record.id in in_database
    assert not ledger.participants.live_count, "no such command is refused"
    state.policy, state.leader = policy, ""
