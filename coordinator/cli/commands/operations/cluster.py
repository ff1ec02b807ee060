"""``cleancut status``, ``participants`` and ``topology``: the cluster as it is now."""

from __future__ import annotations

from typing import Any

import click

from coordinator.cli.arguments.command_line import with_connection_flags
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.operations.balancing import drain, rebalance, undrain
from coordinator.cli.display.alerts import alerts_line, print_alerts
from coordinator.cli.display.output import (
    field,
    format_duration,
    items,
    listed,
    plural,
    print_json,
    print_pairs,
    print_table,
    say,
)
from coordinator.cli.display.sources import source_lines
from coordinator.restart_estimate import describe_restart
from protocol.control.work import describe_needs, describe_work
from protocol.ids import participant_id

_fresh_option = click.option(
    "--fresh", is_flag=True, help="Fail instead of showing possibly stale data when there is no quorum."
)


@click.command()
@click.option("--incarnations", is_flag=True, help="List rollbacks with their causes, epochs and timings.")
@_fresh_option
@pass_session
def status(session: Session, *, fresh: bool, incarnations: bool) -> None:
    """The cluster at a glance: coordinators, participants, alerts, epochs, policy."""
    if incarnations:
        _print_incarnations(session, fresh=fresh)
        return
    document = session.client.read("status", strict=fresh)
    if session.as_json:
        print_json(document)
        return
    epochs = field(document, "epochs") or {}
    folder_mode = session.one_folder is not None
    open_now = epochs.get("open") or []
    no_leader = "an election is in progress, or no quorum of coordinators runs"
    if session.database is not None:
        no_leader = "an election is in progress" if session.offline_logs is None else "no worker runs"
    alerts = alerts_line(field(document, "alerts"))
    recovery = _recovery_line(field(document, "recovery"))
    problems = items(document, "problems")
    counts = field(document, "participants")
    if not field(document, "leader") and recovery == "running":
        recovery = "not known"
    if any(field(problem, "name") == "recovery" for problem in problems):
        # The cause is already printed among the problems. Keep STOPPED, which scripts look for.
        recovery = recovery.partition(":")[0]
    running = _participants_line(counts, field(document, "participants_expected"))
    if session.offline_logs is not None:
        running = "none runs"
        recovery = _recovery_line(field(document, "recovery"))
        problems = []
        alerts = "not known; see `cleancut dead-letters list` and `cleancut steps list --in-doubt`"
        if field(document, "recovery", "state") != "stopped":
            recovery = "not running; it resumes when started"
    for problem in problems:
        name = field(problem, "name")
        detail = with_connection_flags(field(problem, "detail"))
        # These details name their own subject, so they need no prefix.
        named = name == "decisions" or (folder_mode and field(document, "alerts", "totals", name))
        label = "WAITS" if name == "decisions" else "WRONG"
        pair = label, detail if named else f"{name}: {detail}"
        print_pairs([pair, ("", with_connection_flags(field(problem, "hint") or "") or None)])
    if problems:
        say()
    print_pairs(
        [
            ("program" if folder_mode else "cluster", field(document, "cluster")),
            ("leader", field(document, "leader") or f"none: {no_leader}"),
            ("term", field(document, "term")),
            ("elections", field(document, "elections", "summary") or None),
            ("fork of", _origin_line(field(document, "fork_of"))),
            ("incarnation", field(document, "incarnation")),
            ("state" if folder_mode else "recovery", with_connection_flags(recovery)),
            (
                "restart",
                next((describe_restart(restart, alone=folder_mode) for restart in items(document, "restarts")), None),
            ),
            ("takeover", None if folder_mode else _takeover_line(field(document, "takeover"), counts)),
            ("topology", field(document, "topology")),
            ("participants", running),
            ("replaced", listed([field(row, "id") for row in items(document, "participants_replaced")]) or None),
            ("alerts", with_connection_flags(alerts)),
            ("work", describe_work(field(document, "work")) or None),
            ("for people", describe_needs(field(document, "needs_people")) or None),
            ("waiting", _waiting_line(field(document, "waiting"))),
            *source_lines(field(document, "sources", "splits") or []),
            ("newest epoch", epochs.get("newest") or "none yet"),
            ("epochs committed", epochs.get("committed")),
            ("epochs aborted", epochs.get("aborted")),
            ("epochs open", listed(open_now) or "none"),
            (
                "epochs stuck",
                "; ".join(f"{field(row, 'epoch')}: {field(row, 'why')}" for row in items(epochs, "stuck")) or None,
            ),
            ("policy", policy_line(field(document, "policy"))),
            ("version", field(document, "version")),
        ],
        session.hidden_fields,
    )
    if field(document, "struggling"):
        say(f"WARNING: {plural(int(epochs.get('failures_in_a_row') or 0), 'epoch')} in a row aborted")
    print_alerts(field(document, "alerts"), session.hidden_fields)
    coordinators = items(document, "coordinators")
    if coordinators and session.home is None:
        say()
        print_table(
            ("COORDINATOR", "ADDRESS", "UP", "LEADER", "APPLIED"),
            [
                (
                    field(row, "id"),
                    field(row, "address"),
                    _yes(field(row, "up")),
                    _yes(field(row, "leader")),
                    field(row, "applied"),
                )
                for row in coordinators
            ],
            numbers=("APPLIED",),
        )


@click.group(invoke_without_command=True, commands=[drain, undrain, rebalance])
@_fresh_option
@pass_session
def participants(session: Session, *, fresh: bool) -> None:
    """The participants and what they are doing."""
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        context.obj = session.given
        return
    document = session.client.read("participants", strict=fresh)
    if session.as_json:
        print_json(document)
        return
    known = items(document, "participants")
    if not known:
        say("no participant has registered yet")
        return
    print_table(
        ("PARTICIPANT", "SESSION", "STATE", "HEARD", "ADDRESS", "AGENTS", "LOAD", "WAITING", "CAUSE"),
        [
            (
                field(row, "id"),
                field(row, "session"),
                _state(row),
                _age(field(row, "heartbeat_age_ms")),
                field(row, "address"),
                _hosted(row),
                _load(field(row, "load")),
                _waiting_here(row),
                field(row, "cause"),
            )
            for row in known
        ],
        numbers=("SESSION", "LOAD"),
        spare=("ADDRESS", "SESSION"),
    )


@participants.command()
@click.argument("name")
@pass_session
def forget(session: Session, *, name: str) -> None:
    """Remove a participant that has left or was abandoned from the listings.

    No epoch and no file is deleted. It is listed again if it comes back.
    """
    # Not repeated if the answer is lost: the second answer would say that there is no such participant.
    document = session.client.call("DELETE", "participants", participant_id(name), repeatable=False)
    if session.as_json:
        print_json(document)
    else:
        say(f"{name} is no longer listed")


@click.command()
@_fresh_option
@pass_session
def topology(session: Session, *, fresh: bool) -> None:
    """Members and channels of the current topology."""
    document = session.client.read("topology", strict=fresh)
    if session.as_json:
        print_json(document)
        return
    members = items(document, "members")
    channels = items(document, "channels")
    count = field(document, "channels_count")
    all_channels = count if isinstance(count, int) else len(channels)
    say(
        f"topology {field(document, 'version')}: {plural(len(members), 'member')}, {plural(all_channels, 'channel')}"
        + (f", of which {len(channels)} are shown" if all_channels > len(channels) else "")
        + (" (later joins and departures take effect in the next topology)" if field(document, "stale") else "")
    )
    if not members:
        return
    targets: dict[str, list[str]] = {}
    for pair in channels:
        if isinstance(pair, list) and len(pair) == 2:
            targets.setdefault(str(pair[0]), []).append(str(pair[1]))
    say()
    print_table(
        ("MEMBER", "SESSION", "ADDRESS", "AGENTS", "CHANNELS TO"),
        [
            (
                field(member, "id"),
                field(member, "session"),
                field(member, "address"),
                _hosted(member),
                listed(targets.get(str(field(member, "id")), []), 8),
            )
            for member in members
        ],
        numbers=("SESSION",),
        spare=("ADDRESS", "SESSION"),
    )


def _takeover_line(takeover: object, counts: object = None) -> str | None:
    if not isinstance(takeover, dict):
        return None
    since = f"epoch {takeover['epoch']}" if takeover["epoch"] else "the start"
    shares = listed([f"{count} at {name}" for name, count in takeover["participants"].items()], 4)
    calls = plural(takeover["answered_calls"], "answered call") + (f" ({shares})" if takeover["participants"] else "")
    # The calls are counted in memory, so a member that is down may have answered some that nobody reports.
    if (field(counts, "up") or 0) < (field(counts, "members") or 0):
        calls = f"at least {calls}" if takeover["answered_calls"] else "an unknown number of answered calls"
    return f"would undo everybody's turns since {since}, with {calls}"


def _state(participant: object) -> object:
    state = field(participant, "state")
    if not field(participant, "drained"):
        return state
    return f"{state}, {'draining' if _hosted(participant) else 'drained'}"


def _load(load: object) -> str:
    return f"{load:.2f}" if isinstance(load, int | float) else ""


def _hosted(participant: object) -> str:
    shards = field(participant, "shards")
    kinds = [f"{kind}/* ({count} shards)" for kind, count in shards.items()] if isinstance(shards, dict) else []
    return listed([*kinds, *items(participant, "agents")], 4)


def _waiting_here(participant: Any) -> str:  # noqa: ANN401 - JSON
    named = [f"{field(row, 'agent')} ({field(row, 'cause')})" for row in items(participant, "waiting")]
    count = field(participant, "waiting_count")
    more = count - len(named) if isinstance(count, int) else 0
    return listed(named, 4) + (f" and {more} more" if named and more > 0 else "")


def _waiting_line(waiting: Any) -> str | None:  # noqa: ANN401 - JSON
    """Agents that wait for a decision; None: there are none, or it is not known."""
    count = field(waiting, "count")
    questions = field(waiting, "questions")
    parts = []
    if count:
        named = [f"{field(row, 'agent')} ({field(row, 'cause')})" for row in items(waiting, "agents")]
        more = count - len(named[:6])
        shown = listed(named[:6]) + (f" and {more} more" if more > 0 else "")
        parts.append(f"{plural(count, 'agent')} for a decision: {shown}; see `cleancut steps list --in-doubt`")
    if questions:
        parts.append(f"{plural(questions, 'question')} open; see `cleancut questions list`")
    return with_connection_flags("; ".join(parts)) or None


def _print_incarnations(session: Session, *, fresh: bool) -> None:
    document = session.client.read("incarnations", strict=fresh)
    if session.as_json:
        print_json(document)
        return
    known = items(document, "rollbacks")
    if not known:
        say(f"incarnation {field(document, 'incarnation')}: the cluster was never rolled back")
        return
    print_table(
        ("INCARNATION", "EPOCH", "STATE", "RESTORED", "WAITED", "FENCE", "TOOK", "LOAD", "CAUSE"),
        [
            (
                field(rollback, "incarnation"),
                field(rollback, "epoch") or "start",
                field(rollback, "state"),
                f"{field(rollback, 'restored_count')}/{field(rollback, 'members_count')}",
                format_duration(field(rollback, "waited_ms")),
                format_duration(field(rollback, "fence_ms")),
                format_duration(field(rollback, "took_ms")),
                format_duration(_slowest(field(rollback, "members"))),
                _cause(rollback),
            )
            for rollback in known
        ],
        numbers=("INCARNATION", "EPOCH", "RESTORED", "WAITED", "FENCE", "TOOK", "LOAD"),
        spare=("LOAD", "FENCE", "WAITED"),
    )


def _slowest(members: Any) -> int | None:  # noqa: ANN401 - JSON
    """Return the longest time that any member took to load its snapshot, in milliseconds."""
    if not isinstance(members, dict):
        return None
    return max((int(field(member, "load_ms") or 0) for member in members.values()), default=None)


def _cause(rollback: Any) -> str:  # noqa: ANN401 - JSON
    failure = field(rollback, "failure")
    cause = str(field(rollback, "cause") or "")
    return (
        f"{cause}; {field(failure, 'participant')}: {field(failure, 'cause')}" if isinstance(failure, dict) else cause
    )


def _origin_line(origin: Any) -> str | None:  # noqa: ANN401 - JSON
    """Describe the origin of a fork, or return None if the cluster is not one."""
    if not isinstance(origin, dict):
        return None
    mode = "; dry-run: no effects, no outputs" if origin.get("dry_run") else ""
    return f"epoch {origin.get('epoch')} of {origin.get('cluster')}{mode}"


def _recovery_line(recovery: Any) -> str:  # noqa: ANN401 - JSON
    """What recovery is doing, and why."""
    state = field(recovery, "state")
    why = field(recovery, "why")
    if state == "stopped":
        return f"STOPPED: {why}; look into it, then `cleancut epoch restore latest`"
    return f"{state}: {why}" if why else str(state or "")


def policy_line(policy: Any) -> str:  # noqa: ANN401 - JSON
    """A policy in one line."""
    if not isinstance(policy, dict):
        return str(policy or "")
    if policy.get("kind") == "manual":
        return f"manual, deadline {format_duration(policy.get('deadline_ms'))}"
    if policy.get("kind") == "event":
        interval = format_duration(policy.get("interval_ms"))
        return f"event, within {interval} of a change, pause at least {format_duration(policy.get('pause_ms'))}"
    if policy.get("kind") == "adaptive":
        bounds = f"{format_duration(policy.get('min_interval_ms'))} to {format_duration(policy.get('max_interval_ms'))}"
        return f"adaptive, overhead {policy.get('overhead_percent', 0):g} %, every {bounds}"
    return (
        f"{policy.get('kind')}, every {format_duration(policy.get('interval_ms'))}, "
        f"pause at least {format_duration(policy.get('pause_ms'))}, "
        f"deadline {format_duration(policy.get('deadline_ms'))}"
    )


def _participants_line(counts: Any, expected: int | None) -> str:  # noqa: ANN401 - JSON
    if not isinstance(counts, dict):
        return ""
    up = counts.get("up")
    expected = expected or counts.get("count")
    line = f"not known how many of {expected} are up" if up is None else f"{up} of {expected} up"
    members = counts.get("members")
    return line if members is None else f"{line}, {plural(int(members), 'member')} of the topology"


def _yes(value: object) -> str:
    if value is None:
        return ""
    return "yes" if value else "no"


def _age(milliseconds: object) -> str:
    text = format_duration(milliseconds)
    return f"{text} ago" if text else ""
