"""The ``cleancut agent`` command group, and its subcommands ``cancel`` and ``move``."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.dead_letters import forget, resume
from coordinator.cli.commands.agents.erase import erase
from coordinator.cli.commands.agents.history import history, list_agents
from coordinator.cli.commands.agents.undo import copy, redo, undo
from coordinator.cli.display.output import field, format_duration, items, note, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.previews import send_unasked, show

if TYPE_CHECKING:
    from protocol.ids import AgentId

CANCEL_SECONDS: Final = 30.0
MOVE_SECONDS: Final = 600.0
RETRY_SECONDS: Final = 0.2
"""Delay between attempts to start an epoch while another is in progress."""
SHOWN_MAX: Final = 10


@click.group()
def agent() -> None:
    """Inspect agents, cancel or undo a turn, and copy, move, resume or delete an agent."""


agent.add_command(list_agents)
agent.add_command(history)
agent.add_command(resume)
agent.add_command(erase)
agent.add_command(forget)
agent.add_command(undo)
agent.add_command(redo)
agent.add_command(copy)


@agent.command(short_help="Cancel an agent's turn or a queued input.")
@click.argument("name", type=AGENT, metavar="AGENT")
@click.argument("token", required=False)
@click.option("--dry-run", is_flag=True, help="Only show the turn, and what its sagas would compensate.")
@pass_session
def cancel(session: Session, *, name: AgentId, token: str | None, dry_run: bool) -> None:
    """Cancel the current turn of an agent, or the input that came with TOKEN.

    The turn is rolled back, unless its handler cleans up and returns. It is not retried. Running steps finish, except
    repeatable ones. Its open sagas are compensated.
    """

    def send(more: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
        return session.client.call(
            "POST",
            "agents",
            *name.split("/", 1),
            "cancel",
            body=more if token is None else {"token": token, **more},
            repeatable=token is not None or "dry_run" in more,  # without a token, a retry could cancel the next turn
            timeout=session.given.timeout or CANCEL_SECONDS,
        )

    document = send({"dry_run": True})
    if not session.as_json:
        show(document["preview"])
    if not dry_run:
        document = send_unasked(send, document["preview"])
    if session.as_json:
        print_json(document)
    elif dry_run:
        say("this is a preview; nothing has changed" if document["preview"] else f"{name} has no such turn")
    elif field(document, "cancelled"):
        say(f"message {field(document, 'message')} of {name} is cancelled")
    elif token is None:
        say(f"{name} has nothing to do; nothing was cancelled")
    else:
        say(f"no input with this token runs or waits at {name}; if it arrives later, it will be cancelled")


@agent.command(short_help="Move an agent to another participant.")
@click.argument("name", type=AGENT, metavar="AGENT")
@click.argument("participant")
@click.option("--allow-reordering", is_flag=True, help="Accept that an agent gets its input in another order.")
@pass_session
def move(session: Session, *, name: AgentId, participant: str, allow_reordering: bool) -> None:
    """Move an agent, with its state, its mailbox and its timers.

    An epoch is taken, and the whole cluster continues from it with AGENT on PARTICIPANT, which must declare it or take
    its kind. Work after that epoch is undone and done again.
    """
    seconds = session.given.timeout or MOVE_SECONDS
    current_host = _check_movable(session, name, participant)
    if current_host == participant:
        if session.as_json:
            print_json({"agent": name, "participant": participant, "moved": False})
        else:
            say(f"{name} is on {participant} already; nothing was done")
        return
    reason = f"move {name} to {participant}"
    number = _take_epoch(session, name, reason, seconds)
    body = {"reason": reason, "wait": True, "moves": {name: participant}}
    if allow_reordering:
        body["allow_reordering"] = True
    document = session.client.call(
        "POST",
        "epochs",
        number,
        "restore",
        body=body,
        repeatable=False,
        timeout=seconds,
    )
    if session.as_json:
        print_json(document)
    if field(document, "state") != "done":
        failure = field(document, "failure")
        why_not = f": {field(failure, 'participant')}: {field(failure, 'cause')}" if isinstance(failure, dict) else ""
        raise Failure(
            Exit.FAILED,
            f"incarnation {field(document, 'incarnation')}, "
            f"in which {name} is on {participant}, did not begin{why_not}",
            "see `cleancut status --incarnations`",
            code="restore-failed",
            shown=session.as_json,
        )
    if not session.as_json:
        say(f"{name} is on {participant}; the cluster was paused for {format_duration(field(document, 'took_ms'))}")


def _check_movable(session: Session, name: AgentId, participant: str) -> str:
    """Validate the move before an epoch is taken for it, and return the agent's current host.

    Raises:
        Failure: The agent or participant is unknown, or the participant does not accept this kind.
    """
    known = [
        row
        for row in items(session.client.read("participants", strict=True), "participants")
        if field(row, "state") in {"joining", "member", "leaving"}
    ]
    host = next((str(field(row, "id")) for row in known if name in items(row, "agents")), "")
    target = next((row for row in known if field(row, "id") == participant), None)
    if target is None:
        available = ", ".join(str(field(row, "id")) for row in known[:SHOWN_MAX]) or "nobody"
        raise Failure(
            Exit.NOT_FOUND,
            f"{participant} is not in the cluster",
            f"current participants: {available}",
            code="unknown-participant",
        )
    if not host:
        raise Failure(
            Exit.NOT_FOUND, f"nobody hosts {name}", "`cleancut agent list` shows who hosts what", code="unknown-agent"
        )
    kind = name.partition("/")[0]
    if host != participant and kind not in items(target, "kinds") and name not in items(target, "declared"):
        raise Failure(
            Exit.REFUSED,
            f"{participant} does not take agents of kind {kind}",
            "start it with takes=[...] of that agent's class",
            code="not-placed",
        )
    return host


def _take_epoch(session: Session, name: AgentId, reason: str, seconds: float) -> int:
    """Take an epoch, waiting for any that is in progress, and return its number once it has committed.

    Raises:
        Failure: It was aborted, or cannot be started.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            taken = session.client.call(
                "POST", "epochs", body={"reason": reason, "wait": True}, repeatable=False, timeout=seconds
            )
        except Failure as failure:
            if failure.code not in {"epoch-open", "too-soon"} or time.monotonic() > deadline:
                raise
            time.sleep(RETRY_SECONDS)
            continue
        for warning in items(taken, "warnings"):
            note(f"warning: {warning}")
        if name in items(taken, "unsaved_agents"):
            problem = f"{name} was not moved, because its outside edits could stay behind"
            raise Failure(Exit.FAILED, problem, "fix the cause in the warning, and try again", code="unsaved-edits")
        number = field(taken, "epoch")
        if field(taken, "state") == "committed" and isinstance(number, int):
            return number
        raise Failure(
            Exit.FAILED,
            f"{name} was not moved: epoch {number} was aborted",
            f"see `cleancut epoch why {number}`",
            code="epoch-aborted",
        )
