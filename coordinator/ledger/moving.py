"""Rewrites a stopped cluster's ledger when the cluster is moved into a database. No I/O.

To the destination, a move looks like a crash of all participants. Their logs have been copied into its database, so
its workers recover them.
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
    """Apply the settings in which `policy` differs from the `old` defaults to the `new` defaults.

    History retention and durability are always carried over.
    """
    changed = {name: value for name, value in asdict(policy).items() if value != getattr(old, name)}
    return replace(new, **{**changed, "keep_history_ns": policy.keep_history_ns, "durability": policy.durability})


def logs_needed(state: LedgerState) -> set[str]:
    """The participants whose logs may have input, turns or steps that no other host has taken on."""
    hosts = {
        record.id
        for record in state.participants.values()
        if (record.live or record.log_waits) and not record.agentless
    }
    return hosts | {part.participant for part in state.suspended}


def hand_to_workers(
    ledger: Ledger, policy: PolicySettings, in_database: Collection[str], given_up: Collection[str], *, at: int
) -> None:
    """End all sessions, and record whose logs are in the database or lost. `at` is the wall clock, in nanoseconds."""
    state = ledger.state
    for number, record in enumerate(ledger.participants.all(), 1):
        if record.live:
            lost = MarkLostCommand(id=("move", number), term=state.term, session=record.session, cause="it was moved")
            ledger.apply(encode_command(lost, at=at))
        record.shared_log = record.id in in_database
        if record.id in given_up and not record.shared_log:
            record.damaged = True  # the workers would otherwise wait for this log without a limit
    assert not ledger.participants.live_count, "marking a live session as lost cannot fail"
    state.policy = policy
    state.leader = ""
