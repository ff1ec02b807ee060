"""``cleancut epoch restore``: previews a rollback, asks for confirmation, starts it and waits for the result.

Each rollback starts a new incarnation (generation) of the cluster.
"""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from coordinator.cli.arguments.parameter_types import is_savepoint_name
from coordinator.cli.commands.epochs.restore_check import (
    CHECK_SECONDS,
    describe_target,
    folder_plan,
    print_external,
    print_inputs,
    require_restorable,
)
from coordinator.cli.commands.epochs.savepoints import number_of
from coordinator.cli.display.output import field, format_duration, items, note, plural, print_json, safe, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.previews import CHANGED, send_as_seen, send_confirmed, show

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from coordinator.cli.arguments.settings import Session
    from coordinator.cli.previews import Preview
    from protocol.restore.leaving_out import InputExclusion

BEGIN_SECONDS: Final = 60.0
"""Timeout for starting a restore. Sealed epochs must commit first, and lost participants must be detected."""
END_SECONDS: Final = 600.0
POLL_SECONDS: Final = 0.2
SHOWN_MAX: Final = 8
"""Maximum number of epochs listed by number."""


class RestoreOptions(NamedTuple):
    """The options of the restore command."""

    number: int | str
    """A number, ``latest``, ``start``, or a savepoint's name."""
    reason: str
    renames: Mapping[str, str]
    allow_unclaimed: bool
    wait: bool
    yes: bool
    choice: InputExclusion
    keep_newer: bool = False
    seen: Preview | None = None
    """An earlier preview, which replaces that of this command."""


def restore(session: Session, wanted: RestoreOptions) -> None:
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
            "a restore discards all later work: in a script, pass --yes",
            f"see what it would do: `cleancut epoch restore {wanted.number} --check`" if number else "",
            code="not-confirmed",
        )
    preview = _preview(session, wanted, number, stopped=stopped)
    if asks and not click.confirm(
        "Roll back all agents?" if session.one_folder else "Roll back the whole cluster?", default=False, err=True
    ):
        raise Failure(Exit.REFUSED, "nothing was done", code="not-confirmed")

    def send(confirmation: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
        return session.client.call(
            "POST",
            "epochs",
            # A name may stand for another epoch by now. The user agreed to the one that was shown.
            (number or "start") if is_savepoint_name(wanted.number) or wanted.choice else wanted.number,
            "restore",
            body={
                "reason": wanted.reason,
                "wait": False,
                **wanted.choice.body(),
                **({"map": dict(wanted.renames)} if wanted.renames else {}),
                **({"allow_unclaimed": True} if wanted.allow_unclaimed else {}),
                **confirmation,
            },
            repeatable=False,
            timeout=session.given.timeout or BEGIN_SECONDS,
        )

    if stopped and wanted.seen is not None:
        _require_as_seen(wanted.seen, preview or [])
    # This command leads a stopped program, so nothing can change under it.
    rollback = send({}) if stopped else _send(send, wanted, preview)
    if stopped:
        rollback["state"] = "at-next-start"
    document = _wait_for_rollback(session, rollback) if wanted.wait else rollback
    if session.as_json:
        print_json(document)
    _print_result(session, document)
    if wanted.choice and not session.as_json:
        note("if that input has had side effects, their agents wait for `cleancut turns accept --all --cause undone`")


def _send(send: Callable[[dict[str, Any]], Any], wanted: RestoreOptions, preview: Preview | None) -> Any:  # noqa: ANN401 - JSON
    """Send the restore with its preview."""
    seen = preview if wanted.seen is None else wanted.seen
    if seen is None:
        return send({})
    # With --yes, nobody could confirm newer input. It counts as if it had arrived just after the restore.
    keeps_newer = wanted.choice.everything and (wanted.keep_newer or (wanted.yes and wanted.seen is None))

    def send_keeping(confirmation: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
        return send(confirmation | ({"keep_newer": True} if keeps_newer else {}))

    if wanted.yes:
        return send_as_seen(send_keeping, seen)
    way_out = "also handle input that arrives from now on" if wanted.choice.everything and not keeps_newer else ""
    return send_confirmed(send_keeping, seen, way_out=way_out, keeps_newer=True)


def _require_as_seen(seen: Preview, now: Preview) -> None:
    """Compare the input of a stopped program, whose logs this command has read itself."""
    shown = {(field(item, "kind"), field(item, "subject"), field(item, "id")) for item in seen}
    if newer := [item for item in now if (item["kind"], item["subject"], item["id"]) not in shown]:
        problem = f"this has changed since the preview: {safe(newer[0]['text'])}"
        raise Failure(Exit.REFUSED, problem, "check the restore again", code=CHANGED)


def _resolved(session: Session, number: int | str) -> int:
    """Resolve the argument to an epoch number, 0 for `start`. `latest` is the target of the next rollback."""
    if number == "start":
        return 0
    if number == "latest":
        epoch = field(session.client.read("status"), "recovery", "epoch")
        return epoch if isinstance(epoch, int) else 0
    return number_of(session, number)


def _preview(session: Session, wanted: RestoreOptions, number: int, *, stopped: bool) -> Preview | None:
    """Print what the restore would discard, and check that it would succeed. Return the check's preview, if any.

    Raises:
        Failure: The restore would be refused.
    """
    newer = [
        row
        for row in items(session.client.read("epochs", query={"limit": 1000}), "epochs")
        if field(row, "state") == "committed" and int(field(row, "epoch") or 0) > number
    ]
    if newer:
        numbers = sorted(int(field(row, "epoch")) for row in newer)
        shown = ", ".join(map(str, numbers[:SHOWN_MAX])) + (" and others" if len(numbers) > SHOWN_MAX else "")
        note(f"after it: {plural(len(numbers), 'newer epoch')} ({shown}); their work is discarded")
    if not number:
        note("every agent restarts from its initial state")
        if horizon := field(session.client.read("status"), "retention", "horizon"):
            note(f"steps and outputs from before epoch {horizon} are forgotten by retention: they may happen again")
        if not wanted.choice and not stopped:
            return None
    body = {"allow_unclaimed": wanted.allow_unclaimed, **wanted.choice.body()}
    body |= {"map": dict(wanted.renames)} if wanted.renames else {}
    try:
        if stopped:
            plan = folder_plan(session, number, wanted.choice).document()
        else:
            timeout = session.given.timeout or CHECK_SECONDS
            plan = session.client.call("POST", "epochs", number or "start", "check", body=body, timeout=timeout)
    except Failure as failure:
        # If this epoch is damaged, the policy may let the coordinators fall back to an older one for `latest`.
        if wanted.number != "latest" or failure.exit is not Exit.INCONSISTENT:
            raise
        note(f"epoch {number} is damaged: {failure.message}")
        return None
    require_restorable(session, plan)
    for kind in ("output", "effect"):
        print_external(plan, kind, tell=note)
    print_inputs(plan, tell=note)
    dropped = [field(row, "agent") for row in items(plan, "agents") if field(row, "fate") == "unclaimed"]
    if dropped:
        note(f"discarded, since no participant can host them: {', '.join(map(str, dropped))}")
    for line in items(plan, "notes"):
        note(str(line))
    preview = list(items(plan, "preview"))
    show([item for item in preview if item["kind"] == "input"])
    return preview or None


def _wait_for_rollback(session: Session, rollback: Any) -> Any:  # noqa: ANN401 - JSON
    """Poll until the rollback ends, and return its final status.

    Raises:
        Failure: It did not end within the timeout.
    """
    incarnation = field(rollback, "incarnation")
    deadline = time.monotonic() + (session.given.timeout or END_SECONDS)
    shown = ""
    on_terminal = sys.stderr.isatty() and not session.as_json
    document = rollback
    while field(document, "state") in {"fencing", "restoring"}:
        if on_terminal:
            line = (
                f"{field(document, 'state')}: {field(document, 'restored_count')} of {field(document, 'members_count')}"
            )
            if line != shown:
                sys.stderr.write(f"\r{line} participants ")
                sys.stderr.flush()
                shown = line
        if time.monotonic() > deadline:
            raise Failure(
                Exit.FAILED,
                f"{_name(session, incarnation)} has not begun yet: {field(document, 'state')}",
                f"the restore continues; {_status_hint(session)}",
                code="still-restoring",
            )
        time.sleep(POLL_SECONDS)
        known = items(session.client.read("incarnations"), "rollbacks")
        document = next((row for row in known if field(row, "incarnation") == incarnation), document)
    if shown:
        sys.stderr.write("\n")
    return document


def _name(session: Session, incarnation: int) -> str:
    return "the new start" if session.one_folder else f"incarnation {incarnation}"


def _status_hint(session: Session) -> str:
    return "see `cleancut status`" if session.one_folder else "see `cleancut status --incarnations`"


def _print_result(session: Session, document: Any) -> None:  # noqa: ANN401 - JSON
    incarnation = field(document, "incarnation")
    state = field(document, "state")
    target = describe_target(document)
    if state in {"failed", "superseded"}:
        failure = field(document, "failure")
        cause = f"{field(failure, 'participant')}: {field(failure, 'cause')}" if isinstance(failure, dict) else state
        corrupt = isinstance(failure, dict) and field(failure, "kind") == "corrupt"
        raise Failure(
            Exit.INCONSISTENT if corrupt else Exit.FAILED,
            f"{_name(session, incarnation)} from {target} did not begin: {cause}",
            _status_hint(session),
            code=f"restore-{state}",
            shown=session.as_json,
        )
    if session.as_json:
        return
    if state == "at-next-start":
        say(f"all agents and their workspaces go back to {target} when the program starts")
        return
    members = plural(int(field(document, "members_count") or 0), "participant")
    took = f" in {format_duration(field(document, 'took_ms'))}" if state == "done" else f", {state}"
    who = "all agents are" if session.one_folder else f"incarnation {incarnation}: {members}"
    say(f"{who} back at {target}{took}")
    for old, new in (field(document, "map") or {}).items():
        say(f"{old} is {new} now")
    dropped = items(document, "dropped")
    if dropped:
        say(f"discarded, since no participant can host them: {', '.join(map(str, dropped))}")
    if field(document, "in_place_of"):
        say(f"because: {field(document, 'cause')}")
