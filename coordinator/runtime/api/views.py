"""Builds the API's JSON documents from a ledger replica and the leader's unreplicated state.

Heartbeats and participant phases are not replicated, so those fields are null on a follower. The comment on each key is
its documentation: `make docs` copies it into the reference.
"""

from __future__ import annotations

import time
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

from coordinator.leader.blame import phase_steps
from coordinator.leader.progress import FIRST_PHASE
from coordinator.ledger.records import LEFT, LOST, SEALED
from protocol.channels.addresses import without_key
from protocol.shards import NO_SHARDS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import TypeAlias

    from coordinator.ledger import EpochRecord, Ledger, MemberRecord, OriginRecord, ParticipantRecord, RollbackRecord
    from protocol.epochs.suspension import SuspendedPart

    SealedFor: TypeAlias = Callable[[EpochRecord], int]
    """An epoch -> nanoseconds since it was sealed."""

NS_PER_MS = 1_000_000
STUCK_AFTER_SECONDS = 3
"""About a hundred times the usual delay from seal to commit, and longer than a leader failover."""
CHANNELS_LISTED_MAX = 20_000
"""Channels that one answer lists.

A thousand members have a million, and to list them would stall the coordinator for seconds.
"""


class LiveView(Protocol):
    """The leader's in-memory state, which is not replicated."""

    def schedule(self) -> dict[str, object] | None:
        """The current epoch schedule; None if epochs are manual."""
        ...

    def load(self, session: int) -> float | None:
        """The session's last reported load; None if unknown."""
        ...

    def heartbeat_age_ms(self, session: int) -> int | None:
        """Time since the session's last heartbeat; None if unknown."""
        ...

    def with_reports(self, record: EpochRecord) -> EpochRecord:
        """The record of an epoch, with the reports that are not in the ledger yet."""
        ...

    def phase_of(self, epoch: int, participant: str) -> str | None:
        """The phase of an open epoch in which a participant is; None: not known here."""
        ...

    def elapsed_ms(self, epoch: int) -> int | None:
        """Monotonic time since an open epoch started; None: not known here."""
        ...

    def connected(self, session: int) -> bool:
        """Whether the session has a control connection here."""
        ...

    def last_error(self, epoch: int) -> str:
        """What holds up an open epoch; "": nothing."""
        ...

    def is_on_its_way(self, part: SuspendedPart) -> bool:
        """Whether these suspended agents are in an ordinary move between two hosts."""
        ...

    def resume_error(self, part: SuspendedPart) -> str:
        """Why a member could not load these suspended agents; "": none has failed."""
        ...

    def recovery_waits_ms(self) -> int | None:
        """Time until recovery proceeds automatically; None if it is not waiting on a timer."""
        ...

    def recovery(self) -> tuple[str, str]:
        """What recovery is doing, and why."""
        ...


def milliseconds(ns: int) -> int:
    """Nanoseconds as whole milliseconds."""
    return ns // NS_PER_MS


def epoch_short(record: EpochRecord, live: LiveView | None = None, ledger: Ledger | None = None) -> dict[str, Any]:
    """One row of the list of epochs."""
    duration: int | None = milliseconds(record.duration_ns) if not record.open else None
    if record.open and live is not None:
        record = live.with_reports(record)
        duration = live.elapsed_ms(record.epoch)
    names = () if ledger is None else ledger.savepoints.names_of(record.epoch)
    undone = ledger is not None and ledger.lineage.ancestry.undone(record.incarnation, record.epoch - 1)
    return {
        "epoch": record.epoch,  # its number
        "names": list(names),  # its savepoint names
        "state": record.state,  # started, sealed, committed or aborted
        "undone": undone,  # whether a rollback to an earlier epoch has undone it
        "retired": record.retired,  # whether retention has removed it; lists leave such epochs out
        "reason": record.reason,  # why it was started
        "full": record.full,  # whether its members have written everything again
        "started_at_ms": milliseconds(record.started_at),  # wall-clock time
        "ended_at_ms": milliseconds(record.ended_at) if record.ended_at else None,  # null while it is open
        "duration_ms": duration,  # elapsed time if it is open; null if unknown
        "term": record.terms[-1],  # term of the last leader that ran it
        "terms": list(record.terms),  # terms of all leaders that ran it
        "incarnation": record.incarnation,  # the incarnation in which it was taken
        "topology": record.topology,  # version of its topology
        "members_count": record.members_count,  # participants in it
        "reported_count": record.reported_count,  # participants whose part is stored
        "state_bytes": record.state_bytes,  # size of the agents' state
        "new_bytes": record.new_bytes,  # bytes written for it
        "in_flight": record.in_flight,  # number of in-flight messages
        "manifest": record.manifest or None,  # digest; null before the seal
        "abort": _abort(record),  # null if it was not aborted
    }


def epoch_full(record: EpochRecord, live: LiveView | None = None, ledger: Ledger | None = None) -> dict[str, Any]:
    """The details of one epoch."""
    if live is not None:
        record = live.with_reports(record)
    phases = {name: round(ns / NS_PER_MS, 3) for name, ns in sorted(record.phases.items())}
    return {
        **epoch_short(record, live, ledger),
        "deadline_ms": milliseconds(record.deadline_ns),  # it aborts if it is not sealed after this long
        "sealed_at_ms": milliseconds(record.sealed_at) if record.sealed_at else None,  # null before the seal
        "previous": record.previous or None,  # digest of the committed epoch before it
        "trimmed": record.trimmed,  # whether the members of this old epoch are no longer listed
        # phase of the leader -> ms
        "phases_ms": phases,
        "phases": phases,  # older name of `phases_ms`
        # participant -> its part
        "members": {name: _member(record, name, member, live) for name, member in sorted(record.members.items())},
    }


def _member(record: EpochRecord, name: str, member: MemberRecord, live: LiveView | None) -> dict[str, Any]:
    """One participant's part of an epoch."""
    timings = {phase: round(ns / NS_PER_MS, 3) for phase, ns in phase_steps(member.timings).items()}
    reported = bool(member.snapshot)
    phase = "reported" if reported else None
    if not reported and record.open and live is not None:
        phase = live.phase_of(record.epoch, name) or FIRST_PHASE
    if not reported and record.abort is not None:
        phase = next((note.phase for note in record.abort.waiting if note.participant == name), None)
    return {
        "session": member.session,  # of the participant
        "phase": phase,  # its current phase, or its phase when the epoch aborted
        # time from the start of the epoch to its report; null if it has not reported
        "reported_ms": milliseconds(member.waited_ns) if reported else None,
        "snapshot": member.snapshot or None,  # digest of its part
        "state_bytes": member.state_bytes,  # size of its agents' state
        "new_bytes": member.new_bytes,  # written by it
        "in_flight": member.in_flight,  # messages on their way to it
        # phase -> ms
        "timings_ms": timings,
        "timings": timings,  # older name of `timings_ms`
    }


def _abort(record: EpochRecord) -> dict[str, Any] | None:
    """Why an epoch was aborted."""
    why = record.abort
    if why is None:
        return None
    return {
        "participant": why.participant or None,  # the participant that caused it; null if no single one did
        "phase": why.phase,  # the phase in which it aborted
        "cause": why.cause,  # description
        "waiting": [  # who had not reported
            {
                "participant": note.participant,  # its id
                "phase": note.phase,  # how far its part was
                "waited_ms": milliseconds(note.waited_ns),  # since the start of the epoch
                "open_channels": list(note.open_channels),  # the first channels whose marker had not arrived
                "open_count": note.open_count,  # total number of such channels
            }
            for note in why.waiting
        ],
        "waiting_count": why.waiting_count,  # number that had not reported; only the longest waits are listed
    }


def epochs(ledger: Ledger, live: LiveView | None, *, limit: int, before: int, named: bool = False) -> dict[str, Any]:
    """Epochs, newest first. `before` is 0 for the newest ones; `named` leaves only savepoints."""
    numbers = sorted(
        (
            n
            for n in ledger.state.epochs
            if not ledger.state.epochs[n].retired
            and (before == 0 or n < before)
            and (not named or ledger.savepoints.names_of(n))
        ),
        reverse=True,
    )
    rows = [epoch_short(ledger.state.epochs[number], live, ledger) for number in numbers[:limit]]
    return {"epochs": rows, "more": len(numbers) > limit}


def policy(ledger: Ledger) -> dict[str, Any]:
    """The settings of the policy, and the rules of retention."""
    return ledger.policy.document() | ledger.state.retention_in_force.document()


def savepoints(ledger: Ledger) -> dict[str, Any]:
    """All savepoints, by name."""
    return {"savepoints": [savepoint(ledger, name) for name in sorted(ledger.state.savepoints)]}


def savepoint(ledger: Ledger, name: str) -> dict[str, Any]:
    """A savepoint."""
    record = ledger.state.savepoints[name]
    epoch = ledger.epochs.get(record.epoch)
    assert epoch is not None, "a savepoint's epoch stays in the ledger"
    return {
        "name": name,  # of the savepoint
        "epoch": record.epoch,  # that it names
        "pinned_at_ms": milliseconds(record.pinned_at),  # when it got the name
        "started_at_ms": milliseconds(epoch.started_at),  # of the epoch
        "incarnation": epoch.incarnation,  # of the epoch
        "state_bytes": epoch.state_bytes,  # of the epoch
    }


def participant(record: ParticipantRecord, live: LiveView | None) -> dict[str, Any]:
    """One participant."""
    known = live is not None and record.live
    expected = record.reserved if record.live and record.reserved else NO_SHARDS
    return {
        "id": record.id,  # of the participant
        "session": record.session,  # its newest
        "state": record.state,  # joining, member, leaving, lost or left
        # whether it is connected; null if that is not known here
        "up": live.connected(record.session) if live is not None and known else None,
        "address": without_key(record.address),  # where other participants reach it
        "agents": list(record.agents),  # agents that it hosts
        "declared": list(record.declared),  # agents that its program declares
        "shards": (record.shards if record.state != LEFT else NO_SHARDS).counts(),  # by kind: how many of 1024 it has
        "shards_expected": int(sum(expected.counts().values())),  # how many a rebalancing has yet to move to it
        "drained": bool(record.cordoned),  # whether an operator keeps shards off it
        # seconds of turns per second, over the last minute; null if that is not known here
        "load": live.load(record.session) if live is not None and known else None,
        "kinds": list(record.kinds),  # agent kinds that it can take over
        "agent_versions": dict(sorted(record.agent_versions.items())),  # kind -> version of the saved state
        "targets": None if record.targets is None else list(record.targets),  # participants that it sends to; null: all
        "build": record.build,  # version of its program
        # time since its last heartbeat
        "heartbeat_age_ms": live.heartbeat_age_ms(record.session) if live is not None and known else None,
        "joined_at_ms": milliseconds(record.registered_at),  # wall-clock time
        "ended_at_ms": milliseconds(record.ended_at) if record.ended_at else None,  # null while it is live
        "joined_at": milliseconds(record.registered_at),  # older name of `joined_at_ms`
        "ended_at": milliseconds(record.ended_at) if record.ended_at else None,  # older name of `ended_at_ms`
        "cause": record.cause or None,  # why it is lost
    }


def participants(ledger: Ledger, live: LiveView | None) -> dict[str, Any]:
    """All participants that are remembered, by id."""
    return {"participants": [participant(record, live) for record in ledger.participants.listed()]}


def topology(ledger: Ledger) -> dict[str, Any]:
    """The current topology. Channels grow with the square of the members, so only the first ones are listed."""
    from protocol.ids import ParticipantId, TopologyVersion
    from protocol.snapshot.topology import Topology

    record = ledger.state.topology
    built = Topology(TopologyVersion(record.version), record.members)
    channels = (channel for member in record.members for channel in built.outgoing(ParticipantId(member.id)))
    ids = {member.id for member in record.members}
    return {
        "version": record.version,  # of the topology
        "members": [  # by id
            {
                "id": member.id,  # of the participant
                "session": member.session,  # its newest
                "address": without_key(member.address),  # where other participants reach it
                "agents": list(member.agents),  # that it hosts
                "shards": member.shards.counts(),  # by kind: how many of 1024 it has
                "targets": None if member.targets is None else list(member.targets),  # null: all others
            }
            for member in record.members
        ],
        # pairs of source and target, at most 20,000
        "channels": [[channel.source, channel.target] for channel in islice(channels, CHANNELS_LISTED_MAX)],
        "channels_count": sum(  # how many there are
            len(ids) - 1 if member.targets is None else len(ids.intersection(member.targets))
            for member in record.members
        ),
        "stale": ledger.participants.topology_is_stale,  # whether a change waits for the end of an epoch
    }


def stuck(ledger: Ledger, live: LiveView | None, sealed_for: SealedFor) -> list[dict[str, Any]]:
    """Sealed epochs that do not commit. No other epoch and no rollback can begin before they end.

    These are the ones that the leader names, and those that were sealed long ago.
    """
    rows = []
    for record in ledger.epochs.open():
        if record.state != SEALED:
            continue
        seconds = sealed_for(record) // 1_000_000_000
        why = live.last_error(record.epoch) if live is not None else ""
        if not why and seconds >= STUCK_AFTER_SECONDS:
            why = f"it was sealed {seconds} s ago"
        if why:
            rows.append({"epoch": record.epoch, "why": why})
    return rows


def counts(ledger: Ledger, live: LiveView | None, sealed_for: SealedFor) -> dict[str, Any]:
    """Epoch statistics."""
    state = ledger.state
    last = ledger.epochs.newest_committed()
    return {
        "newest": state.epoch,  # number of the newest epoch
        "newest_committed": state.committed,  # number of the newest committed epoch
        "committed_at_ms": None if last is None else milliseconds(last.ended_at),  # when it committed
        "committed": state.committed_count,  # how many, ever
        "aborted": state.aborted_count,  # how many, ever
        "failures_in_a_row": state.failures,  # aborts since the last commit
        "open": [record.epoch for record in ledger.epochs.open()],  # numbers of open epochs
        "stuck": stuck(ledger, live, sealed_for),  # sealed epochs that cannot commit: epoch and why
    }


def rollback(record: RollbackRecord) -> dict[str, Any]:
    """One rollback: the beginning of an incarnation."""
    return {
        "incarnation": record.incarnation,  # the incarnation that it starts
        "epoch": record.epoch,  # the target epoch; 0: the initial state
        "state": record.state,  # fencing, restoring, done, failed or superseded
        "cause": record.cause,  # description
        "in_place_of": record.in_place_of or None,  # the newer epoch that was passed over because it is damaged
        "automatic": record.automatic,  # whether recovery started it, rather than an operator
        "topology": record.topology,  # version of its topology
        "terms": list(record.terms),  # of all leaders that had it
        "members_count": record.members_count,  # participants in it
        "restored_count": record.restored_count,  # participants that have their agents back
        "members": {  # participant -> how far it is
            name: {
                "session": member.session,  # of the participant
                "restored": member.restored,  # whether it has its agents back
                "load_ms": milliseconds(member.took_ns),  # how long it took to load them
            }
            for name, member in sorted(record.members.items())
        },
        "map": dict(record.renames),  # agent of the epoch -> its name since
        "dropped": list(record.dropped),  # agents that were given up
        "fences": dict(sorted(record.fences.items())),  # stores and sinks -> whether they refuse older writers
        "started_at_ms": milliseconds(record.started_at),  # wall-clock time
        "ended_at_ms": milliseconds(record.ended_at) if record.ended_at else None,  # null while it is in progress
        "waited_ms": milliseconds(record.waited_ns),  # until all agents had a host
        "fence_ms": milliseconds(record.fenced_ns),  # until all stores and sinks had the fence
        "took_ms": milliseconds(record.took_ns),  # total duration
        # null if it has not failed
        "failure": {
            "participant": record.participant,  # the participant that failed to restore
            "kind": record.why,  # corrupt, unfit, store or entered
            "cause": record.failure,  # description
        }
        if record.failure
        else None,
    }


def recovery(ledger: Ledger, live: LiveView | None) -> dict[str, Any]:
    """What recovery is doing. A follower knows less about the reason."""
    state = ledger.state
    record = ledger.state.rollback
    if live is not None:
        phase, why = live.recovery()
    elif state.stopped:
        phase = "stopped"
        why = state.stopped
    elif record is not None and record.running:
        phase = "restoring"
        why = record.cause
    elif ledger.policy.recovery != "off" and ledger.participants.lost_members():
        phase = "waiting"
        why = f"{ledger.participants.lost_members()[0].id} is lost"
    else:
        phase = "running"
        why = ""
    waits_ms = live.recovery_waits_ms() if live is not None and phase == "waiting" else None
    return {
        "state": phase,  # running, waiting, restoring, stopped or failed
        "why": why or None,  # description
        "since_ms": milliseconds(_recovery_since(ledger, phase)) or None,  # when that began; null while it is running
        # when the pause ends, or others may take the agents over; null: time alone changes nothing
        "until_ms": None if waits_ms is None else milliseconds(time.time_ns()) + waits_ms,
        "epoch": ledger.lineage.recovery_epoch,  # to which the next rollback would go
        "rollbacks": len(state.rollbacks),  # how many are remembered
        "last": None if record is None else rollback(record),  # null if there was none
    }


def _recovery_since(ledger: Ledger, phase: str) -> int:
    """Return when the phase started, or 0 if unknown. Uses the ledger's times, so that it survives a failover."""
    state = ledger.state
    record = ledger.state.rollback
    if phase in {"running", "stopped"}:
        return state.stopped_at if phase == "stopped" else 0
    if record is not None and (record.running or record.failure):
        return record.ended_at or record.started_at
    lost = (state.participants.get(member.id) for member in ledger.participants.lost_members())
    return min((member.ended_at or member.registered_at for member in lost if member is not None), default=0)


def participant_counts(ledger: Ledger, live: LiveView | None) -> dict[str, Any]:
    """Participant statistics."""
    sessions = {record.id: record.session for record in ledger.participants.all() if record.live}
    lost = [record for record in ledger.participants.listed() if record.state == LOST]
    # One without agents counts as having left when it crashes, but its log may still have input.
    gone = [
        record
        for record in ledger.participants.listed()
        if record.state == LOST or (record.relays_input and record.log_waits)
    ]
    expected = {*sessions, *(member.id for member in ledger.participants.lost_members())}
    expected.update(part.participant for part in ledger.state.suspended if part.agents)
    if ledger.policy.recovery == "off":
        expected.update(record.id for record in lost if record.agents)
    up = {name for name, session in sessions.items() if live is None or live.connected(session)}
    return {
        "participants": {
            "count": len(sessions),  # without those that have left or are lost
            "up": None if live is None else len(up),  # connected; null if no leader answers
            "members": len(ledger.state.topology.members),  # that have accepted the topology
        },
        "participants_expected": len(expected),  # those that are there, and those whose agents wait for them
        "participants_down": sorted(expected - up),  # ids of those that are expected and not up
        # ids of all that are lost, also if others have their agents now
        "participants_lost": [record.id for record in lost],
        # lost participants that the cluster no longer waits for, until they return or are forgotten
        "participants_replaced": [replaced(record) for record in gone if record.id not in expected],
    }


def replaced(record: ParticipantRecord) -> dict[str, Any]:
    """A participant that is lost and no longer waited for."""
    return {
        "id": record.id,  # of the participant
        "address": without_key(record.address),  # where it was reached
        "lost_at_ms": milliseconds(record.ended_at),  # wall-clock time
        "cause": record.cause,  # why it is lost
        # whether it went silent with its connection open, as in a network partition
        "may_run": record.loss == "silent",
        # whether input that it has acknowledged may be only in its own log, which no other host replays
        "may_hold_input": bool(record.relays_input) or (record.lost_as_member and not record.shared_log),
    }


def incarnations(ledger: Ledger) -> dict[str, Any]:
    """All rollbacks that are remembered, newest first."""
    records = ledger.state.rollbacks
    return {
        "incarnation": ledger.state.incarnation,  # the present one
        "rollbacks": [rollback(records[number]) for number in sorted(records, reverse=True)],  # newest first
    }


def fork_of(origin: OriginRecord) -> dict[str, Any]:
    """The origin of a forked cluster."""
    return {
        "cluster": origin.cluster,  # the original
        "epoch": origin.epoch,  # from which this one began
        "manifest": origin.manifest,  # digest of that epoch
        "dry_run": origin.dry_run,  # whether nothing is done outside of the cluster
    }


def status(
    ledger: Ledger,
    live: LiveView | None,
    *,
    coordinators: list[Mapping[str, Any]],
    leader: str | None,
    version: str,
    sealed_for: SealedFor,
) -> dict[str, Any]:
    """The whole cluster at a glance.

    Args:
        ledger: This coordinator's replica.
        live: The leader's unreplicated state.
        coordinators: The result of `RunningCoordinator.coordinators`.
        leader: The leader's id, if there is one.
        version: This build's version.
        sealed_for: Nanoseconds since an epoch was sealed.
    """
    from coordinator.policy import exceeds_tolerable_failures

    state = ledger.state
    return {
        "cluster": state.cluster,  # its name
        "term": state.term,  # of the leader
        "leader": leader,  # id of the coordinator that leads; null: nobody
        # id, address, up, leader, applied (log entries), and disk_full while the responder's journal is out of space
        "coordinators": coordinators,
        "incarnation": state.incarnation,  # the present one
        "fork_of": None if state.origin is None else fork_of(state.origin),  # null if it is no fork
        "recovery": recovery(ledger, live),  # what recovery is doing
        "topology": state.topology.version,  # version of the topology
        "epochs": counts(ledger, live, sealed_for),  # in numbers
        **participant_counts(ledger, live),
        "policy": ledger.policy.document(),  # the settings of the policy
        # interval_ms, why, and idle (no epoch until something changes); null if epochs are manual or there is no leader
        "schedule": None if live is None else live.schedule(),
        # whether more epochs in a row have aborted than the policy tolerates
        "struggling": exceeds_tolerable_failures(ledger.policy, state.failures),
        "version": version,  # of the coordinator that answers
    }
