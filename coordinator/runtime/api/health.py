"""Judges the cluster by its status. `status`, `doctor`, the metrics and the page all show this one verdict.

`elections` counts recent elections. Each one holds up epochs and input for a moment, and leaves no other trace once a leader is there.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from coordinator.restart_words import in_words
from coordinator.runtime.api.alerts import alert_checks
from protocol.control.alerts import NOT_JOINED
from protocol.control.embedded import COORDINATOR_ID
from protocol.system.disk_space import WAY_OUT

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from coordinator.runtime.api.metrics import Exposition

RESTORING_MS_MAX: Final = 5_000
"""No agent works during a rollback. One that takes longer is worth a look."""
NAMED_MAX: Final = 6
_RECOVERY_STATES: Final = ("running", "waiting", "restoring", "stopped", "failed")

WORTH_TELLING: Final = 3
"""Elections in ten minutes."""
TOO_MANY_IN_A_MINUTE: Final = 5
"""Starting a cluster, and then each of three coordinators again, takes four at most."""
TOO_MANY_IN_TEN_MINUTES: Final = 10
_MINUTE_MS: Final = 60_000


def check(name: str, ok: bool, detail: str, hint: str) -> dict[str, Any]:  # noqa: FBT001 (four plain facts)
    """One thing that was looked at."""
    return {
        "name": name,  # of the check
        "ok": ok,  # whether it has passed
        "detail": detail,  # what was found
        "hint": "" if ok else hint,  # what to do
    }


def cluster_checks(status: dict[str, Any]) -> list[dict[str, Any]]:
    """All checks of the cluster as a whole, causes before their effects."""
    alone = _runs_alone(status)
    recovery, epochs = _recovery(status["recovery"], alone=alone), _epochs(status["epochs"])
    found = [_participants(status), *_replaced(status.get("participants_replaced") or []), recovery]
    if recovery["ok"] or not epochs["ok"]:  # no epoch is taken while recovery waits
        found.append(epochs)
    if status["participants"]["up"] is None:  # no leader answers, so good news may be old
        found = [each for each in found if not each["ok"]]
    return [
        *group_checks(status),
        *_elections(status.get("elections")),
        *found,
        *_retention(status.get("retention")),
        *_restart(status.get("restarts") or [], alone=alone),
        *_waiting(status),
        *alert_checks(status.get("alerts")),
    ]


def failed_checks(status: dict[str, Any]) -> list[dict[str, Any]]:
    """The checks that fail."""
    return [each for each in cluster_checks(status) if not each["ok"]]


def has_quorum(status: dict[str, Any]) -> bool:
    """Whether more than half of the coordinators are reached."""
    return 2 * sum(bool(each["up"]) for each in _voters(status)) > len(_voters(status))


def _runs_alone(status: dict[str, Any]) -> bool:
    return [each["id"] for each in status["coordinators"]] == [COORDINATOR_ID]


def _voters(status: dict[str, Any]) -> list[dict[str, Any]]:
    return [each for each in status["coordinators"] if each.get("role", "voter") == "voter"]


def group_checks(status: dict[str, Any]) -> list[dict[str, Any]]:
    """The checks of the coordinators."""
    leader, count, quorum = status["leader"], len(status["coordinators"]), has_quorum(status)
    down = [each["id"] for each in status["coordinators"] if not each["up"]]
    if _runs_alone(status):
        who = "the program runs" if leader else "the program does not run"
    elif count == 1 and "raft" not in status["coordinators"][0]:
        who = f"{leader} leads in term {status['term']}" if leader else "no worker has the lease in the database"
        return [check("leader", leader is not None, who, "a worker must run, and be able to write to the database")]
    elif not quorum:
        who = f"no quorum: {len(_voters(status)) // 2 + 1} of {len(_voters(status))} coordinators are needed; no epoch or rollback is made"
    else:
        who = f"{leader} leads in term {status['term']}" if leader else "nobody leads: an election, or no quorum"
    reached = f"{count - len(down)} of {count} up" + (f"; not reached: {_names(down)}" if down else "")
    hint = "more than half of the coordinators must run and reach each other on their raft addresses"
    full = [
        f"{each['id']} waits for its disk ({each['disk_full']})"
        for each in status["coordinators"]
        if "disk_full" in each
    ]
    return [
        *(check("journal", ok=False, detail=detail, hint=WAY_OUT) for detail in full),
        check("leader", quorum and leader is not None, who, hint),
        check(
            "coordinators", not down, reached, "start them again; their logs say why they ended, or that a disk is full"
        ),
    ]


def _elections(counts: dict[str, Any] | None) -> list[dict[str, Any]]:
    if counts is None or not counts["summary"]:
        return []
    hint = (
        "see whether coordinators end, or their network loses packets; "
        'for machines or disks that stall, set `timing = "slow"` in their settings'
    )
    return [check("elections", not counts["frequent"], counts["summary"], hint)]


def _replaced(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """A process that has ended is only named. One that fell silent may still run its agents, so somebody has to look."""
    if not rows:
        return []
    rows = sorted(rows, key=lambda row: not row["may_run"])
    named = [
        f"{row['id']} at {row['address']} (lost at {_moment(row['lost_at_ms'])}{', may still run' * row['may_run']})"
        for row in rows[:NAMED_MAX]
    ]
    hint = f"mend its network or start it again; if it is gone for good: `cleancut participants forget {rows[0]['id']}`"
    return [check("replaced", not rows[0]["may_run"], f"the cluster goes on without {_names(named, len(rows))}", hint)]


def _participants(status: dict[str, Any]) -> dict[str, Any]:
    counts = status["participants"]
    up, down, lost = counts["up"], status.get("participants_down"), status.get("participants_lost")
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
        hint = "only a leader knows it"
    return check("participants", up == expected and bool(up or not lost), detail, hint)


def _expected(status: dict[str, Any]) -> int:
    counts = status["participants"]
    return int(status.get("participants_expected", max(counts["count"], counts["members"])))


def _recovery(recovery: dict[str, Any], *, alone: bool) -> dict[str, Any]:
    doing, since, until = recovery["state"], recovery.get("since_ms"), recovery.get("until_ms")
    detail = doing + (f" since {_moment(since)}" if since else "")
    if until:
        detail += f", until {_moment(until)}"
    elif "until_ms" in recovery and doing in {"waiting", "stopped", "failed"}:
        detail += ", with no end set" if doing == "waiting" else ", until an operator restores"
    if recovery["why"]:
        detail += f": {recovery['why']}"
    hint = {
        "waiting": "start what is lost; `cleancut epoch restore latest --check` says what a restore would do now",
        "restoring": "wait until the agents have their state"
        if alone
        else "`cleancut status --incarnations` says how far it is",
    }.get(doing, "look into the cause, then `cleancut epoch restore latest`")
    brief = doing == "restoring" and (not since or time.time() * 1000 - since < RESTORING_MS_MAX)
    return check("recovery", doing == "running" or brief, detail, hint)


def _epochs(epochs: dict[str, Any]) -> dict[str, Any]:
    for each in epochs.get("stuck", ()):
        hint = (
            "a store that fails has to be mended; an epoch whose parts are damaged or gone is given up after some seconds, "
            f"and at once by `cleancut epoch abort {each['epoch']}`"
        )
        detail = f"epoch {each['epoch']} is sealed and cannot be committed: {each['why']}"
        return check("epochs", ok=False, detail=detail, hint=hint)
    failures, at = epochs["failures_in_a_row"], epochs.get("committed_at_ms")
    if epochs["newest_committed"]:
        last = f"the last commit was epoch {epochs['newest_committed']}" + (f", at {_moment(at)}" if at else "")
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
    return [check("retention", not retention["trouble"], detail, "it goes on by itself when the cause is gone")]


def _restart(rows: list[dict[str, Any]], *, alone: bool) -> list[dict[str, Any]]:
    return [check("restart", ok=True, detail=in_words(row, alone=alone), hint="") for row in rows[:1]]


def _waiting(status: dict[str, Any]) -> list[dict[str, Any]]:
    """What waits for people. An open question is no fault: the agent was written to ask."""
    waiting, alerts = status.get("waiting"), status.get("alerts")
    found = []
    if waiting and (waiting["count"] or (alerts and not alerts["unknown"])):
        count = waiting["count"]
        named = _names([each["agent"] for each in waiting["agents"]], count) or "No agent"
        detail = f"{named} {'need' if count > 1 else 'needs'} your decision."
        found.append(check("decisions", not count, detail, "`cleancut effects list --in-doubt` says about what"))
    if waiting and waiting["questions"]:
        found.append(
            check("questions", ok=True, detail=f"{waiting['questions']} open: `cleancut questions list`", hint="")
        )
    return found


def add_health_metrics(out: Exposition, status: dict[str, Any]) -> None:
    """Add the verdict and its numbers. What is not known is left out, since 0 would be a statement."""
    counts, recovery, waiting = status["participants"], status["recovery"], status.get("waiting")
    out.gauge("problems", "Problems that `cleancut status` names.", len(failed_checks(status)))
    out.gauge("quorum", "1 if more than half of the coordinators are reached, and one leads.", int(status["quorum"]))
    out.gauge(
        "coordinators_up", "Coordinators that are reached.", sum(bool(each["up"]) for each in status["coordinators"])
    )
    out.gauge("participants_expected", "Participants that should be up.", _expected(status))
    replaced = len(status.get("participants_replaced") or ())
    out.gauge("participants_replaced", "Participants that are lost, and that the cluster goes on without.", replaced)
    if elections := status.get("elections"):
        out.gauge("elections_recent", "Elections in the last ten minutes.", elections["last_ten_minutes"])
    if counts["up"] is not None:
        out.gauge("participants_up", "Participants that are connected to the leader.", counts["up"])
        states = {state: int(state == recovery["state"]) for state in _RECOVERY_STATES}
        out.gauges("recovery_state", "1 for what recovery is doing.", "state", states)
    for name, text in (
        ("since", "When recovery began to wait, restore or stop."),
        ("until", "When the wait of recovery ends."),
    ):
        if at := recovery.get(f"{name}_ms"):
            out.gauge(f"recovery_{name}_timestamp_seconds", text, at / 1000)
    if schedule := status.get("schedule"):
        out.gauge("epochs_idle", "1 if no epoch is due because nothing has changed.", int(schedule["idle"]))
    if waiting is not None:
        out.gauge("agents_waiting", "Agents that wait until somebody settles a step.", waiting["count"])
        out.gauge("questions_open", "Questions that nobody has answered.", waiting["questions"])


def _names(names: list[str], count: int = 0) -> str:
    shown = names[:NAMED_MAX]
    more = max(count, len(names)) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def _moment(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


def elections(events: Iterable[Mapping[str, Any]], now_ms: int) -> dict[str, Any]:
    """How often a coordinator has begun to lead, by the events that this one still has."""
    ages = [now_ms - event["at_ms"] for event in events if event["kind"] == "leader-elected"]
    last, ten = (sum(abs(age) < minutes * _MINUTE_MS for age in ages) for minutes in (1, 10))
    words = f"{ten} in the last ten minutes, {last} of them in the last minute"
    return {
        "summary": words if ten >= WORTH_TELLING else "",  # in words; empty if they are few
        "last_minute": last,  # elections in the last minute
        "last_ten_minutes": ten,  # and in the last ten
        # whether they are a problem
        "frequent": last >= TOO_MANY_IN_A_MINUTE or (last > 0 and ten >= TOO_MANY_IN_TEN_MINUTES),
    }
