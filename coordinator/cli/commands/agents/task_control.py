"""``cleancut task status``, ``wait``, ``pause``, ``resume``, ``cancel`` and ``retry``. They need a running cluster."""

from __future__ import annotations

import math
import secrets
import shlex
import time
from functools import partial
from typing import Any, Final

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.history import HISTORY_SECONDS
from coordinator.cli.commands.agents.task_bulk import act_on_many, bulk_options, selection_of
from coordinator.cli.display.output import note, plural, print_json, say
from coordinator.cli.display.task_status import print_status, progress_display, progress_text
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.previews import Preview, send_as_seen, send_unasked, show

_POLL_SECONDS: Final = 2.0
"""How often `wait` updates its progress. The response comes at once when the task finishes."""


def _not_empty(_context: click.Context, _parameter: click.Parameter, token: str | None) -> str | None:
    if token == "":
        raise click.UsageError("TOKEN is empty")
    return token


_token: Final = click.argument("token", callback=_not_empty)


@click.command()
@_token
@pass_session
def status(session: Session, *, token: str) -> None:
    """Show a task's state, progress, usage, failures and open questions."""
    _print(session, session.client.call("GET", "task-status", token, timeout=session.given.timeout or HISTORY_SECONDS))


@click.command()
@_token
@pass_session
def wait(session: Session, *, token: str) -> None:
    """Wait until a task has finished, and show its progress on standard error.

    The exit code is 0 if it is done, and 1 if it has failed, was cancelled or undone, or has not finished within
    --timeout. Without --timeout there is no limit. The wait continues through restarts of the cluster.
    """
    document = _follow(session, token)
    _print(session, document)
    if not document["finished"]:
        message = f"task {token} has not finished within {session.given.timeout:g} s: {progress_text(document)}"
        raise Failure(Exit.FAILED, message, "the task is not affected", code="task-unfinished", shown=True)
    state = document["state"]
    if state != "done":
        can_retry = state == "failed" and any(failure.get("retryable", True) for failure in document["failures"])
        verb, purpose = ("retry", "retries what has failed") if can_retry else ("show", "shows its turns")
        hint = f"`cleancut task {verb} {'-- ' * token.startswith('-')}{shlex.quote(token)}` {purpose}"
        raise Failure(Exit.FAILED, f"task {token} has finished as {state}", hint, code=f"task-{state}", shown=True)


def _follow(session: Session, token: str) -> Any:  # noqa: ANN401 - JSON
    """Poll until the task has finished or the time is up, and return its last status."""
    deadline = time.monotonic() + (session.given.timeout or math.inf)
    # The first request is not retried, so that a wrong address or token is an error.
    document = session.client.call("GET", "task-status", token, timeout=HISTORY_SECONDS)
    wait_id = secrets.token_hex(8)
    reachable = True
    with progress_display() as show:
        while not document["finished"] and time.monotonic() < deadline:
            show(document)
            seconds = max(0.001, min(_POLL_SECONDS, deadline - time.monotonic()))
            query: dict[str, object] = {"wait": f"{seconds * 1000:.0f}ms", "wait_id": wait_id}
            try:
                document = session.client.call("GET", "task-status", token, query=query, timeout=HISTORY_SECONDS)
                reachable = True
            except Failure as failure:
                if failure.exit != Exit.UNREACHABLE and failure.code != "busy":
                    raise
                if reachable:
                    note(f"still waiting, but {failure.message}")
                reachable = False
                time.sleep(seconds)
    return document


@click.command()
@_token
@pass_session
def pause(session: Session, *, token: str) -> None:
    """Pause a task. Running steps finish, and no further step or turn of it starts."""
    _print(session, _post(session, token, "pause"))


@click.command()
@_token
@pass_session
def resume(session: Session, *, token: str) -> None:
    """Resume a paused task."""
    _print(session, _post(session, token, "resume"))


@click.command()
@click.argument("token", required=False, callback=_not_empty)
@bulk_options
@pass_session
def cancel(session: Session, *, token: str | None, **options: object) -> None:
    """Cancel all turns, messages and timers of a task. Its open sagas are compensated, and other steps stay done.

    With filters instead of a TOKEN, cancel every unfinished task that matches all of them. That includes tasks
    with dead letters.
    """
    _act(session, "cancel", token, options)


@click.command()
@click.argument("token", required=False, callback=_not_empty)
@click.option("--confirm", is_flag=True, help="Retry a workflow although it has acted on its error.")
@bulk_options
@pass_session
def retry(session: Session, *, token: str | None, confirm: bool, **options: object) -> None:
    """Retry a task's dead letters, and resume the agents that it has stopped. Finished steps are not repeated.

    With filters instead of a TOKEN, retry every task that matches all of them.
    """
    _act(session, "retry", token, options, confirm=confirm)


def _act(session: Session, action: str, token: str | None, options: dict[str, Any], *, confirm: bool = False) -> None:
    if (selection := selection_of(token, options)) is not None:
        if confirm:
            selection["confirm"] = True
        act_on_many(session, action, selection, dry_run=options["dry_run"], yes=options["yes"], seen=options["seen"])
        return
    assert token is not None, "there is no filter"
    send = partial(_post, session, token, action, {"confirm": "true"} if confirm else None)
    if options["seen"] is None:
        document = send_unasked(send, _preview(session, action, token))
    else:
        document = send_as_seen(send, options["seen"])
    if action == "retry" and not session.as_json:
        say(f"retried {plural(document['retried'], 'message')}")
    _print(session, document)


def _preview(session: Session, action: str, token: str) -> Preview:
    """Show and return what the action would do. A token that is limited to some agents gets no preview."""
    try:
        query: dict[str, object] = {"retry": int(action == "retry")}
        seconds = session.given.timeout or HISTORY_SECONDS
        preview: Preview = session.client.call("GET", "task-preview", token, query=query, timeout=seconds)["preview"]
    except Failure as failure:
        if failure.exit is not Exit.REFUSED:
            raise
        return []
    if not session.as_json:
        show(preview)
    return preview


def _post(
    session: Session,
    token: str,
    action: str,
    query: dict[str, object] | None = None,
    body: dict[str, Any] | None = None,
) -> Any:  # noqa: ANN401 - JSON
    return session.client.call(
        "POST", "tasks", token, action, query=query, body=body or {}, timeout=session.given.timeout or HISTORY_SECONDS
    )


def _print(session: Session, document: object) -> None:
    if session.as_json:
        print_json(document)
    else:
        print_status(document)


COMMANDS: Final = (status, wait, pause, resume, cancel, retry)
