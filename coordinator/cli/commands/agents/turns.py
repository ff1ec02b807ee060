"""``cleancut turns``: lists blocked turns, and previews and applies an operator's two exits."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.steps import DECISION_SECONDS, warn_unanswered
from coordinator.cli.display.output import items, note, plural, print_json, print_pairs, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.previews import send_as_seen
from protocol.control.blocked_turns import CAUSES, TURNS_PER_DECISION_MAX, WHY_CHARS_MAX, without_particulars
from protocol.limits import CONSULT_ROWS_MAX

_CAUSES_SHOWN_MAX: Final = 50
_AGENTS_SHOWN_MAX: Final = 3
_PAST: Final = {"accept": "accepted the new code for", "end": "ended"}
_CONSEQUENCES: Final = {
    "accept": "They continue on the code that runs now. It ignores an answer or a message that it does not ask for, "
    "even a refusal. An edited step or question may get the recorded result, and an edited wait may end at once. "
    "So does a step to which unchanged code gives other values, if the reason says so. "
    "Any other step that may repeat a side effect still waits for a decision.",
    "end": "No cleanup runs, and their side effects stay. Their state changes are dropped, so their next messages may "
    "spend the same money again. Their callers get Rejected. Undo nothing by hand until they have ended.",
}

_NEEDS_THIS_CODE: Final = "From then on they need this code: if the deploy is rolled back, they are held again."

_STILL_OPEN: Final = (
    "an unfinished side effect may have happened: check it before you undo anything by hand; "
    "see `cleancut steps list --agent AGENT`"
)

_WRITE_OFF: Final = (
    "Their agents continue with a state that lacks these side effects, and so may spend the same money again. "
    "A turn that reaches one of them later still gets its recorded result."
)

_agents = click.argument("agents", nargs=-1, type=AGENT, metavar="[AGENT]...")
_kind = click.option("--kind", default="", help="All agents of this kind.")
_cause = click.option("--cause", type=click.Choice(CAUSES), help="Only turns with this cause.")


def _decision_options[Command: Callable[..., None]](command: Command) -> Command:
    options = (
        _agents,
        _kind,
        click.option("--all", "everything", is_flag=True, help="The turns of all agents."),
        click.option("--id", "ids", multiple=True, help="Only a turn that still has this id from a preview."),
        click.option(
            "--difference", default="", metavar="ID", help="Only turns with this difference from their records."
        ),
        click.option("--why", default="", metavar="TEXT", help="A note for the history."),
        click.option("--dry-run", is_flag=True, help="Show the preview, and change nothing."),
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@click.group()
def turns() -> None:
    """List the turns that wait for an operator. Accept the code that holds them, or end them."""


@turns.command(name="list")
@_agents
@_kind
@_cause
@pass_session
def list_turns(session: Session, *, agents: tuple[str, ...], kind: str, cause: str | None) -> None:
    """Held, stopped, parked and deadlocked turns, and agents that wait for undone side effects.

    Turns with the same cause are shown together. For an AGENT, it also shows a turn that waits for a reply or a retry.
    """
    document = _find(session, agents, kind, cause)
    if session.as_json:
        print_json(document)
    elif document["turns"] and agents:
        _print_turns(document["turns"])
    elif document["turns"]:
        _print_causes(document["turns"])
    else:
        say("no blocked turns")
    warn_unanswered(document)


@turns.command()
@_decision_options
@_cause
@pass_session
def accept(session: Session, **options: Any) -> None:  # noqa: ANN401 - those of `_decide`
    """Let held turns continue on the code that runs now, after a preview of what differs.

    A step that may repeat a recorded side effect still waits for a decision. The next undeclared edit holds them again.

    If the code is the same and gives a step other values, as after a key rotation, that step keeps its record.

    An agent that waits for side effects which a rollback has undone continues without them.
    """
    _decide(session, "accept", **options)


@turns.command()
@_decision_options
@_cause
@pass_session
def end(session: Session, **options: Any) -> None:  # noqa: ANN401 - those of `_decide`
    """End blocked turns without their cleanup, after a preview of their side effects.

    Their state changes are dropped, their callers get `Rejected`, and their agents continue with the next message.

    A turn is not ended while an attempt of its side effects is running.
    """
    _decide(session, "end", **options)


def _find(session: Session, agents: tuple[str, ...], kind: str, cause: str | None) -> dict[str, Any]:
    rows: list[dict[str, Any]] = []
    unanswered: dict[str, object] = {}
    for agent in dict.fromkeys(agents) or [None]:
        query: dict[str, object] = {"agent": agent, "kind": kind or None, "cause": cause, "limit": CONSULT_ROWS_MAX}
        while True:
            page = session.client.get("blocked-turns", query=query)
            rows += items(page, "turns")
            unanswered |= {silent["participant"]: silent for silent in items(page, "unanswered")}
            if not page.get("before"):
                break
            query["before"] = page["before"]
    return {"turns": sorted(rows, key=lambda row: row["agent"]), "unanswered": [*unanswered.values()]}


def _decide(
    session: Session,
    action: str,
    *,
    agents: tuple[str, ...],
    kind: str,
    cause: str | None,
    everything: bool,
    ids: tuple[str, ...],
    difference: str,
    why: str,
    dry_run: bool,
    yes: bool,
) -> None:
    if sum(map(bool, (agents, kind, everything))) > 1 or not (agents or kind or everything or ids or difference):
        raise click.UsageError(
            "select turns from `cleancut turns list`: by AGENT, or --kind, or --all, or --id, or --difference"
        )
    if len(why) > WHY_CHARS_MAX:
        raise click.UsageError(f"--why has at most {WHY_CHARS_MAX} characters")
    found = _find(session, agents, kind, cause)
    if difference:
        found["turns"] = [row for row in found["turns"] if row.get("difference") == difference]
    warn_unanswered(found)
    selected = _select(found, action, agents, ids)
    if not session.as_json:
        _print_turns(selected)
        say("")
        turns, undone = _count(action, selected)
        if turns:
            say(f"This would {'end' if action == 'end' else 'accept the new code for'} {plural(turns, 'turn')}.")
            say(_CONSEQUENCES[action])
            if action == "accept":
                say(_NEEDS_THIS_CODE)
        if undone:
            say(f"This would write off {plural(undone, 'undone side effect')}.")
            say(_WRITE_OFF)
    if dry_run:
        if session.as_json:
            print_json({**found, "turns": selected})
        return
    is_interactive = not session.as_json and sys.stdin.isatty() and sys.stderr.isatty()
    if not (yes or (is_interactive and click.confirm("Continue?", default=False, err=True))):
        hint = "confirm with --yes, and add --id ID for each turn to apply exactly this preview"
        raise Failure(Exit.REFUSED, "nothing was changed", hint, code="not-confirmed")
    _report(session, action, {**_send(session, action, selected, why), "unanswered": found["unanswered"]})


def _count(action: str, rows: list[dict[str, Any]]) -> tuple[int, int]:
    """Return how many turns a decision applies to, and how many undone side effects it writes off."""
    undone = [row["effect_count"] for row in rows if action == "accept" and row["cause"] == "undone"]
    return len(rows) - len(undone), sum(undone)


def _exits(row: dict[str, Any]) -> list[str]:
    return [action for action, applies in (("accept", row["can_accept"]), ("end", row["type"])) if applies]


def _select(found: dict[str, Any], action: str, agents: tuple[str, ...], ids: tuple[str, ...]) -> list[dict[str, Any]]:
    """Return the turns to decide. Whatever was named must be among them."""
    rows = [row for row in found["turns"] if action in _exits(row) and (not ids or row["id"] in ids)]
    wanted = "blocked turn" if action == "end" else "turn that is held for an edit or for undone side effects"
    if stale := sorted(set(ids) - {row["id"] for row in rows}):
        problem = f"no {wanted} has the id {stale[0]}; the turn or its code may have changed since the preview"
    elif missing := sorted(set(agents) - {row["agent"] for row in rows}):
        problem = f"{missing[0]} has no {wanted}"
    elif not rows:
        problem = f"there is no {wanted}"
    else:
        return rows
    if found["unanswered"]:
        silent = found["unanswered"][0]
        problem = f"nothing was changed, since {silent['participant']} did not list its turns: {silent['why']}"
        raise Failure(Exit.FAILED, problem, "see `cleancut status`", code="unanswered")
    raise Failure(Exit.NOT_FOUND, problem, "see `cleancut turns list`", code="no-turn")


def _send(session: Session, action: str, rows: list[dict[str, Any]], why: str) -> dict[str, Any]:
    def send(confirmation: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
        timeout = session.given.timeout or DECISION_SECONDS
        body = {"why": why, **confirmation}
        return session.client.call("POST", "blocked-turns", action, body=body, repeatable=False, timeout=timeout)

    skipped: dict[str, str] = {}
    is_durable = True
    for start in range(0, len(rows), TURNS_PER_DECISION_MAX):
        batch = {row["agent"]: row["preview"] for row in rows[start : start + TURNS_PER_DECISION_MAX]}
        try:
            done = send_as_seen(send, [item for preview in batch.values() for item in preview])
        except Failure as failure:
            if len(batch) == len(rows):
                raise
            done = {"skipped": dict.fromkeys(batch, str(failure)), "durable": True}  # the other batches still count
        skipped |= done["skipped"]
        is_durable = is_durable and done["durable"]
    return {"turns": [row for row in rows if row["agent"] not in skipped], "skipped": skipped, "durable": is_durable}


def _report(session: Session, action: str, result: dict[str, Any]) -> None:
    if session.as_json:
        print_json(result)
    else:
        turns, undone = _count(action, result["turns"])
        if turns or not undone:
            say(f"{_PAST[action]} {plural(turns, 'turn')}")
        if undone:
            say(f"wrote off {plural(undone, 'undone side effect')}")
        if action == "end" and result["turns"]:
            print_pairs([(row["agent"], f"side effects: {_effects(row)}") for row in result["turns"]])
            if any(not effect["finished"] for row in result["turns"] for effect in row["effects"]):
                note(_STILL_OPEN)
        for agent, why in result["skipped"].items():
            note(f"skipped {agent}: {why}")
    if not result["durable"]:
        note("cleancut: this is not saved yet: a crash before the next epoch undoes it; see `cleancut status`")
    if result["skipped"]:
        problem = f"skipped {plural(len(result['skipped']), 'turn')}"
        raise Failure(Exit.FAILED, problem, "see `cleancut turns list`", code="not-decided", shown=session.as_json)


def _print_turns(rows: list[dict[str, Any]]) -> None:
    for number, row in enumerate(rows):
        if number:
            say("")
        print_pairs(
            [
                ("agent", row["agent"]),
                ("message", (row["type"] or "none yet") + (f", in the task {row['task']}" if row["task"] else "")),
                (row["cause"], row["reason"]),
                ("side effects", _effects(row)),
                ("exits", " or ".join(_exits(row))),
                *([("difference", row["difference"])] if row.get("difference") else []),
                ("id", row["id"]),
            ]
        )


def _print_causes(rows: list[dict[str, Any]]) -> None:
    """Print the turns of each cause as one entry, the most frequent first."""
    by_cause: dict[tuple[str, ...], list[dict[str, Any]]] = {}
    for row in rows:
        cause = row.get("difference") or without_particulars(row["reason"], row["agent"])
        key = row["agent"].partition("/")[0], row["type"], row["cause"], cause, *_exits(row)
        by_cause.setdefault(key, []).append(row)
    groups = sorted(by_cause.values(), key=len, reverse=True)
    for number, alike in enumerate(groups[:_CAUSES_SHOWN_MAX]):
        if number:
            say("")
        if len(alike) == 1:
            _print_turns(alike)
        else:
            _print_group(alike)
    if rest := sum(map(len, groups[_CAUSES_SHOWN_MAX:])):
        say(f"\nand {plural(rest, 'more turn')} with other causes")
    if len(groups) < len(rows) or rest:
        note("to see each turn, name its AGENT, or pass --json")


def _print_group(rows: list[dict[str, Any]]) -> None:
    first = rows[0]
    agents = ", ".join(row["agent"] for row in rows[:_AGENTS_SHOWN_MAX])
    if more := len(rows[_AGENTS_SHOWN_MAX:]):
        agents += f" and {more:,} more"
    with_effects = [row for row in rows if row["effect_count"]]
    effects = "none"
    if with_effects:
        example = with_effects[0]
        effects = f"in {plural(len(with_effects), 'turn')}; at {example['agent']}: {_effects(example)}"
    print_pairs(
        [
            ("agents", agents),
            ("message", first["type"] or "none yet"),
            (first["cause"], f"{plural(len(rows), 'turn')}; at {first['agent']}: {first['reason']}"),
            ("side effects", effects),
            ("exits", " or ".join(_exits(first))),
            ("difference", first.get("difference") or None),
        ]
    )


def _effects(row: dict[str, Any]) -> str:
    # A turn that only waits needs no decision about its steps, so `steps list --in-doubt` has none of them.
    unfinished = "unfinished" if row["cause"] == "waiting" else "in doubt"
    names = [f"{effect['name']} ({'finished' if effect['finished'] else unfinished})" for effect in row["effects"]]
    if more := row["effect_count"] - len(names):
        names.append(f"and {more:,} more")
    return ", ".join(names) or "none"
