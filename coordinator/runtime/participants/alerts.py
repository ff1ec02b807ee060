"""Alerts of participants (`protocol.control.alerts`) as JSON and as events, each with what to do about it."""

from __future__ import annotations

import shlex
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from protocol.control.alerts import (
    ASYNC_STANDBY,
    BLOCKED_LOOP,
    CANNOT_WAKE,
    DATABASE_AWAY,
    DEAD_LETTERS,
    DEADLOCK,
    DISK_FULL,
    FAILED_START,
    GAP,
    HELD_MESSAGE,
    INCOMPLETE_HISTORY,
    KINDS,
    LOST_INPUT,
    MISSING_AGENT,
    MISSING_CODE,
    NOT_JOINED,
    OUTPUT_IN_DOUBT,
    RETRYING,
    RULE_BROKEN,
    RULE_UNKNOWN,
    STOPPED,
    SUSPENDED,
    UNDONE_CALLS,
    UNREACHABLE_PEER,
    UNSAVED_FILES,
    Alert,
    Alerts,
    one_line,
)
from protocol.limits import ALERTS_LISTED_MAX, PARTICIPANTS_MAX
from protocol.system.disk_space import WAY_OUT

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

LISTED_MAX: Final = 100
"""Alerts of one kind that the cluster's status names. It names as many participants whose alerts are not known."""
KINDS_MAX: Final = 32
"""Kinds that are taken from one heartbeat."""


class Words(NamedTuple):
    """What people are told about a kind of alert."""

    one: str
    many: str
    hint: str


_WORDS: Final = {
    DISK_FULL: Words("full or failing disk", "full or failing disks", WAY_OUT),
    DATABASE_AWAY: Words(
        "participant waits for its database",
        "participants wait for their database",
        "bring PostgreSQL back, promote its standby, or mend the network; {participant} then goes on by itself",
    ),
    BLOCKED_LOOP: Words(
        "blocked event loop",
        "blocked event loops",
        "no other agent of {participant} runs meanwhile; await the slow call, or use `@handler(blocking=True)`",
    ),
    UNREACHABLE_PEER: Words(
        "channel does not work",
        "channels do not work",
        "messages between {participant} and {peer} wait; mend the network or the broker, "
        "or give each an address that the other can reach, with `listen=` and `advertise=`",
    ),
    NOT_JOINED: Words(
        "worker has not joined",
        "workers have not joined",
        "the log of {participant} says why. Workers must reach each other on both ports: check the firewall, "
        "`listen=`, `advertise=` and `http=`. On a platform without a private network, run only one worker",
    ),
    RULE_BROKEN: Words(
        "broken rule",
        "broken rules",
        "`cleancut rules list` leads to the tasks that have broken it",
    ),
    RULE_UNKNOWN: Words(
        "rule is not known to hold",
        "rules are not known to hold",
        "see the log of {participant}, or start it; `cleancut rules forget {rule}` removes a rule that nobody has any more",
    ),
    FAILED_START: Words(
        "agent cannot start",
        "agents cannot start",
        "it is tried until it succeeds; mend what it calls, or restart {participant} with corrected code",
    ),
    MISSING_CODE: Words(
        "agent waits for newer code",
        "agents wait for newer code",
        "deploy the code that it needs again; {agent} keeps its state and messages, and resumes by itself",
    ),
    CANNOT_WAKE: Words(
        "agent cannot wake",
        "agents cannot wake",
        "its messages wait; mend the store (`cleancut store check`) or the code, or give it up: `cleancut agent forget {agent}`",
    ),
    STOPPED: Words("stopped agent", "stopped agents", "mend the cause, then `cleancut agent resume {agent}`"),
    DEAD_LETTERS: Words(
        "dead letter",
        "dead letters",
        "`cleancut dead-letters list --agent {agent}` says why; mend that, then `cleancut dead-letters retry --agent {agent}`",
    ),
    OUTPUT_IN_DOUBT: Words(
        "output in doubt",
        "outputs in doubt",
        "it is not sent again; the log of {participant} has each key, so look them up at the service",
    ),
    UNDONE_CALLS: Words(
        "answered call was undone",
        "answered calls were undone",
        "their callers may hold replies that count no more: post each again with its token, and compare; "
        "the logs of {participant} and of the leader have all tokens",
    ),
    GAP: Words(
        "gap in what a participant knows of steps",
        "gaps in what participants know of steps",
        "check with the outside world what was done in that time, then `cleancut effects close-gap {gap}`; "
        "add --release to run the steps that only the gap has blocked",
    ),
    ASYNC_STANDBY: Words(
        "participant's commits wait for no standby",
        "participants' commits wait for no standby",
        "a failover may lose what was acknowledged: set synchronous_standby_names, and synchronous_commit=on",
    ),
    LOST_INPUT: Words(
        "participant may have lost input",
        "participants may have lost input",
        "send again what {participant} had acknowledged: with its token, input that is not lost is not taken twice. "
        "This alert ends after a day, or when {participant} is restarted",
    ),
    DEADLOCK: Words(
        "circle of calls",
        "circles of calls",
        "the call of {agent} has failed, so that the others go on; let one of them use `ctx.send` in place of `ctx.call`",
    ),
    SUSPENDED: Words(
        "suspended agent",
        "suspended agents",
        "their state and messages are kept, and they resume when a participant runs the code that {participant} had "
        "(a renamed kind needs `renamed_from=`); "
        "`cleancut epoch restore latest --allow-unclaimed` discards them, and rolls the whole cluster back",
    ),
    MISSING_AGENT: Words(
        "message waits for an agent that nobody hosts",
        "messages wait for agents that nobody hosts",
        "start a participant that hosts {agent}; if the name is wrong, correct the sender, too",
    ),
    HELD_MESSAGE: Words(
        "agent holds a message for another version of the code",
        "agents hold a message for another version of the code",
        "finish the rollout, or repeat it if it was undone: {agent} continues on a worker with that code",
    ),
    UNSAVED_FILES: Words(
        "agent has files that are not saved",
        "agents have files that are not saved",
        "they stay in the folder, but cannot be undone and do not follow {agent} to another worker. "
        "Delete or ignore them, or raise bytes_max=",
    ),
    INCOMPLETE_HISTORY: Words(
        "participant's history is incomplete",
        "participants' histories are incomplete",
        "no agent's state is harmed; let the store take objects under history/ before you restart {participant}. "
        "After a loss this alert ends in a day, or with that restart",
    ),
    RETRYING: Words(
        "message waits for a retry",
        "messages wait for a retry",
        "it is tried again by itself; the program's log (process {participant}) has the traceback",
    ),
}


def words_of(kind: str) -> Words:
    """The words for a kind, also for an unknown one."""
    return _WORDS.get(kind) or Words(kind, kind, "see the log of {participant}")


def counted(kind: str, count: int) -> str:
    """``3 dead letters``."""
    words = words_of(kind)
    return f"{count} {words.one if count == 1 else words.many}"


def bounded(alerts: Alerts) -> Alerts:
    """What a participant has sent, cut to the limits that it should have kept."""
    totals = {kind: count for kind, count in alerts.totals.items() if count > 0 and kind == one_line(kind, 40)}
    totals = dict(list(totals.items())[:KINDS_MAX])
    listed = Alerts().plus(
        replace(
            one, agent=one_line(one.agent), sender=one_line(one.sender), peer=one_line(one.peer), gap=one_line(one.gap)
        )
        for one in alerts.listed[: KINDS_MAX * ALERTS_LISTED_MAX]
        if one.kind in totals
    )
    return Alerts(listed=listed.listed, totals=totals)


def alert(participant: str, found: Alert) -> dict[str, Any]:
    """Something that holds work up, and what to do about it."""
    hint = words_of(found.kind).hint.format(
        participant=participant,
        agent=shlex.quote(found.agent),
        peer=found.peer,
        gap=shlex.quote(found.gap),
        rule=shlex.quote(found.detail.partition(" ")[0]),
    )
    return {
        # disk-full, database-away, blocked-loop, unreachable-peer, not-joined, rule-broken, rule-unknown, failed-start, missing-code, cannot-wake, stopped, dead-letters, output-in-doubt, gap, lost-input, undone-calls, deadlock, suspended, missing-agent, held-message, unsaved-files, incomplete-history, async-standby or retrying
        "kind": found.kind,
        "participant": participant,  # that reports it
        "agent": found.agent or None,  # that it concerns; null: none
        "count": found.count,  # messages, or 1
        "sender": found.sender or None,  # of the first message to a missing agent
        "peer": found.peer or None,  # the participant that is not heard
        "gap": found.gap or None,  # the name with which a gap is closed
        "detail": found.detail,  # the facts, in words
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
        for each in reported.listed:
            by_kind.setdefault(each.kind, []).append((participant, each))
    parts = [counted(kind, count) for kind, count in totals.items() if count]
    if unknown:
        parts.append(not_known(unknown, len(unknown)))
    return {
        "summary": "; ".join(parts),  # in words; empty if all is known and there is no alert
        "totals": totals,  # kind -> sum of the counts of its alerts, listed or not
        # the most urgent kind first; at most 100 of each kind, and 20 of these from one participant
        "listed": [alert(*each) for found in by_kind.values() for each in found[:LISTED_MAX]],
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
        tell: Takes events: kind, and details by name.
    """

    def __init__(self, tell: Callable[[str, dict[str, Any]], None]) -> None:
        self._tell = tell
        self._raised: dict[str, dict[tuple[str, str, str | None, str | None], int]] = {}
        """Source -> (kind, participant, agent, peer) -> count."""

    def reported(self, source: str, document: Mapping[str, Any]) -> None:
        """Take a document of `alerts`. Its source is a participant, or "" for the whole cluster."""
        before = self._raised.pop(source, {})
        now: dict[tuple[str, str, str | None, str | None], int] = {}
        unlisted = Counter(document["totals"])
        for each in document["listed"]:
            kind = each["kind"]
            key = kind, each["participant"], each["agent"], each["peer"]
            now[key] = each["count"]
            unlisted[kind] -= each["count"]
            if key not in before or (kind == DEAD_LETTERS and each["count"] > before[key]):
                self._tell("alert-raised", {"alert": kind, **{name: each[name] for name in each if name != "kind"}})
        for key, count in before.items():
            kind, participant, agent, peer = key
            if key in now:
                continue
            if unlisted[kind] <= 0 and participant not in document["unknown"]:
                about = {"agent": agent} if peer is None else {"agent": agent, "peer": peer}
                self._tell("alert-cleared", {"alert": kind, "participant": participant, **about})
            elif len(now) < KINDS_MAX * LISTED_MAX:
                now[key] = count  # it may go on, out of sight
        if now:
            self._raised[source] = now
        if len(self._raised) > PARTICIPANTS_MAX:
            del self._raised[next(iter(self._raised))]
