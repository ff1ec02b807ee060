"""``cleancut agent list | history | cancel | move | resume | forget``: single agents. ``cancel`` and ``move`` are here."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import looks_at_cluster
from coordinator.cli.commands.agents.dead_letters import forget, resume
from coordinator.cli.commands.agents.history import history, list_agents
from coordinator.cli.commands.agents.undo import copy, redo, undo
from coordinator.cli.display.output import field, items, note, print_json, say, span
from coordinator.cli.exits import Exit, Failure

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session
    from protocol.ids import AgentId

CANCEL_SECONDS: Final = 30.0
MOVE_SECONDS: Final = 600.0
AGAIN_SECONDS: Final = 0.2
"""Between two attempts to start an epoch while another one is under way."""
SHOWN_MAX: Final = 10


@click.group()
def agent() -> None:
    """Single agents: where they are, what they did; cancel or undo a turn; copy, move, resume or forget one."""


agent.add_command(list_agents)
agent.add_command(history)
agent.add_command(resume)
agent.add_command(forget)
agent.add_command(undo)
agent.add_command(redo)
agent.add_command(copy)


@agent.command(short_help="Cancel an agent's turn, or an input that waits.")
@click.argument("name", type=AGENT, metavar="AGENT")
@click.argument("token", required=False)
@looks_at_cluster
def cancel(session: Session, *, name: AgentId, token: str | None) -> None:
    """Cancel the current turn of an agent, or the input that came with TOKEN.

    The turn is undone, unless its handler tidies up and returns. It is not tried again. Steps that are under way run to their end,
    except repeatable ones.
    """
    document = session.client.call(
        "POST",
        "agents",
        *name.split("/", 1),
        "cancel",
        body={} if token is None else {"token": token},
        repeatable=token is not None,  # said twice, it could hit the next turn
        timeout=session.given.timeout or CANCEL_SECONDS,
    )
    if session.as_json:
        print_json(document)
    elif field(document, "cancelled"):
        say(f"message {field(document, 'message')} of {name} is cancelled")
    elif token is None:
        say(f"{name} has nothing to do; nothing was cancelled")
    else:
        say(f"no input with this token runs or waits at {name}; if it is still to come, it is cancelled then")


@agent.command(short_help="Move an agent to another participant.")
@click.argument("name", type=AGENT, metavar="AGENT")
@click.argument("participant")
@looks_at_cluster
def move(session: Session, *, name: AgentId, participant: str) -> None:
    """Move an agent, with its state, its mailbox and its timers.

    An epoch is taken, and the whole cluster continues from it with AGENT on PARTICIPANT, which must declare it or take its kind.
    Work after that epoch is undone and done again.
    """
    seconds = session.given.timeout or MOVE_SECONDS
    where = _demand_movable(session, name, participant)
    if where == participant:
        if session.as_json:
            print_json({"agent": name, "participant": participant, "moved": False})
        else:
            say(f"{name} is on {participant} already; nothing was done")
        return
    reason = f"move {name} to {participant}"
    number = _take_epoch(session, name, reason, seconds)
    document = session.client.call(
        "POST",
        "epochs",
        number,
        "restore",
        body={"reason": reason, "wait": True, "moves": {name: participant}},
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
            f"incarnation {field(document, 'incarnation')}, in which {name} is on {participant}, did not begin{why_not}",
            "see `cleancut status --incarnations`",
            code="restore-failed",
            shown=session.as_json,
        )
    if not session.as_json:
        say(f"{name} is on {participant}; the cluster stood still for {span(field(document, 'took_ms'))}")


def _demand_movable(session: Session, name: AgentId, participant: str) -> str:
    """Where the agent is now. Checked first, so that no epoch is taken in vain.

    Raises:
        Failure: The agent or the participant is not there, or the participant does not take this kind.
    """
    known = [
        each
        for each in items(session.client.read("participants", strict=True), "participants")
        if field(each, "state") in {"joining", "member", "leaving"}
    ]
    host = next((str(field(each, "id")) for each in known if name in items(each, "agents")), "")
    target = next((each for each in known if field(each, "id") == participant), None)
    if target is None:
        there = ", ".join(str(field(each, "id")) for each in known[:SHOWN_MAX]) or "nobody"
        raise Failure(Exit.NOT_FOUND, f"{participant} is not there", f"there now: {there}", code="unknown-participant")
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
    """Take an epoch now, after waiting for one that is under way; returns it committed.

    Raises:
        Failure: It was aborted, or cannot be started.
    """
    until = time.monotonic() + seconds
    while True:
        try:
            taken = session.client.call(
                "POST", "epochs", body={"reason": reason, "wait": True}, repeatable=False, timeout=seconds
            )
        except Failure as failure:
            if failure.code not in {"epoch-open", "too-soon"} or time.monotonic() > until:
                raise
            time.sleep(AGAIN_SECONDS)
            continue
        for warning in items(taken, "warnings"):
            note(f"warning: {warning}")
        number = field(taken, "epoch")
        if field(taken, "state") == "committed" and isinstance(number, int):
            return number
        raise Failure(
            Exit.FAILED,
            f"{name} was not moved: epoch {number} was aborted",
            f"see `cleancut epoch why {number}`",
            code="epoch-aborted",
        )
