"""The entry point of the ``cleancut`` CLI: loads subcommands lazily, and turns their errors into exit codes.

Start-up must be quick: ``cleancut --help`` loads click and little else. So the table below has one line for each
command, and a command's module is imported when the command is named. Modules in this folder import heavy libraries
inside the functions that use them.

No command prints a traceback. An exception becomes a line that names the problem, a line that says what to do, and an
exit code (`coordinator.cli.exits`). With ``CLEANCUT_DEBUG=1`` the traceback comes first.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
from typing import TYPE_CHECKING, Any, Final, NoReturn

import click

from coordinator.cli.arguments.command_line import ARGUMENTS, CONNECTION_FLAGS, without_passwords
from coordinator.cli.arguments.flag_values import use_setting_parsers
from coordinator.cli.arguments.options import cluster_options
from coordinator.cli.exits import Exit, Failure, as_failure
from coordinator.cli.plugins import SUMMARIES, load_plugin, plugin_commands
from protocol.errors import SnapshotError
from protocol.version import __version__

if TYPE_CHECKING:
    from collections.abc import Sequence

COMMANDS: Final[dict[str, tuple[str, str]]] = {
    "agent": (
        "coordinator.cli.commands.agents.agent:agent",
        "Inspect, move or resume individual agents.",
    ),
    "audit": ("coordinator.cli.commands.security.audit:audit", "Show commands and refused requests."),
    "backup": ("coordinator.cli.commands.recovery.backup:backup", "Back up a folder or cluster, even while it runs."),
    "check": ("coordinator.cli.commands.development.check:check", "Test new code against stored data."),
    "completion": (
        "coordinator.cli.commands.development.completion:completion",
        "Print the completion script of a shell.",
    ),
    "coordinator": ("coordinator.cli.commands.operations.serve:coordinator", "Run one coordinator."),
    "coordinators": (
        "coordinator.cli.commands.operations.coordinators:coordinators",
        "List, add or remove coordinators.",
    ),
    "dead-letters": (
        "coordinator.cli.commands.agents.dead_letters:dead_letters",
        "Messages that could not be handled; retry or drop them.",
    ),
    "dev": ("coordinator.cli.commands.development.dev:dev", "Run agents with the web UI, and reload on edits."),
    "doctor": (
        "coordinator.cli.commands.operations.doctor:doctor",
        "Diagnose common problems and suggest fixes.",
    ),
    "epoch": (
        "coordinator.cli.commands.epochs.epoch:epoch",
        "Inspect, trigger, pin, verify and restore epochs.",
    ),
    "events": ("coordinator.cli.commands.operations.events:events", "Stream cluster events."),
    "files": ("coordinator.cli.commands.agents.files:files", "An agent's files, at any kept epoch or input."),
    "keys": (
        "coordinator.cli.commands.security.keys:keys",
        "Manage secrets, certificates and access tokens.",
    ),
    "sources": ("coordinator.cli.commands.operations.sources:sources", "Show the position and lag of each source."),
    "limits": ("coordinator.cli.commands.operations.limits:limits", "Show, change or pause the limits on steps."),
    "log": ("coordinator.cli.commands.recovery.log:log", "Move participants' logs into PostgreSQL."),
    "move": ("coordinator.cli.commands.recovery.move:move", "Move a folder or a cluster into a database."),
    "mqtt": ("coordinator.cli.commands.security.mqtt:mqtt", "Print the access rules for an MQTT broker."),
    "new": ("coordinator.cli.commands.development.new:new", "Write a project with a workflow, an agent and a test."),
    "openapi": ("coordinator.cli.commands.development.openapi:openapi", "Print the OpenAPI document of the HTTP API."),
    "participants": (
        "coordinator.cli.commands.operations.cluster:participants",
        "The participants and what they are doing.",
    ),
    "policy": ("coordinator.cli.commands.epochs.policy:policy", "Show or change the epoch policy."),
    "questions": ("coordinator.cli.commands.agents.questions:questions", "List and answer agents' questions."),
    "recover": ("coordinator.cli.commands.recovery.recover:recover", "Recover after data loss, or from a backup."),
    "rules": (
        "coordinator.cli.commands.epochs.rules:rules",
        "Check invariants over all agents.",
    ),
    "run": ("coordinator.cli.commands.operations.run:run_workers", "Run agents in production, on all cores."),
    "status": ("coordinator.cli.commands.operations.cluster:status", "Show health and pending decisions."),
    "steps": ("coordinator.cli.commands.agents.steps:effects", "List agents' steps, and settle those in doubt."),
    "store": (
        "coordinator.cli.commands.storage.store:store",
        "Check, measure, clean up or copy the epoch store.",
    ),
    "task": ("coordinator.cli.commands.agents.task:task", "Trace the work caused by one input."),
    "timers": ("coordinator.cli.commands.agents.timers:timers", "List upcoming timers and schedules."),
    "topology": ("coordinator.cli.commands.operations.cluster:topology", "Members and channels."),
    "turns": ("coordinator.cli.commands.agents.turns:turns", "List blocked turns; accept new code or end them."),
    "ui": ("coordinator.cli.commands.operations.ui:ui", "Open the web UI."),
    "verify": ("coordinator.cli.commands.epochs.verify:verify", "Verify exported epochs with the public key."),
}
"""Command name -> its ``module:attribute`` and its summary in ``--help``."""

GROUPS: Final = {
    "Get started": ("quickstart", "new", "dev", "demo"),
    "See what agents do": ("ui", "status", "doctor", "task", "agent", "files", "timers", "sources", "events"),
    "Resolve blocked work": ("questions", "steps", "dead-letters", "turns", "limits"),
    "Test your code": ("check", "rules", "simulate", "bench"),
    "Back up and restore": ("epoch", "policy", "backup", "recover", "verify", "store", "move"),
    "Run a cluster": ("run", "keys", "coordinator", "coordinators", "participants", "topology", "audit", "log", "mqtt"),
}
"""The sections of ``--help``. Other commands are listed under "More"."""

INTERRUPTED: Final = 130
"""Ended by Ctrl-C: 128 + SIGINT, as shells have it."""
MESSAGE_LINES_MAX: Final = 40
PIPE_CLOSED: Final = 141
"""The program that read the output has ended: 128 + SIGPIPE."""


class LazyGroup(click.Group):
    """A group that knows its commands' names and lines, and imports one when it is named."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands, sorted."""
        return sorted({*COMMANDS, *plugin_commands()})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a command."""
        known = COMMANDS.get(cmd_name)
        if known is not None:
            module, _, attribute = known[0].partition(":")
            command = getattr(importlib.import_module(module), attribute)
            assert isinstance(command, click.Command)
            return use_setting_parsers(command)
        target = plugin_commands().get(cmd_name)
        return None if target is None else use_setting_parsers(load_plugin(cmd_name, target))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """The commands, without importing any, and then the options."""
        lines = {name: SUMMARIES.get(name, "From another package.") for name in plugin_commands()}
        lines |= {name: summary for name, (_, summary) in COMMANDS.items()}
        width = max(map(len, lines))
        for title, names in {**GROUPS, "More": sorted(lines)}.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), lines.pop(name)) for name in names if name in lines])
        click.Command.format_options(self, ctx, formatter)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """As click does, but suggest the nearest name for a misspelt one."""
        name = args[0]
        if name.startswith("-") or name in COMMANDS or name in plugin_commands():
            return super().resolve_command(ctx, args)
        import difflib

        near = difflib.get_close_matches(name, self.list_commands(ctx), n=1, cutoff=0.5)
        raise click.UsageError(f"no such command: {name!a}" + (f"; did you mean {near[0]}?" if near else ""), ctx)


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog=(
        "Exit codes: 0 done, 1 failed, 2 wrong usage, 3 not found, 4 inconsistent or corrupt, 5 unreachable, 6 refused."
    ),
)
@click.version_option(__version__, message="cleancut %(version)s")
@cluster_options
@click.pass_context
def root(context: click.Context, /, **flags: Any) -> None:  # noqa: ANN401 - the fields of `ConnectionFlags`
    """Stateful AI agents that survive crashes and deploys, built on consistent global snapshots."""
    from coordinator.cli.arguments.settings import ConnectionFlags

    context.obj = ConnectionFlags(**flags)


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line and end the process.

    Args:
        arguments: Without the program's name; None: those of the process.
    """
    gc.freeze()  # Skip collecting imported objects at exit, which costs a tenth of a short command.
    for stream in (sys.stdout, sys.stderr):
        # A character that the terminal cannot show is escaped. Otherwise it would raise.
        reconfigure = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="backslashreplace")
    given = list(sys.argv[1:] if arguments is None else arguments)
    code = run(given)
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        _discard_output()
        code = PIPE_CLOSED
    except OSError as error:
        _discard_output()
        code = _report_failure(as_failure(error), as_json=False)
    sys.exit(code)


def run(arguments: list[str]) -> int:
    """Run the command line; returns the exit code."""
    as_json = "--json" in arguments
    output = sys.stdout
    ARGUMENTS.set(tuple(arguments))
    CONNECTION_FLAGS.set(())
    try:
        result: Any = use_setting_parsers(root).main(
            args=arguments, prog_name="cleancut", standalone_mode=False, terminal_width=_help_width()
        )
    except Failure as failure:
        _trace()
        return _report_failure(failure, as_json=as_json)
    except click.UsageError as error:
        return _report_usage_error(error, as_json=as_json)
    except click.ClickException as error:
        return _report_failure(Failure(Exit.FAILED, error.format_message()), as_json=as_json)
    except click.Abort, KeyboardInterrupt:
        click.echo("cleancut: interrupted", err=True)
        return INTERRUPTED
    except BrokenPipeError:
        _discard_output()
        return PIPE_CLOSED
    except (SnapshotError, OSError) as error:
        _trace()
        return _report_failure(as_failure(error), as_json=as_json)
    except SystemExit as end:
        # On a broken pipe, click wraps standard output and exits with 1. The wrapper identifies that case.
        if sys.stdout is not output:
            sys.stdout = output
            _discard_output()
            return PIPE_CLOSED
        # Commands of other packages may end themselves.
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except Exception as error:  # noqa: BLE001 - top level: print a message, not a traceback
        _trace()
        message = f"a bug in cleancut: {type(error).__name__}: {error}"
        return _report_failure(
            Failure(Exit.FAILED, message, "set CLEANCUT_DEBUG=1 for the traceback, and report it"), as_json=as_json
        )
    return result if isinstance(result, int) and not isinstance(result, bool) else Exit.DONE


def _help_width() -> int:
    """Compute click's default help width without importing shutil, which loads three compression libraries."""
    given = os.environ.get("COLUMNS", "")
    columns = int(given) if given.isdecimal() else 0
    if not columns and os.isatty(1):
        columns = os.get_terminal_size(1).columns
    return max(min(columns or 80, 100) - 2, 50)


def _trace() -> None:
    from coordinator.cli.display.output import note
    from protocol.settings import read_bool

    try:
        wanted = read_bool("CLEANCUT_DEBUG", os.environ.get("CLEANCUT_DEBUG") or False)
    except SnapshotError as error:
        note(f"cleancut: {error}")
        return
    if wanted:
        import traceback

        note_lines = traceback.format_exc().splitlines()
        for line in note_lines:
            note(line)


def _report_failure(failure: Failure, *, as_json: bool) -> int:
    from coordinator.cli.display.output import note, print_json

    failure.message = without_passwords(failure.message)
    if as_json and not failure.shown:
        print_json(failure.document())
    # Usually one line. `demo` adds the end of a log.
    first, *rest = failure.message.splitlines() or [""]
    note(f"cleancut: {first}")
    for line in rest[:MESSAGE_LINES_MAX]:
        note(f"  {line}")
    if failure.hint:
        note(f"  {failure.hint}")
    return int(failure.exit)


def _report_usage_error(error: click.UsageError, *, as_json: bool) -> int:
    path = error.ctx.command_path if error.ctx is not None else "cleancut"
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        note_help = error.format_message()
        click.echo(note_help, err=True)
        return int(Exit.USAGE)
    message = error.format_message()
    if (
        error.ctx is not None
        and isinstance(group := error.ctx.command, click.Group)
        and message.startswith("No such command")
    ):
        message += f" There are: {', '.join(group.list_commands(error.ctx))}."
    if isinstance(error, click.NoSuchOption) and error.option_name == "--database":
        message = (
            f"`{path}` does not use a cluster, so it takes no --database; "
            "`cleancut move` brings a folder into a database"
        )
    extra = message.removeprefix("Got unexpected extra argument (").removesuffix(")")
    if os.path.isfile(f"{extra}/cleancut.json"):
        message += "; put --dir before a program's folder"
    elif extra.startswith(("postgres://", "postgresql://")):
        message += "; put --database before the URL"
    return _report_failure(Failure(Exit.USAGE, message, f"see `{path} --help`"), as_json=as_json)


def _discard_output() -> None:
    """Replace standard output, so that the interpreter does not complain at its end that the pipe is closed."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
