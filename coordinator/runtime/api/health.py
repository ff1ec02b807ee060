"""Derives health checks from the status document. `status`, `doctor`, the metrics and the web page all share them.

`elections` counts recent elections, because each briefly delays epochs and input but leaves no other trace.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from coordinator.certificate_expiry import RENEW
from coordinator.restart_estimate import describe_restart
from coordinator.runtime.api.alerts import alert_checks
from protocol.control.alerts import NOT_JOINED
from protocol.control.embedded import COORDINATOR_ID
from protocol.control.work import describe_needs, describe_work
from protocol.system.disk_space import DESCRIPTOR_REMEDY, REMEDY

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from coordinator.runtime.api.metrics import Exposition

RESTORING_MS_MAX: Final = 5_000
"""Agents are paused during a rollback, so one that takes longer than this fails the check."""
NAMED_MAX: Final = 6
_RECOVERY_STATES: Final = ("running", "waiting", "restoring", "stopped", "failed")

REPORT_THRESHOLD: Final = 3
"""Number of elections in ten minutes from which they are reported."""
TOO_MANY_IN_A_MINUTE: Final = 5
"""Starting a cluster of three coordinators and restarting each one causes at most four elections."""
TOO_MANY_IN_TEN_MINUTES: Final = 10
_MINUTE_MS: Final = 60_000

_RENEWAL_HINTS: Final = {
    "key": "run `cleancut keys participant NAME --into DIR`, and restart its workers one at a time with the new key; "
    "if it is not needed: `cleancut keys revoke NAME`",
    "token": "run `cleancut keys renew NAME`, and deploy the new token; "
    "if it is not needed: `cleancut keys revoke NAME`",
    "certificate": RENEW,
}


def check(name: str, ok: bool, detail: str, hint: str) -> dict[str, Any]:  # noqa: FBT001 (four plain facts)
    """The result of one health check."""
    return {
        "name": name,  # name of the check
        "ok": ok,  # whether it has passed
        "detail": detail,  # what was found
        "hint": "" if ok else hint,  # what to do
    }


def cluster_checks(status: dict[str, Any]) -> list[dict[str, Any]]:
    """All checks. Every view takes its problems from this list, so add a new check here and nowhere else."""
    return [
        *group_checks(status),
        *_ledger_checks(status),
        *status.get("coordinator_checks", ()),
        *_expiry_checks(status.get("expiries", [])),
    ]


def _ledger_checks(status: dict[str, Any]) -> list[dict[str, Any]]:
    """The checks that need a current ledger, causes before their effects."""
    if not status.get("caught_up", True):
        detail = "has not caught up since this coordinator's start"
        return [check("replica", ok=False, detail=detail, hint="check that a quorum of coordinators is running")]
    alone = _is_folder_mode(status)
    recovery = _recovery(status["recovery"], alone=alone)
    epochs = _epochs(status["epochs"])
    checks = [_participants(status), *_replaced(status.get("participants_replaced") or []), recovery]
    if recovery["ok"] or not epochs["ok"]:  # no epoch is taken while recovery waits
        checks.append(epochs)
    if status["participants"]["up"] is None:  # without a leader, passing checks may be stale
        checks = [result for result in checks if not result["ok"]]
    return [
        *_elections(status.get("elections")),
        *checks,
        *_retention(status.get("retention")),
        *_restart(status.get("restarts") or [], alone=alone),
        *_waiting(status),
        *_work(status),
        *alert_checks(status.get("alerts")),
    ]


def failed_checks(status: dict[str, Any]) -> list[dict[str, Any]]:
    """The checks that fail."""
    return [result for result in cluster_checks(status) if not result["ok"]]


def has_quorum(status: dict[str, Any]) -> bool:
    """Whether more than half of the coordinators are reached."""
    return 2 * sum(bool(voter["up"]) for voter in _voters(status)) > len(_voters(status))


def _is_folder_mode(status: dict[str, Any]) -> bool:
    return [member["id"] for member in status["coordinators"]] == [COORDINATOR_ID]


def _voters(status: dict[str, Any]) -> list[dict[str, Any]]:
    return [member for member in status["coordinators"] if member.get("role", "voter") == "voter"]


def group_checks(status: dict[str, Any]) -> list[dict[str, Any]]:
    """The checks of the coordinators."""
    leader = status["leader"]
    count = len(status["coordinators"])
    quorum = has_quorum(status)
    down = [member["id"] for member in status["coordinators"] if not member["up"]]
    if _is_folder_mode(status):
        leadership = "the program runs" if leader else "the program is not running"
    elif count == 1 and "raft" not in status["coordinators"][0]:
        leadership = f"{leader} leads in term {status['term']}" if leader else "no worker has the lease in the database"
        return [
            check(
                "leader",
                leader is not None,
                leadership,
                "a worker must be running, and be able to write to the database",
            )
        ]
    elif not quorum:
        voters = len(_voters(status))
        leadership = (
            f"no quorum: {voters // 2 + 1} of {voters} coordinators are needed; epochs and rollbacks are blocked"
        )
    else:
        leadership = (
            f"{leader} leads in term {status['term']}"
            if leader
            else "no leader: an election is in progress, or there is no quorum"
        )
    reached = f"{count - len(down)} of {count} up" + (f"; not reached: {_names(down)}" if down else "")
    hint = "more than half of the coordinators must run and reach each other on their raft addresses"
    full = [
        f"{member['id']} waits for its disk ({member['disk_full']})"
        for member in status["coordinators"]
        if "disk_full" in member
    ]
    journal_hint = f"{REMEDY}. If too many files are open, {DESCRIPTOR_REMEDY}"
    return [
        *(check("journal", ok=False, detail=detail, hint=journal_hint) for detail in full),
        check("leader", quorum and leader is not None, leadership, hint),
        check("coordinators", not down, reached, "restart them, and check their logs for a crash or a full disk"),
    ]


def _elections(counts: dict[str, Any] | None) -> list[dict[str, Any]]:
    if counts is None or not counts["summary"]:
        return []
    hint = (
        "check for coordinator crashes and packet loss; "
        'for machines or disks that stall, set `timing = "slow"` in their settings'
    )
    return [check("elections", not counts["frequent"], counts["summary"], hint)]


def _replaced(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """List replaced participants. One fails the check if it may still run its agents, or may hold input."""
    if not rows:
        return []
    rows = sorted(rows, key=lambda row: (not row["may_hold_input"], not row["may_run"]))
    first = rows[0]
    named = [
        f"{row['id']} at {row['address']} (lost at {_format_time(row['lost_at_ms'])}"
        f"{', may still run' if row['may_run'] else ''})"
        for row in rows[:NAMED_MAX]
    ]
    detail = f"the cluster continues without {_names(named, len(rows))}"
    forget = f"`cleancut participants forget {first['id']}`"
    hint = f"fix its network or restart it; if it is gone permanently: {forget}"
    if first["may_hold_input"]:
        holders = _names([row["id"] for row in rows if row["may_hold_input"]])
        detail += f". Input that {holders} had acknowledged since the last epoch may be in no state and no total yet"
        hint = (
            "fix its network, or start it again with its id and its folder, and that input is handled. If its disk "
            f"is gone, send the input again with the same tokens, and run {forget}"
        )
    return [check("replaced", not (first["may_run"] or first["may_hold_input"]), detail, hint)]


def _participants(status: dict[str, Any]) -> dict[str, Any]:
    counts = status["participants"]
    up = counts["up"]
    down = status.get("participants_down")
    lost = status.get("participants_lost")
    expected = _expected(status)
    if up is None:
        detail = f"not known how many of {expected} are up"
    else:
        detail = f"{up} of {expected} up" if expected or status["topology"] or lost else "no participants yet"
    if lost and not counts["count"]:
        detail = f"all are gone; lost: {_names(lost)}"
    elif down:
        detail += f"; down: {_names(down)}"
    if not_joined := (status.get("alerts") or {}).get("totals", {}).get(NOT_JOINED):
        detail += f"; {not_joined} more running, but not joined"
    hint = "start them again; `cleancut participants` and their logs say why they are gone"
    if up is None and not down:
        hint = "unknown without a leader"
    return check("participants", up == expected and bool(up or not lost), detail, hint)


def _expected(status: dict[str, Any]) -> int:
    counts = status["participants"]
    return int(status.get("participants_expected", max(counts["count"], counts["members"])))


def _recovery(recovery: dict[str, Any], *, alone: bool) -> dict[str, Any]:
    state = recovery["state"]
    since = recovery.get("since_ms")
    until = recovery.get("until_ms")
    detail = state + (f" since {_format_time(since)}" if since else "")
    if until:
        detail += f", until {_format_time(until)}"
    elif "until_ms" in recovery and state in {"waiting", "stopped", "failed"}:
        detail += ", with no deadline" if state == "waiting" else ", until an operator restores"
    if recovery["why"]:
        detail += f": {recovery['why']}"
    hint = {
        "waiting": "restart the lost participants; `cleancut epoch restore latest --check` previews a restore",
        "restoring": "wait until the agents have their state"
        if alone
        else "`cleancut status --incarnations` shows the progress",
    }.get(state, "look into the cause, then `cleancut epoch restore latest`")
    brief = state == "restoring" and (not since or time.time() * 1000 - since < RESTORING_MS_MAX)
    return check("recovery", state == "running" or brief, detail, hint)


def _epochs(epochs: dict[str, Any]) -> dict[str, Any]:
    for stuck in epochs.get("stuck", ()):
        hint = (
            "fix the store if it is failing; an epoch with damaged or missing parts is abandoned after a few seconds, "
            f"or immediately by `cleancut epoch abort {stuck['epoch']}`"
        )
        detail = f"epoch {stuck['epoch']} is sealed and cannot be committed: {stuck['why']}"
        return check("epochs", ok=False, detail=detail, hint=hint)
    failures = epochs["failures_in_a_row"]
    at = epochs.get("committed_at_ms")
    if epochs["newest_committed"]:
        last = f"the last commit was epoch {epochs['newest_committed']}" + (f", at {_format_time(at)}" if at else "")
    else:
        last = "none has committed yet" if epochs["newest"] else "no epochs yet"
    detail = f"{failures} aborted in a row; {last}" if failures else last
    return check("epochs", not failures, detail, f"`cleancut epoch why {epochs['newest']}` says what it waited for")


def _retention(retention: dict[str, Any] | None) -> list[dict[str, Any]]:
    if retention is None:
        return []
    if retention["trouble"]:
        detail = f"the store is not cleaned: {retention['trouble']}"
    elif retention["on"]:
        detail = f"epochs kept: {retention['kept']}"
    else:
        detail = "off, so the store grows; `cleancut policy set --keep-last 100` bounds it"
    return [
        check("retention", not retention["trouble"], detail, "cleanup resumes automatically once the cause is fixed")
    ]


def _restart(rows: list[dict[str, Any]], *, alone: bool) -> list[dict[str, Any]]:
    return [check("restart", ok=True, detail=describe_restart(row, alone=alone), hint="") for row in rows[:1]]


def _waiting(status: dict[str, Any]) -> list[dict[str, Any]]:
    """Check for work that needs a human. An open question passes, since the agent asks it by design."""
    waiting = status.get("waiting")
    alerts = status.get("alerts")
    checks = []
    if waiting and (waiting["count"] or (alerts and not alerts["unknown"])):
        count = waiting["count"]
        named = _names([row["agent"] for row in waiting["agents"]], count) or "No agent"
        detail = f"{named} {'need' if count > 1 else 'needs'} your decision."
        checks.append(check("decisions", not count, detail, "`cleancut steps list --in-doubt` shows the steps"))
    if waiting and waiting["questions"]:
        checks.append(
            check("questions", ok=True, detail=f"{waiting['questions']} open: `cleancut questions list`", hint="")
        )
    return checks


def _work(status: dict[str, Any]) -> list[dict[str, Any]]:
    """State the counts. These checks pass, because whatever is wrong with that work has a check of its own."""
    lines = [("work", describe_work(status.get("work"))), ("people", describe_needs(status.get("needs_people")))]
    return [check(name, ok=True, detail=detail, hint="") for name, detail in lines if detail]


def _expiry_checks(expiries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """One failure per kind that needs renewal. Certificates are also shown before that: no other command lists them."""
    checks = []
    for kind, hint in _RENEWAL_HINTS.items():
        rows = [row for row in expiries if row["kind"] == kind]
        due = [row["detail"] for row in rows if row["due"]]
        if due:
            checks.append(check(f"{kind}s", ok=False, detail=_names(due, separator="; "), hint=hint))
        elif rows and kind == "certificate":
            checks.append(check(f"{kind}s", ok=True, detail=rows[0]["detail"], hint=""))
    return checks


def add_health_metrics(out: Exposition, status: dict[str, Any]) -> None:
    """Add the health metrics. Unknown values are omitted rather than reported as 0."""
    counts = status["participants"]
    recovery = status["recovery"]
    waiting = status.get("waiting")
    out.gauge("problems", "Problems that `cleancut status` names.", len(status["problems"]))
    failing = {problem["name"]: 1 for problem in status["problems"]}
    out.gauges("problem", "1 for each problem that `cleancut status` names.", "name", failing)
    for kind in _RENEWAL_HINTS:
        ends = {row["name"]: row["ends_at_ms"] / 1000 for row in status["expiries"] if row["kind"] == kind}
        out.gauges(f"{kind}_expiry_timestamp_seconds", f"When each {kind} expires.", "name", ends)
    out.gauge("quorum", "1 if more than half of the coordinators are reached, and one leads.", int(status["quorum"]))
    out.gauge(
        "coordinators_up",
        "Coordinators that are reached.",
        sum(bool(member["up"]) for member in status["coordinators"]),
    )
    out.gauge("participants_expected", "Participants that should be up.", _expected(status))
    replaced = len(status.get("participants_replaced") or ())
    out.gauge("participants_replaced", "Lost participants that the cluster no longer waits for.", replaced)
    if elections := status.get("elections"):
        out.gauge("elections_recent", "Elections in the last ten minutes.", elections["last_ten_minutes"])
    if counts["up"] is not None:
        out.gauge("participants_up", "Participants that are connected to the leader.", counts["up"])
        states = {state: int(state == recovery["state"]) for state in _RECOVERY_STATES}
        out.gauges("recovery_state", "1 for the current recovery state.", "state", states)
    for name, text in (
        ("since", "When recovery began to wait, restore or stop."),
        ("until", "When recovery stops waiting."),
    ):
        if at := recovery.get(f"{name}_ms"):
            out.gauge(f"recovery_{name}_timestamp_seconds", text, at / 1000)
    if schedule := status.get("schedule"):
        out.gauge("epochs_idle", "1 if no epoch is due because nothing has changed.", int(schedule["idle"]))
    if work := status.get("work"):
        out.gauges("work", "Unfinished messages, by what they do.", "state", work)
        out.gauges("needs_people", "What waits for a person.", "what", status["needs_people"])
    if waiting is not None:
        out.gauge("agents_waiting", "Agents that wait until somebody settles a step.", waiting["count"])
        out.gauge("questions_open", "Questions that nobody has answered.", waiting["questions"])


def _names(names: list[str], count: int = 0, *, separator: str = ", ") -> str:
    shown = names[:NAMED_MAX]
    more = max(count, len(names)) - len(shown)
    return separator.join(shown) + (f" and {more} more" if more else "")


def _format_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


def elections(events: Iterable[Mapping[str, Any]], now_ms: int) -> dict[str, Any]:
    """Recent leader elections, counted from this coordinator's event buffer."""
    ages = [now_ms - event["at_ms"] for event in events if event["kind"] == "leader-elected"]
    last, ten = (sum(abs(age) < minutes * _MINUTE_MS for age in ages) for minutes in (1, 10))
    summary = f"{ten} in the last ten minutes, {last} of them in the last minute"
    return {
        "summary": summary if ten >= REPORT_THRESHOLD else "",  # description; empty if there were few
        "last_minute": last,  # elections in the last minute
        "last_ten_minutes": ten,  # elections in the last ten minutes
        # whether they are a problem
        "frequent": last >= TOO_MANY_IN_A_MINUTE or (last > 0 and ten >= TOO_MANY_IN_TEN_MINUTES),
    }
