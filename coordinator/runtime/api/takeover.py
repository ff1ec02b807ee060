"""Reports answered calls that a rollback has undone, or that a takeover would undo (`protocol.control.answered`).

In a takeover, a lost participant's agents move to another host. Without access to its turn log, the cluster must roll
back to an epoch, which undoes calls whose clients already have a reply.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from protocol.control.answered import AnsweredCall, AnsweredCalls, undone_alerts, undone_lines

if TYPE_CHECKING:
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.control.alerts import Alert

log = logging.getLogger("cleancut.coordinator")

LISTED_MAX: Final = 100


def answered_calls(service: RunningCoordinator) -> AnsweredCalls:
    """The calls that were answered through this coordinator, brought up to date with the ledger."""
    calls = service.driver.hub.answered
    lineage = service.ledger.lineage
    for line in undone_lines(calls.settle(lineage.ancestry, lineage.recovery_epoch, service.clock.now())):
        log.warning("%s", line)
    return calls


def undone_in_ended_sessions(service: RunningCoordinator) -> dict[str, list[Alert]]:
    """Return alerts about undone calls of ended sessions, by participant. A live session reports its own."""
    live = {record.session for record in service.ledger.state.participants.values() if record.live}
    by_participant: dict[str, list[AnsweredCall]] = {}
    for call in answered_calls(service).undone(service.clock.now()):
        if call.session not in live:
            by_participant.setdefault(call.participant, []).append(call)
    return {participant: undone_alerts(calls) for participant, calls in by_participant.items()}


def takeover(service: RunningCoordinator) -> dict[str, Any] | None:
    """What a takeover, or the loss of a disk, would undo now."""
    ledger = service.ledger
    members = ledger.state.topology.members
    if ledger.policy.durability != "turn" or ledger.policy.recovery == "off" or len(members) < 2:
        return None
    if all(
        (record := ledger.state.participants.get(member.id)) is not None and record.shared_log for member in members
    ):
        return None  # other hosts can resume from shared logs (`coordinator.leader.recovery_workers`)
    by_session = Counter((call.participant, call.session) for call in answered_calls(service).unsaved.values())
    for member in members:
        if (reported := service.driver.hub.restart_of(member.session)) is not None:
            by_session[member.id, member.session] = max(by_session[member.id, member.session], reported.answered)
    counts = Counter[str]()
    for (participant, _), count in by_session.items():
        counts[participant] += count
    return {
        "epoch": ledger.lineage.recovery_epoch,  # to which everybody would go back; 0: the start
        "answered_calls": counts.total(),  # that would be handled again, and might get another reply
        "participants": dict((+counts).most_common(LISTED_MAX)),  # participant -> its share of these calls
    }
