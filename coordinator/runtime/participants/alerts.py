"""Formats participants' alerts as JSON and events for the coordinator's API, each with advice for the operator."""

from __future__ import annotations

import shlex
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from protocol.control.alerts import (
    ASYNC_STANDBY,
    BLOCKED_LOOP,
    CANNOT_WAKE,
    DAMAGED_EPOCH,
    DATABASE_UNAVAILABLE,
    DEAD_LETTERS,
    DEADLOCK,
    DEADLOCKED,
    DISK_FULL,
    FAILED_START,
    FULL_EPOCH_OVERDUE,
    GAP,
    HELD_AGENT,
    HELD_MESSAGE,
    INCOMPLETE_HISTORY,
    KINDS,
    LOST_INPUT,
    MAX_STEPS,
    MISSING_AGENT,
    MISSING_CODE,
    NOT_JOINED,
    OPEN_FILES,
    OUTPUT_IN_DOUBT,
    PAUSED_LIMIT,
    PROGRAM_MISTAKE,
    RECORDS_AT_RISK,
    RECORDS_GONE,
    RETRYING,
    RULE_BROKEN,
    RULE_UNKNOWN,
    SAVEPOINT_INPUT,
    SINK_FAILING,
    SOURCE_UNAVAILABLE,
    STEP_IN_DOUBT,
    STOPPED,
    SUSPENDED,
    TIED_AGENT,
    UNDERREPLICATED_JOURNAL,
    UNDONE_CALLS,
    UNDONE_EFFECTS,
    UNREACHABLE_PEER,
    UNSAVED_FILES,
    WORKER_CERTIFICATE,
    Alert,
    Alerts,
    one_line,
)
from protocol.limits import ALERTS_LISTED_MAX, PARTICIPANTS_MAX
from protocol.system.disk_space import DESCRIPTOR_REMEDY, REMEDY

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

LISTED_MAX: Final = 100
"""Maximum number of alerts per kind, and of participants with unknown alerts, listed in the status."""
KINDS_MAX: Final = 64
"""Kinds that are taken from one heartbeat."""


class AlertText(NamedTuple):
    """The singular label, plural label and hint for a kind of alert."""

    one: str
    many: str
    hint: str


_TEXTS: Final = {
    DISK_FULL: AlertText("full or failing disk", "full or failing disks", REMEDY),
    OPEN_FILES: AlertText("participant can open no file", "participants can open no file", DESCRIPTOR_REMEDY),
    DATABASE_UNAVAILABLE: AlertText(
        "participant waits for its database",
        "participants wait for their database",
        "restart PostgreSQL, promote its standby, or fix the network; {participant} then resumes automatically",
    ),
    BLOCKED_LOOP: AlertText(
        "blocked event loop",
        "blocked event loops",
        "no other agent of {participant} runs meanwhile; await the slow call, or use `@handler(blocking=True)`",
    ),
    UNREACHABLE_PEER: AlertText(
        "channel does not work",
        "channels do not work",
        "messages between {participant} and {peer} wait; fix the network or the broker, "
        "or give each an address that the other can reach, with `listen=` and `advertise=`",
    ),
    NOT_JOINED: AlertText(
        "worker has not joined",
        "workers have not joined",
        "the log of {participant} says why. Workers need the same `transport=` and `store=`. Without a broker they "
        "must reach each other's ports: check the firewall, `listen=`, `advertise=` and `http=`. "
        "On a platform without a private network, run only one worker",
    ),
    RULE_BROKEN: AlertText(
        "broken rule",
        "broken rules",
        "`cleancut rules list` shows how to find the tasks that broke it",
    ),
    RULE_UNKNOWN: AlertText(
        "rule is not known to hold",
        "rules are not known to hold",
        "see the log of {participant}, or start it; `cleancut rules forget {name}` removes a rule that "
        "nobody has any more",
    ),
    FAILED_START: AlertText(
        "agent cannot start",
        "agents cannot start",
        "it is tried until it succeeds; fix what it calls, or restart {participant} with corrected code",
    ),
    MISSING_CODE: AlertText(
        "agent waits for newer code",
        "agents wait for newer code",
        "deploy the code that it needs again; {agent} keeps its state and messages, and resumes by itself",
    ),
    CANNOT_WAKE: AlertText(
        "agent cannot wake",
        "agents cannot wake",
        "its messages wait; fix the store (`cleancut store check`) or the code, or give it up: "
        "`cleancut agent forget {agent}`",
    ),
    DAMAGED_EPOCH: AlertText(
        "participant has state that the store may have lost",
        "participants have state that the store may have lost",
        "do not kill {participant}: the next epoch writes its state again; `cleancut epoch trigger` says why it fails",
    ),
    FULL_EPOCH_OVERDUE: AlertText(
        "full epoch is overdue",
        "full epochs are overdue",
        "remove the cause, or raise `cleancut policy set --deadline`; then run `cleancut epoch trigger --full`",
    ),
    STOPPED: AlertText(
        "stopped agent",
        "stopped agents",
        "fix the cause, then `cleancut agent resume {agent}`; to give its turn up, see `cleancut turns list`",
    ),
    DEAD_LETTERS: AlertText(
        "dead letter",
        "dead letters",
        "`cleancut dead-letters list --agent {agent}` says why; fix that, then "
        "`cleancut dead-letters retry --agent {agent}`, or `drop` those that are not needed",
    ),
    OUTPUT_IN_DOUBT: AlertText(
        "output in doubt",
        "outputs in doubt",
        "it is not sent again; the log of {participant} has each key, so look them up at the service",
    ),
    RECORDS_GONE: AlertText(
        "split stopped at deleted records",
        "splits stopped at deleted records",
        "to accept the loss and read what is left, run `cleancut sources continue {agent}`",
    ),
    RECORDS_AT_RISK: AlertText(
        "source may be missing records",
        "sources may be missing records",
        "the broker's log says whether it has dropped messages: if so, have them published again",
    ),
    SOURCE_UNAVAILABLE: AlertText(
        "split of a source cannot be read",
        "splits of sources cannot be read",
        "check the broker and the source's settings; reading continues by itself, and `cleancut sources` shows the lag",
    ),
    SINK_FAILING: AlertText(
        "sink keeps failing",
        "sinks keep failing",
        "check its destination and its settings; the outputs are kept, and delivery continues by itself",
    ),
    UNDONE_CALLS: AlertText(
        "answered call was undone",
        "answered calls were undone",
        "their callers may hold replies that are no longer valid: post each again with its token, and compare; "
        "the logs of {participant} and of the leader have all tokens",
    ),
    GAP: AlertText(
        "gap in a participant's step records",
        "gaps in participants' step records",
        "check in the external systems what ran during that time, then `cleancut steps close-gap {gap}`; "
        "add --release to run the steps that only the gap has blocked",
    ),
    WORKER_CERTIFICATE: AlertText(
        "participant needs a renewed certificate",
        "participants need a renewed certificate",
        "replace the file with a renewed one, and restart {participant}",
    ),
    ASYNC_STANDBY: AlertText(
        "participant's commits wait for no standby",
        "participants' commits wait for no standby",
        "a failover may lose what was acknowledged: set synchronous_standby_names, and synchronous_commit=on",
    ),
    UNDERREPLICATED_JOURNAL: AlertText(
        "sink's journal has too few replicas",
        "sinks' journals have too few replicas",
        "the loss of a broker may stop the sink or repeat outputs: add replicas with kafka-reassign-partitions.sh, "
        "and do not delete the journal",
    ),
    LOST_INPUT: AlertText(
        "participant may have lost input",
        "participants may have lost input",
        "resend the input that {participant} had acknowledged, with the same tokens, so that duplicates are ignored. "
        "This alert ends after a day, or when {participant} is restarted",
    ),
    SAVEPOINT_INPUT: AlertText(
        "savepoint is losing its later input",
        "savepoints are losing their later input",
        "without that input a restore needs allow_lost_input: raise input_log_bytes_max of {participant} in time, "
        "or take a newer savepoint and `cleancut epoch unpin` this one",
    ),
    DEADLOCK: AlertText(
        "cycle of calls",
        "cycles of calls",
        "the call of {agent} was failed to break the deadlock; make one agent use `ctx.send` instead of `ctx.call`",
    ),
    TIED_AGENT: AlertText(
        "agent cannot leave a drained host",
        "agents cannot leave a drained host",
        "its shard stays at {participant} until then, or until `cleancut participants undrain {participant}` ends the "
        "drain. With effects=redis://... from the start, all shards can move",
    ),
    SUSPENDED: AlertText(
        "suspended agent",
        "suspended agents",
        "their state and messages are kept, and they resume when a participant runs the code that {participant} had "
        "(a renamed class keeps its old `kind=`); "
        "`cleancut agent forget --match 'KIND/*'` deletes a kind that was removed from `hosts=`; "
        "`cleancut epoch restore latest --allow-unclaimed` discards named agents too, and rolls the whole cluster back",
    ),
    MISSING_AGENT: AlertText(
        "message waits for an agent that nobody hosts",
        "messages wait for agents that nobody hosts",
        "start a participant that hosts {agent}; if the name is wrong, correct the sender, too",
    ),
    HELD_MESSAGE: AlertText(
        "agent holds a message for another version of the code",
        "agents hold a message for another version of the code",
        "{agent} continues on a worker with fitting code: finish the rollout, or roll it back if it has edited an open "
        "turn. For such a turn, `cleancut turns accept {agent}` accepts the new code, and "
        "`cleancut turns end {agent}` ends it without its cleanup; both show a preview first",
    ),
    PAUSED_LIMIT: AlertText(
        "step waits for a paused limit",
        "steps wait for a paused limit",
        "run `cleancut limits resume {name}`; `cleancut limits list` also shows the backlog behind these steps",
    ),
    MAX_STEPS: AlertText(
        "participant has been at max_steps for over a minute",
        "participants have been at max_steps for over a minute",
        "look for steps that hang with `cleancut steps list`; otherwise raise max_steps=, or add workers",
    ),
    PROGRAM_MISTAKE: AlertText(
        "mistake in the program", "mistakes in the program", "correct the code as described, and restart {participant}"
    ),
    UNSAVED_FILES: AlertText(
        "agent has files that are not saved",
        "agents have files that are not saved",
        "they stay in the folder, but cannot be undone and do not follow {agent} to another worker. "
        "Delete or ignore them, or raise bytes_max=",
    ),
    INCOMPLETE_HISTORY: AlertText(
        "participant's history is incomplete",
        "participants' histories are incomplete",
        "no agent's state is harmed; make history/ in the store writable before you restart {participant}. "
        "After a loss this alert ends in a day, or with that restart",
    ),
    DEADLOCKED: AlertText(
        "cycle of calls waits for a person",
        "cycles of calls wait for a person",
        "cancel one of its turns, as with `cleancut agent cancel {agent}`, or end it without its cleanup, with "
        "`cleancut turns end {agent}`, which lists its side effects; "
        "in the code, let one agent use `ctx.send` instead of `ctx.call`",
    ),
    HELD_AGENT: AlertText(
        "agent is held by a half-done turn",
        "agents are held by a half-done turn",
        "its other messages wait until a retry succeeds, by default within a minute of the fix. `cleancut agent "
        "cancel {agent}` gives the turn up, and the state then lacks its side effects. "
        "If its messages are independent of each other, declare `failure = Retry(attempts=20, overtake=True)`",
    ),
    STEP_IN_DOUBT: AlertText(
        "step in doubt that no turn waits for",
        "steps in doubt that no turn waits for",
        "check whether it took effect, and record that with `cleancut steps settle {name}`; "
        "`cleancut steps list --in-doubt` shows all. Declare a step that only reads as `repeatable=True`, "
        'and such a tool as "repeat" in `cut_off=`',
    ),
    UNDONE_EFFECTS: AlertText(
        "side effect is missing from its agent's state",
        "side effects are missing from their agents' state",
        "a rollback undid its turn, and no turn has reached it again; see `cleancut turns list {agent}` and "
        "`cleancut steps list --agent {agent}`, and reverse the effect or correct the state",
    ),
    RETRYING: AlertText(
        "message waits for a retry",
        "messages wait for a retry",
        "it is retried automatically; the program's log (process {participant}) has the traceback",
    ),
}


def text_of(kind: str) -> AlertText:
    """Return the labels and hint for a kind, with a fallback for unknown kinds."""
    return _TEXTS.get(kind) or AlertText(kind, kind, "see the log of {participant}")


def counted(kind: str, count: int) -> str:
    """Format a count with its label, such as ``3 dead letters``."""
    words = text_of(kind)
    return f"{count} {words.one if count == 1 else words.many}"


def bounded(alerts: Alerts) -> Alerts:
    """Truncate a participant's alerts to the protocol's limits."""
    totals = {kind: count for kind, count in alerts.totals.items() if count > 0 and kind == one_line(kind, 40)}
    totals = dict(list(totals.items())[:KINDS_MAX])
    listed = Alerts().plus(
        replace(
            item,
            agent=one_line(item.agent),
            sender=one_line(item.sender),
            peer=one_line(item.peer),
            gap=one_line(item.gap),
        )
        for item in alerts.listed[: KINDS_MAX * ALERTS_LISTED_MAX]
        if item.kind in totals
    )
    return Alerts(listed=listed.listed, totals=totals)


def alert(participant: str, reported: Alert) -> dict[str, Any]:
    """A condition that blocks work, and its remedy."""
    hint = text_of(reported.kind).hint.format(
        participant=participant,
        agent=shlex.quote(reported.agent),
        peer=reported.peer,
        gap=shlex.quote(reported.gap),
        name=shlex.quote(reported.name),
    )
    return {
        # disk-full, open-files, database-away, damaged-epoch, blocked-loop, unreachable-peer, not-joined, rule-broken, rule-unknown, failed-start, missing-code, cannot-wake, stopped, held-agent, deadlocked, dead-letters, step-in-doubt, output-in-doubt, records-gone, records-at-risk, source-unavailable, sink-failing, gap, lost-input, undone-calls, undone-effects, deadlock, suspended, tied-agent, missing-agent, held-message, paused-limit, max-steps, program-mistake, unsaved-files, incomplete-history, full-epoch-overdue, savepoint-input, worker-certificate, async-standby, few-replicas or retrying  # noqa: E501, RUF100 - the docs generator reads one line
        "kind": reported.kind,
        "participant": participant,  # the reporting participant
        "agent": reported.agent or None,  # the affected agent, if any
        "count": reported.count,  # number of messages, or 1
        "sender": reported.sender or None,  # sender of the first message to a missing agent
        "peer": reported.peer or None,  # the unreachable participant
        "gap": reported.gap or None,  # the name with which a gap is closed
        "detail": reported.detail,  # description
        "hint": hint,  # what to do
    }


def alerts(known: Mapping[str, Alerts], unknown: Mapping[str, str]) -> dict[str, Any]:
    """The alerts of the whole cluster.

    Args:
        known: Participant -> its alerts.
        unknown: Participant -> why its alerts are not known.
    """
    totals = dict.fromkeys(KINDS, 0)
    by_kind: dict[str, list[tuple[str, Alert]]] = {kind: [] for kind in KINDS}
    for participant, reported in known.items():
        for kind, count in reported.totals.items():
            totals[kind] = totals.get(kind, 0) + count
        for item in reported.listed:
            by_kind.setdefault(item.kind, []).append((participant, item))
    parts = [counted(kind, count) for kind, count in totals.items() if count]
    if unknown:
        parts.append(not_known(unknown, len(unknown)))
    return {
        "summary": "; ".join(parts),  # description; empty if all is known and there is no alert
        "totals": totals,  # kind -> sum of the counts of its alerts, listed or not
        # the most urgent kind first; at most 100 of each kind, and 20 of these from one participant
        "listed": [alert(*pair) for pairs in by_kind.values() for pair in pairs[:LISTED_MAX]],
        "unknown": dict(list(unknown.items())[:LISTED_MAX]),  # participant -> why its alerts are not known
        "unknown_count": len(unknown),  # how many such participants there are
    }


def not_known(unknown: Mapping[str, str], count: int) -> str:
    """Names the first participants whose alerts are not known."""
    named = [f"{participant} ({why})" for participant, why in list(unknown.items())[:5]]
    return f"not known of {', '.join(named)}" + (f" and {count - len(named)} more" if count > len(named) else "")


class AlertEvents:
    """Makes the events ``alert-raised`` and ``alert-cleared`` by comparing each report with the one before.

    Args:
        tell: Called with the kind and details of each event.
    """

    def __init__(self, tell: Callable[[str, dict[str, Any]], None]) -> None:
        self._emit = tell
        self._raised: dict[str, dict[tuple[str, str, str | None, str | None], int]] = {}
        """Source -> (kind, participant, agent, peer) -> count."""

    def reported(self, source: str, document: Mapping[str, Any]) -> None:
        """Take a document of `alerts`. Its source is a participant, or "" for the whole cluster."""
        before = self._raised.pop(source, {})
        current: dict[tuple[str, str, str | None, str | None], int] = {}
        unlisted = Counter(document["totals"])
        for row in document["listed"]:
            kind = row["kind"]
            key = kind, row["participant"], row["agent"], row["peer"]
            current[key] = row["count"]
            unlisted[kind] -= row["count"]
            if key not in before or (kind == DEAD_LETTERS and row["count"] > before[key]):
                self._emit("alert-raised", {"alert": kind, **{name: row[name] for name in row if name != "kind"}})
        for key, count in before.items():
            kind, participant, agent, peer = key
            if key in current:
                continue
            if unlisted[kind] <= 0 and participant not in document["unknown"]:
                about = {"agent": agent} if peer is None else {"agent": agent, "peer": peer}
                self._emit("alert-cleared", {"alert": kind, "participant": participant, **about})
            elif len(current) < KINDS_MAX * LISTED_MAX:
                current[key] = count  # it may still be active, just not listed
        if current:
            self._raised[source] = current
        if len(self._raised) > PARTICIPANTS_MAX:
            del self._raised[next(iter(self._raised))]
