"""Turns applied ledger entries into operator-facing events, for `/v1/events` and the log.

Every coordinator applies every entry. So all of them have the same events in the same order, whoever leads. After a
start the entries of the journal become events again, with their own times. A log line has the time at which it is
written, so old entries are logged at level debug only. A command that comes twice makes one event.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final, assert_never

import msgspec

from coordinator.ledger import (
    AbortCommand,
    AdoptCommand,
    AnnounceCommand,
    Command,
    CommitCommand,
    ConfigureCommand,
    FenceCommand,
    ForgetCommand,
    ForsakeCommand,
    FoundCommand,
    IdentifyCommand,
    LeadCommand,
    LeaveCommand,
    MarkLostCommand,
    PinCommand,
    RegisterCommand,
    ReportsCommand,
    RestoredCommand,
    RollbackCommand,
    RollbackFailedCommand,
    SealCommand,
    StartCommand,
    TopologyCommand,
    UnpinCommand,
)
from coordinator.ledger.commands import (
    BeginCommand,
    ChangeLimitCommand,
    CloseGapCommand,
    ControlTaskCommand,
    ControlTasksCommand,
    CordonCommand,
    DefineLimitCommand,
    ForgetRuleCommand,
    GrantCommand,
    OverruleCommand,
    ReadmitCommand,
    RebalanceCommand,
    RecordUsageCommand,
    ReleaseCommand,
    ReserveCommand,
    ResumeCommand,
    RetainCommand,
    RetireCommand,
    RetireKindCommand,
    RevokeCommand,
    SuspendCommand,
    TaskEndedCommand,
    TasksEndedCommand,
    VerdictCommand,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.ledger import CommandId, Ledger, Result
    from coordinator.runtime.http.event_stream import EventLog

log = logging.getLogger("cleancut.ledger")

REMEMBERED_MAX: Final = 4_096
"""Number of recent command ids kept for deduplication. Retries arrive within seconds."""

_LEVELS: Final = {
    **dict.fromkeys(("epoch-started", "epoch-reported", "epoch-sealed"), logging.DEBUG),
    **dict.fromkeys(("epoch-aborted", "participant-lost", "rollback-failed", "epoch-readmitted"), logging.WARNING),
    "recovery-stopped": logging.ERROR,
}

_commands: Final[msgspec.json.Decoder[Command]] = msgspec.json.Decoder(Command)


class LedgerEvents:
    """Turns applied entries into events."""

    def __init__(self, ledger: Ledger, events: EventLog, *, level_max: int = logging.INFO) -> None:
        self._level_max = level_max
        """Caps the log level. Inside a user's program, warnings are left to the participant."""
        self._ledger = ledger
        self._events = events
        self._seen: dict[CommandId, None] = {}

    def applied(self, command_json: str, result: Result, *, old: bool = False) -> CommandId | None:
        """Record the events of an entry.

        Args:
            command_json: The entry.
            result: Its result.
            old: It was probably applied before this process started.

        Returns:
            The command's id; None: the entry is not a command.
        """
        try:
            command = _commands.decode(command_json)
        except msgspec.MsgspecError, UnicodeError, RecursionError:
            log.warning("an entry of the log is not a command of this build: %a", command_json[:120])
            return None
        if command.id in self._seen:
            return command.id
        self._seen[command.id] = None
        if len(self._seen) > REMEMBERED_MAX:
            del self._seen[next(iter(self._seen))]
        if result["ok"]:
            for kind, details in self._events_of(command, result):
                self._events.record(kind, command.at // 1_000_000, **details)
                quiet = old or (kind == "epoch-committed" and self._was_for_caller(details["epoch"]))
                level = logging.DEBUG if quiet else min(_LEVELS.get(kind, logging.INFO), self._level_max)
                log.log(level, "%s %s", kind, " ".join(f"{name}={_shown(value)}" for name, value in details.items()))
        return command.id

    def _was_for_caller(self, epoch: int) -> bool:
        """Whether the epoch was taken for a waiting caller or reader. Many of those a second would flood the log."""
        record = self._ledger.epochs.get(epoch)
        return record is not None and record.purpose in {"caller", "reader"}

    def _events_of(self, command: Command, result: Result) -> Iterator[tuple[str, dict[str, Any]]]:
        yield from self._own_events(command, result)
        for session in result.get("left", []):
            record = self._ledger.participants.by_session(session)
            yield "participant-left", {"participant": record.id if record else None, "session": session}

    def _own_events(self, command: Command, result: Result) -> Iterator[tuple[str, dict[str, Any]]]:  # noqa: C901 - a flat match
        match command:
            case LeadCommand():
                yield "leader-elected", {"leader": command.coordinator, "term": command.term}
            case ConfigureCommand():
                yield "policy-changed", {"policy": command.policy.document()}
            case RetainCommand():
                yield "retention-changed", {"rules": command.rules.document()}
            case RetireCommand():
                if result["count"]:
                    yield "epochs-retired", {"count": result["count"], "spans": [list(span) for span in command.epochs]}
            case ReadmitCommand():
                yield "epoch-readmitted", {key: result[key] for key in ("epoch", "lost", "steps_forgotten_until")}
            case FoundCommand():
                if result.get("outcome") == "founded":
                    yield "fork-founded", {"epoch": command.epoch, "origin": command.origin_cluster}
            case IdentifyCommand():
                pass  # routine for every new cluster
            case AnnounceCommand():
                pass  # a part of a registration, which makes an event when it is complete
            case RegisterCommand() if "unfit" in result:
                pass  # rejected as incompatible; the recovery status explains why
            case RegisterCommand():
                yield "participant-registered", {"participant": command.participant, "session": result.get("session")}
            case MarkLostCommand():
                yield from self._events_of_loss(command, result)
            case ForgetCommand():
                yield "participant-forgotten", {"participant": command.participant}
            case ResumeCommand():
                yield "agents-resumed", {key: result[key] for key in ("participant", "agents", "former")}
            case CordonCommand() | ReserveCommand():
                pass  # the handovers that follow have their own events
            case RebalanceCommand():
                for name, release in zip(result["participants"], command.releases, strict=True):
                    if name:
                        yield "shards-released", {"participant": name, "shards": release.shards.counts()}
            case ReleaseCommand():
                yield "shards-released", {"participant": result.get("participant"), "shards": command.shards.counts()}
            case LeaveCommand() | SuspendCommand():
                yield "participant-leaving", {"participant": result.get("participant"), "session": command.session}
            case TopologyCommand():
                yield "topology-changed", {"version": command.version, "members": result.get("members")}
            case StartCommand():
                details = {"epoch": result["epoch"], "reason": command.reason, "members": result.get("members")}
                yield "epoch-started", details
            case ReportsCommand():
                for details in _by_epoch(result.get("outcomes", [])):
                    yield "epoch-reported", details
            case AbortCommand() | ForsakeCommand():
                yield "epoch-aborted", self._aborted(command.epoch)
            case SealCommand():
                for details in _by_epoch(result.get("outcomes", [])):
                    yield "epoch-reported", details
                if result.get("outcome") == "sealed":
                    yield "epoch-sealed", {"epoch": command.epoch, "manifest": command.manifest}
            case CommitCommand():
                if result.get("outcome") == "committed":
                    yield "epoch-committed", self._committed(command)
            case AdoptCommand(cancel=True):
                pass
            case AdoptCommand() | BeginCommand():
                yield "agents-adopted", {"participant": result.get("participant"), "agents": list(command.agents)}
            case RollbackCommand():
                if result.get("outcome") == "stopped":
                    yield "recovery-stopped", {"cause": result.get("sentence")}
                else:
                    details = {"incarnation": command.incarnation, "epoch": command.epoch, "cause": command.cause}
                    yield "rollback-begun", details
            case FenceCommand():
                yield "fence-raised", {"incarnation": command.incarnation, "fence": command.fence}
            case RestoredCommand():
                yield from self._events_of_restore(command, result)
            case RollbackFailedCommand():
                details = {
                    "incarnation": command.incarnation,
                    "participant": command.participant,
                    "cause": command.cause,
                }
                yield "rollback-failed", details
            case PinCommand():
                if result.get("outcome") == "pinned":
                    yield "epoch-pinned", {"epoch": command.epoch, "name": command.name}
            case UnpinCommand():
                yield "epoch-unpinned", {"epoch": result.get("epoch"), "name": command.name}
            case GrantCommand():
                yield "key-issued", {"name": command.grant.name, "role": command.grant.role}
            case RevokeCommand():
                yield "key-revoked", {"name": command.name}
            case VerdictCommand():
                if result["changed"]:
                    yield f"rule-{command.state}", {"rule": command.rule, "epoch": command.epoch, "says": command.says}
            case OverruleCommand():
                yield "outputs-released", {"rule": command.rule, "epoch": result["through"]}
            case ControlTaskCommand():
                if result["changed"]:
                    yield f"task-{command.mode}", {"task": command.task, "by": command.by}
            case ControlTasksCommand():
                if result["changed"]:
                    for token in command.tasks:
                        yield f"task-{command.mode}", {"task": token, "by": command.by}
            case TaskEndedCommand() | TasksEndedCommand() | RecordUsageCommand() | RetireKindCommand():
                pass
            case CloseGapCommand():
                yield "gap-closed", {"gap": command.gap}
            case DefineLimitCommand():
                yield "limit-defined", {"limit": command.definition.name}
            case ChangeLimitCommand():
                yield (
                    "limit-changed",
                    {"limit": command.limit, "paused": self._ledger.state.limits[command.limit].paused},
                )
            case ForgetRuleCommand():
                yield "rule-forgotten", {"rule": command.rule}
            case _:
                assert_never(command)

    def _events_of_loss(self, command: MarkLostCommand, result: Result) -> Iterator[tuple[str, dict[str, Any]]]:
        participant = result.get("participant")
        details = {"participant": participant, "session": command.session, "cause": command.cause}
        yield "participant-left" if result.get("dismissed") else "participant-lost", details
        if result.get("rollback_done") and (done := self._ledger.state.rollback) is not None:
            yield "rollback-done", {"incarnation": done.incarnation, "took_ms": done.took_ns // 1_000_000}
        for epoch in result.get("aborted", []):
            yield "epoch-aborted", self._aborted(epoch)

    @staticmethod
    def _events_of_restore(command: RestoredCommand, result: Result) -> Iterator[tuple[str, dict[str, Any]]]:
        names = [
            note.participant
            for note, outcome in zip(command.restored, result.get("outcomes", []), strict=False)
            if outcome == "accepted"
        ]
        if names:
            yield "participants-restored", {"incarnation": command.incarnation, "participants": names}
        if names and result.get("state") == "done":
            yield "rollback-done", {"incarnation": command.incarnation, "took_ms": command.took_ns // 1_000_000}

    def _aborted(self, epoch: int) -> dict[str, Any]:
        record = self._ledger.epochs.get(epoch)
        if record is None or record.abort is None:
            return {"epoch": epoch}
        why = record.abort
        return {"epoch": epoch, "participant": why.participant or None, "phase": why.phase, "cause": why.cause}

    def _committed(self, command: CommitCommand) -> dict[str, Any]:
        details: dict[str, Any] = {"epoch": command.epoch, "manifest": command.manifest}
        record = self._ledger.epochs.get(command.epoch)
        if record is not None:
            details |= {
                "duration_ms": record.duration_ns // 1_000_000,
                "state_bytes": record.state_bytes,
                "in_flight": record.in_flight,
            }
        return details


def _by_epoch(outcomes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """One event for each epoch in an entry, not for each report: an entry of a large cluster has a hundred of them."""
    events: dict[int, dict[str, Any]] = {}
    for report in outcomes:
        details = events.setdefault(report["epoch"], {"epoch": report["epoch"], "participants": []})
        if report["outcome"] == "accepted":
            details["participants"].append(report["participant"])
        else:
            details[report["outcome"]] = details.get(report["outcome"], 0) + 1
    return [details for _, details in sorted(events.items())]


def _shown(value: object) -> str:
    return repr(value) if isinstance(value, str) and (" " in value or not value.isprintable()) else str(value)
