"""``cleancut epoch restore``: says what will be undone and what stays, asks, waits for the end, and says how long it took."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from coordinator.cli.arguments.parameter_types import named
from coordinator.cli.commands.epochs.restore_check import (
    CHECK_SECONDS,
    demand_ok,
    folder_plan,
    place_of,
    tell_inputs,
    tell_outside,
)
from coordinator.cli.commands.epochs.savepoints import number_of
from coordinator.cli.display.output import field, items, note, plural, print_json, say, span
from coordinator.cli.exits import Exit, Failure

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.cli.arguments.settings import Session
    from protocol.restore.leaving_out import Choice

BEGIN_SECONDS: Final = 60.0
"""Until a restore is under way. Sealed epochs commit first, and it must be clear who is lost."""
END_SECONDS: Final = 600.0
POLL_SECONDS: Final = 0.2
SHOWN_MAX: Final = 8
"""Epochs that are named one by one."""


class Wanted(NamedTuple):
    """What is to be done."""

    number: int | str
    """A number, ``latest``, ``start``, or a savepoint's name."""
    reason: str
    renames: Mapping[str, str]
    allow_unclaimed: bool
    wait: bool
    yes: bool
    choice: Choice


def restore(session: Session, wanted: Wanted) -> None:
    """Carry out the command.

    Raises:
        Failure: There is no such epoch, it cannot be restored, the user said no, or the incarnation did not begin.
    """
    # Only a program that runs can say which agents it has now.
    home = None if wanted.renames or wanted.allow_unclaimed else session.home
    stopped = home is not None and not home.runs
    if home is not None:
        home.lead()
    number = _resolved(session, wanted.number)
    # Without a terminal nobody can be asked, so nothing need be looked up.
    asks = not wanted.yes
    if asks and not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise Failure(
            Exit.USAGE,
            "a restore gives up what happened since: in a script, say --yes",
            f"see what it would do: `cleancut epoch restore {wanted.number} --check`" if number else "",
            code="not-confirmed",
        )
    _tell_consequences(session, wanted, number, stopped=stopped)
    if asks and not click.confirm(
        "Take all agents back?" if session.one_folder else "Take the whole cluster back?", default=False, err=True
    ):
        raise Failure(Exit.REFUSED, "nothing was done", code="not-confirmed")
    begun = session.client.call(
        "POST",
        "epochs",
        # A name may stand for another epoch by now. The user agreed to the one that was shown.
        (number or "start") if named(wanted.number) or wanted.choice else wanted.number,
        "restore",
        body={
            "reason": wanted.reason,
            "wait": False,
            **wanted.choice.body(),
            **({"map": dict(wanted.renames)} if wanted.renames else {}),
            **({"allow_unclaimed": True} if wanted.allow_unclaimed else {}),
        },
        repeatable=False,
        timeout=session.given.timeout or BEGIN_SECONDS,
    )
    if stopped:
        begun["state"] = "at-next-start"
    document = _end_of(session, begun) if wanted.wait else begun
    if session.as_json:
        print_json(document)
    _tell_end(session, document)


def _resolved(session: Session, number: int | str) -> int:
    """The epoch; 0: the start. `latest` is where the next rollback would go to."""
    if number == "start":
        return 0
    if number == "latest":
        found = field(session.client.read("status"), "recovery", "epoch")
        return found if isinstance(found, int) else 0
    return number_of(session, number)


def _tell_consequences(session: Session, wanted: Wanted, number: int, *, stopped: bool) -> None:
    """Print what has happened since the epoch, if a person looks on. Check that the restore would succeed.

    Raises:
        Failure: It would not.
    """
    newer = [
        each
        for each in items(session.client.read("epochs", query={"limit": 1000}), "epochs")
        if field(each, "state") == "committed" and int(field(each, "epoch") or 0) > number
    ]
    if newer:
        numbers = sorted(int(field(each, "epoch")) for each in newer)
        shown = ", ".join(map(str, numbers[:SHOWN_MAX])) + (" and others" if len(numbers) > SHOWN_MAX else "")
        note(f"after it: {plural(len(numbers), 'newer epoch')} ({shown}); what happened in them is given up")
    if not number:
        note("every agent begins anew")
        if horizon := field(session.client.read("status"), "retention", "horizon"):
            note(f"steps and outputs from before epoch {horizon} are forgotten by retention: they may happen again")
        if not wanted.choice:
            return
    body = {"allow_unclaimed": wanted.allow_unclaimed, **wanted.choice.body()}
    body |= {"map": dict(wanted.renames)} if wanted.renames else {}
    try:
        if stopped:
            plan = folder_plan(session, number, wanted.choice).document()
        else:
            timeout = session.given.timeout or CHECK_SECONDS
            plan = session.client.call("POST", "epochs", number or "start", "check", body=body, timeout=timeout)
    except Failure as failure:
        # If this epoch is damaged, `latest` may go further back. The policy says so, and the coordinators decide.
        if wanted.number != "latest" or failure.exit is not Exit.INCONSISTENT:
            raise
        note(f"epoch {number} is damaged: {failure.message}")
        return
    demand_ok(session, plan)
    for kind in ("output", "effect"):
        tell_outside(plan, kind, tell=note)
    tell_inputs(plan, tell=note)
    dropped = [field(each, "agent") for each in items(plan, "agents") if field(each, "fate") == "unclaimed"]
    if dropped:
        note(f"given up, nobody takes them: {', '.join(map(str, dropped))}")
    for line in items(plan, "notes"):
        note(str(line))


def _end_of(session: Session, begun: Any) -> Any:  # noqa: ANN401 - JSON
    """The rollback once it is over.

    Raises:
        Failure: It is not within the time.
    """
    incarnation = field(begun, "incarnation")
    until = time.monotonic() + (session.given.timeout or END_SECONDS)
    shown = ""
    on_terminal = sys.stderr.isatty() and not session.as_json
    document = begun
    while field(document, "state") in {"fencing", "restoring"}:
        if on_terminal:
            line = (
                f"{field(document, 'state')}: {field(document, 'restored_count')} of {field(document, 'members_count')}"
            )
            if line != shown:
                sys.stderr.write(f"\r{line} participants ")
                sys.stderr.flush()
                shown = line
        if time.monotonic() > until:
            raise Failure(
                Exit.FAILED,
                f"{_name(session, incarnation)} has not begun yet: {field(document, 'state')}",
                f"it goes on; {_look(session)}",
                code="still-restoring",
            )
        time.sleep(POLL_SECONDS)
        known = items(session.client.read("incarnations"), "rollbacks")
        document = next((each for each in known if field(each, "incarnation") == incarnation), document)
    if shown:
        sys.stderr.write("\n")
    return document


def _name(session: Session, incarnation: int) -> str:
    return "the new start" if session.one_folder else f"incarnation {incarnation}"


def _look(session: Session) -> str:
    return "see `cleancut status`" if session.one_folder else "see `cleancut status --incarnations`"


def _tell_end(session: Session, document: Any) -> None:  # noqa: ANN401 - JSON
    incarnation, state = field(document, "incarnation"), field(document, "state")
    place = place_of(document)
    if state in {"failed", "superseded"}:
        failure = field(document, "failure")
        why_not = f"{field(failure, 'participant')}: {field(failure, 'cause')}" if isinstance(failure, dict) else state
        corrupt = isinstance(failure, dict) and field(failure, "kind") == "corrupt"
        raise Failure(
            Exit.INCONSISTENT if corrupt else Exit.FAILED,
            f"{_name(session, incarnation)} from {place} did not begin: {why_not}",
            _look(session),
            code=f"restore-{state}",
            shown=session.as_json,
        )
    if session.as_json:
        return
    if state == "at-next-start":
        say(f"all agents and their workspaces go back to {place} when the program starts")
        return
    members = plural(int(field(document, "members_count") or 0), "participant")
    took = f" in {span(field(document, 'took_ms'))}" if state == "done" else f", {state}"
    who = "all agents are" if session.one_folder else f"incarnation {incarnation}: {members}"
    say(f"{who} back at {place}{took}")
    for old, new in (field(document, "map") or {}).items():
        say(f"{old} is {new} now")
    dropped = items(document, "dropped")
    if dropped:
        say(f"given up, nobody takes them: {', '.join(map(str, dropped))}")
    if "in place of" in str(field(document, "cause")):
        say(f"because: {field(document, 'cause')}")
