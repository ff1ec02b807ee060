"""Alerts: conditions that block work at a participant and may need an operator.

Heartbeats carry the current alerts to the leader; an alert clears when a heartbeat omits it. Two kinds can cause the
leader to evict a worker (`coordinator.leader.fitness`).

Heartbeats also carry `Restart`, the estimated restart cost of a participant that logs its turns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from protocol.limits import ALERT_DETAIL_CHARS_MAX, ALERTS_LISTED_MAX, FIRST_ALERT_CHARS_MAX

_ESCAPE_CHARS_MAX: Final = len(r"\U0010ffff")

DISK_FULL: Final = "disk-full"
"""A write to the participant's local folder is waiting for disk space."""
OPEN_FILES: Final = "open-files"
"""Such a write is waiting for a file descriptor."""
DATABASE_UNAVAILABLE: Final = "database-away"
"""The database that holds the participant's log is not accepting commits."""
BLOCKED_LOOP: Final = "blocked-loop"
"""Code is blocking the participant's event loop."""
UNREACHABLE_PEER: Final = "unreachable-peer"
"""Nothing arrives from a peer, although both participants reach the leader."""
NOT_JOINED: Final = "not-joined"
"""A participant reaches the database or the leader, but gets no session. The leader finds this out itself."""
FAILED_START: Final = "failed-start"
"""An agent's ``on_start``, ``on_restored`` or migration has failed, and is tried again."""
MISSING_CODE: Final = "missing-code"
"""An agent's host lacks the code to run it, and carries it as bytes."""
CANNOT_WAKE: Final = "cannot-wake"
"""The state of a sleeping agent cannot be read or loaded, and is tried again."""
DAMAGED_EPOCH: Final = "damaged-epoch"
"""The store has lost objects, and no epoch has written again what is still in memory."""
FULL_EPOCH_OVERDUE: Final = "full-epoch-overdue"
"""The policy asks for full epochs, and the last attempt has failed or none can be made. Raised by the leader."""
STOPPED: Final = "stopped"
"""An agent was stopped by its failure policy."""
DEAD_LETTERS: Final = "dead-letters"
"""An agent has dead letters."""
DEADLOCK: Final = "deadlock"
"""A call recently failed because it completed a cycle of agents waiting for each other."""
LOST_INPUT: Final = "lost-input"
"""The participant has found lately that its folder lacks input which it may have acknowledged."""
SAVEPOINT_INPUT: Final = "savepoint-input"
"""The input log is about to drop, or has dropped, input that the restore of a savepoint needs."""
GAP: Final = "gap"
"""Steps may have been done that the effect ledger does not know (`protocol.control.gaps`)."""
ASYNC_STANDBY: Final = "async-standby"
"""The database with the participant's log has a standby, and commits wait for none."""
WORKER_CERTIFICATE: Final = "worker-certificate"
"""A certificate that the participant has loaded expires soon, or has expired."""
INCOMPLETE_HISTORY: Final = "incomplete-history"
"""The store lacks records of turns that committed epochs have. They wait in memory, or were lost lately."""
UNSAVED_FILES: Final = "unsaved-files"
"""A workspace exceeds a limit, so some of its paths are not saved."""
MISSING_AGENT: Final = "missing-agent"
"""Messages wait for an agent that nobody hosts."""
OUTPUT_IN_DOUBT: Final = "output-in-doubt"
"""An output was recently set aside, and its sink cannot determine whether it took effect."""
UNDERREPLICATED_JOURNAL: Final = "few-replicas"
"""The journal of a Kafka sink has fewer replicas than its topic."""
RECORDS_GONE: Final = "records-gone"
"""A split of a source has stopped, because its broker has deleted records that were not read."""
RECORDS_AT_RISK: Final = "records-at-risk"
"""The broker of a source may drop records without notice, or may have done so lately."""
SOURCE_UNAVAILABLE: Final = "source-unavailable"
"""A source cannot be read."""
SINK_FAILING: Final = "sink-failing"
"""A sink has failed repeatedly, so its outputs wait."""
UNDONE_CALLS: Final = "undone-calls"
"""A recent rollback undid calls that had already been answered."""
PROGRAM_MISTAKE: Final = "program-mistake"
"""A participant has found a mistake outside any turn."""
HELD_MESSAGE: Final = "held-message"
"""An agent's next message needs another version of the application."""
DEADLOCKED: Final = "deadlocked"
"""Turns wait for each other, and none can withdraw its call."""
HELD_AGENT: Final = "held-agent"
"""A half-done turn keeps failing, and all other messages of its agent wait."""
STEP_IN_DOUBT: Final = "step-in-doubt"
"""A step may or may not have happened, and no turn is parked on it."""
UNDONE_EFFECTS: Final = "undone-effects"
"""A recent rollback undid turns whose side effects no turn has reached again."""
RETRYING: Final = "retrying"
"""Messages have failed, and wait for their next attempt."""
SUSPENDED: Final = "suspended"
"""Agents are waiting for a host after theirs shut down gracefully. Raised by the leader."""
TIED_AGENT: Final = "tied-agent"
"""A drained host keeps an agent's shard, because the agent needs the host's own effect ledger."""
PAUSED_LIMIT: Final = "paused-limit"
"""Steps wait for a limit that an operator has paused. Raised by the leader."""
MAX_STEPS: Final = "max-steps"
"""Steps have been waiting for a slot for a minute, because ``max_steps`` are running."""
RULE_BROKEN: Final = "rule-broken"
"""A user-defined rule is violated in the latest epoch it was evaluated on. Raised by the leader."""
RULE_UNKNOWN: Final = "rule-unknown"
"""Such a rule has raised, hangs, or has no host."""

KINDS: Final = (
    DISK_FULL,
    OPEN_FILES,
    DATABASE_UNAVAILABLE,
    DAMAGED_EPOCH,
    BLOCKED_LOOP,
    UNREACHABLE_PEER,
    NOT_JOINED,
    RULE_BROKEN,
    RULE_UNKNOWN,
    FAILED_START,
    MISSING_CODE,
    CANNOT_WAKE,
    STOPPED,
    HELD_AGENT,
    DEADLOCKED,
    DEAD_LETTERS,
    STEP_IN_DOUBT,
    OUTPUT_IN_DOUBT,
    RECORDS_GONE,
    RECORDS_AT_RISK,
    SOURCE_UNAVAILABLE,
    SINK_FAILING,
    GAP,
    LOST_INPUT,
    UNDONE_CALLS,
    UNDONE_EFFECTS,
    DEADLOCK,
    SUSPENDED,
    TIED_AGENT,
    MISSING_AGENT,
    HELD_MESSAGE,
    PAUSED_LIMIT,
    MAX_STEPS,
    PROGRAM_MISTAKE,
    UNSAVED_FILES,
    INCOMPLETE_HISTORY,
    FULL_EPOCH_OVERDUE,
    SAVEPOINT_INPUT,
    WORKER_CERTIFICATE,
    ASYNC_STANDBY,
    UNDERREPLICATED_JOURNAL,
    RETRYING,
)
"""All kinds, the most urgent first."""


class Alert(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One kind of problem, for one agent."""

    kind: str
    agent: str = ""
    """Empty if no agent is involved, for example when other code blocks the loop."""
    count: int = 1
    """Messages, for `DEAD_LETTERS`, `MISSING_AGENT` and `RETRYING`, or steps, for `PAUSED_LIMIT`; otherwise 1."""
    detail: str = ""
    """The facts in one line: handler, error, line of code. It may hold users' text. The views add what to do."""
    sender: str = ""
    """Who sent the messages, for `MISSING_AGENT`."""
    peer: str = ""
    """The unreachable participant, for `UNREACHABLE_PEER`."""
    peer_session: int = 0
    gap: str = ""
    """Its name, for `GAP`."""
    name: str = ""
    """The rule, limit or step that the remedy's command takes."""


class Alerts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The alerts of one participant."""

    listed: tuple[Alert, ...] = ()
    """The first `ALERTS_LISTED_MAX` of each kind."""
    totals: dict[str, int] = {}
    """Kind -> sum of the counts of all its alerts, listed or not."""

    def plus(self, alerts: Iterable[Alert]) -> Alerts:
        """These alerts and some more, within the limits."""
        totals = dict(self.totals)
        by_kind: dict[str, list[Alert]] = {}
        for alert in self.listed:
            by_kind.setdefault(alert.kind, []).append(alert)
        for alert in alerts:
            totals[alert.kind] = totals.get(alert.kind, 0) + alert.count
            listed = by_kind.setdefault(alert.kind, [])
            if len(listed) < ALERTS_LISTED_MAX:
                detail = fitted(alert.detail, ALERT_DETAIL_CHARS_MAX if listed else FIRST_ALERT_CHARS_MAX)
                listed.append(msgspec.structs.replace(alert, detail=detail))
        return Alerts(listed=tuple(alert for listed in by_kind.values() for alert in listed), totals=totals)

    def about_peers(self, at_work: Callable[[int], bool]) -> Alerts:
        """Drop unreachable-peer alerts about inactive sessions, whose silence does not indicate a network fault."""
        unreachable = [alert for alert in self.listed if alert.kind == UNREACHABLE_PEER]
        explained = [alert for alert in unreachable if not at_work(alert.peer_session)]
        if not explained:
            return self
        totals = dict(self.totals)
        totals[UNREACHABLE_PEER] -= len(explained)
        if len(explained) == len(unreachable):  # Those that are not listed are probably gone, too.
            del totals[UNREACHABLE_PEER]
        return Alerts(listed=tuple(alert for alert in self.listed if alert not in explained), totals=totals)


def one_line(text: str, length_max: int = ALERT_DETAIL_CHARS_MAX) -> str:
    """Truncate user text, and escape control characters and lone surrogates so that it is safe to print."""
    shown = text[: length_max + 1]
    if not shown.isprintable():
        shown = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in shown)
    return shown if len(shown) <= length_max else shown[: length_max - 3] + "..."


def fitted(detail: str, length_max: int = ALERT_DETAIL_CHARS_MAX) -> str:
    """Like `one_line`, but cut the middle, since the end may be a note with the remedy."""
    detail = one_line(detail, _ESCAPE_CHARS_MAX * len(detail))
    if len(detail) <= length_max:
        return detail
    head = length_max // 2
    return f"{detail[:head]} ... {detail[head + len(' ... ') - length_max :]}"


class Restart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the next process would have to do if this one died now."""

    ms: int = 0
    """Estimated time to load the state and read the logs."""
    replay_bytes: int = 0
    """Bytes of the turn log to replay."""
    answered: int = 0
    """Calls that were answered, and that only its log has. A takeover in place of the restart would undo them."""
