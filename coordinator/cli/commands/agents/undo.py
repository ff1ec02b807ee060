"""``cleancut agent undo | redo | copy``: reverts or copies one agent's state, without a cluster rollback."""

from __future__ import annotations

from typing import Any, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import note, print_json, safe, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.previews import seen_option, send_as_seen

COMMAND_SECONDS: Final = 130.0

_check = click.option("--check", is_flag=True, help="Change nothing, and show the differences.")
_alone = click.option("--alone", is_flag=True, help="Leave all other agents as they are.")
_overwrite = click.option("--overwrite", is_flag=True, help="Also revert files that somebody else has changed since.")
_when_busy = click.option(
    "--when-busy",
    type=click.Choice(["refuse", "cancel", "wait"]),
    default="refuse",
    show_default=True,
    help="If the agent is busy: refuse the command, cancel its work, or wait for it.",
)


@click.command(short_help="Revert an agent to before an input.")
@click.argument("name", type=AGENT, metavar="AGENT")
@click.argument("before", required=False, metavar="[TOKEN]")
@_check
@_alone
@_overwrite
@_when_busy
@seen_option
@pass_session
def undo(session: Session, *, name: str, **body: object) -> None:
    """Revert an agent's fields, timers and files to before the input with TOKEN, or before its newest input.

    Agents that have worked for it since are reverted too. Steps and outputs are not undone. Its kind needs undo=.
    """
    _send_command(session, name, "undo", body, "undone; `cleancut agent redo` reverses this until the next message")


@click.command(short_help="Reverse an agent's last undo.")
@click.argument("name", type=AGENT, metavar="AGENT")
@_check
@_alone
@_overwrite
@_when_busy
@seen_option
@pass_session
def redo(session: Session, *, name: str, **body: object) -> None:
    """Reverse an agent's last undo, unless it has handled a message since. No handler runs again."""
    _send_command(session, name, "redo", body, "redone")


@click.command(short_help="Create an agent as a copy of another.")
@click.argument("name", type=AGENT, metavar="AGENT")
@click.argument("to", type=AGENT, metavar="NEW")
@click.option("--before", metavar="TOKEN", help="Copy it as it was before this input.")
@click.option("--timers/--no-timers", default=None, help="Whether to copy its timers, which then fire at both agents.")
@pass_session
def copy(session: Session, *, name: str, **body: object) -> None:
    """Create the agent NEW with the fields, timers and files of AGENT, which keeps running. The kind needs undo=."""
    _send_command(session, name, "copy", body, f"copied from {name}")


def _send_command(session: Session, agent: str, verb: str, given: dict[str, Any], done: str) -> None:
    """Send the command `verb` and print its report. `done` is the success message."""
    import msgspec

    from protocol.undo.report import UndoReport

    body = {key: value for key, value in given.items() if value is not None and key != "seen"}

    def send(more: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
        return session.client.call(
            "POST",
            "agents",
            *agent.split("/", 1),
            verb,
            body=body | more,
            repeatable=bool(given.get("check")),
            timeout=session.given.timeout or COMMAND_SECONDS,
        )

    document = send({}) if given.get("seen") is None else send_as_seen(send, given["seen"])
    report = msgspec.convert(document, UndoReport)
    if session.as_json:
        print_json(document)
    else:
        for line in str(report).split("\n"):
            click.echo(safe(line.expandtabs(4), scripts=True))
        say(done if report.done else "this is a preview; nothing has changed")
        if not given.get("overwrite") and any(change.conflicts for change in report.agents):
            if not report.done:
                say("with --overwrite, conflicting files are reverted too")
            elif verb == "undo":
                # Repeating the command at once would undo the previous input as well.
                say("to revert conflicting files too, first redo, then undo with --overwrite")
        if verb == "copy" and report.agents[0].timers:
            note("warning: these timers now fire at both agents; --no-timers leaves them out")
    if report.ties:
        hint = f"with --alone, only {agent} is changed"
        raise Failure(Exit.REFUSED, f"the {verb} would be refused", hint, code="tied", shown=session.as_json)
