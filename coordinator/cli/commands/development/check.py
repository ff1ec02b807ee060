"""``cleancut check``: tests new code against stored data before a deploy.

This module selects the data and prints the report. ``participant.testing.check`` runs the checks.
"""

from __future__ import annotations

import importlib
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import EPOCH_OR_FILE
from coordinator.cli.arguments.settings import pass_session
from coordinator.cli.arguments.user_code import agents_of, load
from coordinator.cli.commands.epochs.verify import verified
from coordinator.cli.commands.recovery.folder_copy import copy_of
from coordinator.cli.display.interruptions import print_interruptions
from coordinator.cli.display.output import field, format_time, items, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.stored_epoch import open_epoch, reads_a_store
from protocol.errors import SnapshotError
from protocol.system import folder as names

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session
    from coordinator.ledger.ledger import Ledger
    from protocol.epochs.manifest import Manifest
    from protocol.ports import ObjectStore

_TRIAL: Final = "participant.testing.check.run"
"""Loaded by name, because the two packages do not import each other."""
_TURN_SECONDS: Final = 10.0
_SHOWN_MAX: Final = 20
"""Maximum findings printed per level. ``--json`` has all of them."""
_LEVELS: Final = {"problem": "problem", "untried": "not tried", "warning": "warning"}
_PATCH_ADVICE: Final = (
    'to edit a handler while its turns are open, put the new steps under `if ctx.patched("a-name"):`, and keep the old '
    "ones under `else:`"
)


@click.command(short_help="Test new code against stored data before a deploy.")
@click.argument("number", type=EPOCH_OR_FILE, metavar="[EPOCH]", required=False)
@click.option(
    "--app",
    required=True,
    multiple=True,
    metavar="MODULE:AGENTS",
    help="Agents or their classes, and sources; or a function that makes them. May be repeated.",
)
@click.option(
    "--effects", metavar="URL", help="The participants' log= or effects=, to read the records of steps there."
)
@click.option("--tools", is_flag=True, help="Only list what a crash does to each tool and node. It needs no data.")
@click.option(
    "--allow-unclaimed", is_flag=True, help="Assume that agents missing from --app belong to another program."
)
@click.option("--allow-untried", is_flag=True, help="Exit with 0 even if something could not be checked.")
@click.option("--allow-cloudpickle", is_flag=True, help="Load pickled state. That runs code from the source.")
@click.option(
    "--run-nodes",
    is_flag=True,
    help="Replay your own LangGraph nodes, and steps that contain steps. What they do directly happens again.",
)
@reads_a_store
@pass_session
def check(
    session: Session,
    *,
    number: int | str | Path | None,
    app: tuple[str, ...],
    effects: str | None,
    tools: bool,
    allow_unclaimed: bool,
    allow_untried: bool,
    allow_cloudpickle: bool,
    run_nodes: bool,
    store: str | None,
    cluster: str | None,
) -> None:
    """Test new code against stored state, queued messages, timers, open turns and dead letters. Nothing is changed.

    EPOCH may also be a file from `cleancut epoch export`. The default is everything in a program's folder, or a
    cluster's newest epoch. No step function is called, and no sink is written to. --timeout applies to each turn. Exit
    codes: 1 if the code is incompatible, 6 if something could not be checked.

    For the kinds of framework adapters, it also lists what happens to each tool and node that a crash interrupts.
    """
    import msgspec

    from protocol.offline.reader import EpochReader
    from protocol.restore.last_program import read_last_program

    folder = None if store else session.folder
    database = "" if store or isinstance(number, Path) else session.database_url
    effects = effects or database or None
    # What the code prints must not get into the JSON.
    with redirect_stdout(sys.stderr):
        given = [_load(spec) for spec in app]
        seconds = session.given.timeout or _TURN_SECONDS
        # Recorded step names include the module, which is `__main__` for a script. The CLI does not need its own.
        sys.modules["__main__"] = sys.modules[app[0].partition(":")[0]]
        trial = importlib.import_module(_TRIAL).Check(
            given, effects, allow_unclaimed, allow_cloudpickle, seconds, run_nodes
        )
        interruptions = msgspec.to_builtins(trial.interruptions())
    if not session.as_json:
        print_interruptions(interruptions)
    if tools:
        if session.as_json:
            print_json({"interruptions": interruptions})
        elif not interruptions:
            say("--app contains no framework agent with tools or nodes")
        return
    with redirect_stdout(sys.stderr):
        if number is None and folder and session.one_folder and (copy := copy_of(session.one_folder)):
            report = trial.of_copy(copy, read_last_program(copy))
            epoch = None
            source = str(folder)
            since = ""
        else:
            if isinstance(number, Path):
                opened: Any = click.get_current_context().with_resource(verified(number, None))
                manifest = EpochReader.open(opened, opened.epoch).manifest
            else:
                opened = session.open_store(store, cluster)
                manifest = open_epoch(session, opened, number or "latest", store).manifest
            own_folder = folder if session.description.get("cluster") == manifest.cluster else None
            local = own_folder and names.local_root(
                own_folder / session.description.get("local", names.LOCAL_NAME), manifest.cluster
            )
            epoch = manifest.epoch
            source = f"epoch {manifest.epoch}"
            ledger = None if isinstance(number, Path) else _ledger_copy(session, opened, manifest)
            catalogs = () if ledger is None else ledger.state.catalogs.values()
            report = trial.of_epoch(opened, epoch, local, catalogs=catalogs)
            since = ""
            if running := [row.participant for row in manifest.members if not row.left]:
                since = f"what has happened since {format_time(manifest.started_at // 1_000_000)} is not in {source}"
                why = _logs_behind(session, running) if number is None and (folder or database) else ""
                if why and folder and not database and _all_have_left(session, ledger, manifest):
                    since = ""
                elif why:
                    report.add("untried", "", f"what was logged after {source}: {why}; `latest` tries the epoch alone")
    by_level = {level: [finding for finding in report.findings if finding.level == level] for level in _LEVELS}
    if session.as_json:
        migrates = {kind: {"from": saved, "to": code} for kind, (saved, code) in report.versions.items()}
        compatible = not (by_level["problem"] or by_level["untried"])
        findings = msgspec.to_builtins(report.findings)
        document = {"ok": compatible, "epoch": epoch, "tried": report.tried, "migrates": migrates, "findings": findings}
        if report.patches:
            document["old_branches"] = {name: sorted(agents) for name, agents in sorted(report.patches.items())}
        if report.with_dead_letters:
            document["with_dead_letters"] = sorted(report.with_dead_letters)
        if report.needs_patch:
            document["advice"] = _PATCH_ADVICE
        if interruptions:
            document["interruptions"] = interruptions
        print_json(document)
    else:
        _print_report(report, by_level, since)
    if by_level["problem"]:
        problem = f"this code is incompatible with {source}: {plural(len(by_level['problem']), 'problem')}"
        raise Failure(Exit.FAILED, problem, "nothing was changed; fix the code", code="unfit", shown=session.as_json)
    if by_level["untried"] and not allow_untried:
        hint = "review these manually, then pass --allow-untried"
        problem = f"not all of {source} could be tried, so this code may be incompatible"
        raise Failure(Exit.REFUSED, problem, hint, code="untried", shown=session.as_json)
    if not session.as_json:
        say(
            f"no problems in the checked parts of {source}"
            if report.findings
            else f"this code is compatible with {source}"
        )


def _logs_behind(session: Session, running: list[str]) -> str:
    """Explain why new code may have to replay a log, which this check cannot test.

    Returns "" if every member can still shut down gracefully.
    """
    if session.one_folder is not None:
        return "a part of the program's folder is stored elsewhere"
    try:
        listed = items(session.client.read("participants"), "participants")
    except (Failure, SnapshotError) as error:
        return f"the coordinators cannot be asked whether {running[0]} has crashed ({error})"
    # In a stopped cluster, no coordinator was left to mark the last workers as lost.
    gone = {"lost"} if session.offline_logs is None else {field(row, "state") for row in listed} - {"left"}
    lost = [field(row, "id") for row in listed if field(row, "state") in gone]
    return next((f"{name} is lost" for name in lost if name in running), "")


def _ledger_copy(session: Session, store: ObjectStore, manifest: Manifest) -> Ledger | None:
    """The store's copy of the coordinators' ledger, if it has a readable one."""
    from coordinator.runtime.disasters.recovery import newest_ledger
    from protocol.epochs.ledger_copy import read_copy

    try:
        return newest_ledger(manifest.cluster, [], read_copy(store, session.keys))
    except SnapshotError, ValueError:
        return None


def _all_have_left(session: Session, ledger: Ledger | None, manifest: Manifest) -> bool:
    """Whether the ledger of stopped coordinators shows that every participant shut down gracefully with this epoch."""
    from coordinator.ledger.records import LEFT

    if session.one_folder is not None:
        return False
    if ledger is None or ledger.state.committed != manifest.epoch:
        return False
    records = list(ledger.participants.listed())
    left = {record.id for record in records if record.state == LEFT}
    members = {row.participant for row in manifest.members if not row.left}
    return members <= left and not any(record.live for record in records)


def _load(spec: str) -> object:
    try:
        return load("--app", spec, "agents", agents_of)
    except Failure as failure:
        cause = failure.__cause__
        misspelt = isinstance(cause, ModuleNotFoundError) and spec.startswith(cause.name or ":")
        if misspelt or (isinstance(cause, AttributeError) and spec.endswith(f":{cause.name}")):
            raise
        raise Failure(Exit.FAILED, failure.message, "nothing was changed; fix the code", code="unfit") from cause


def _print_report(report: Any, by_level: dict[str, list[Any]], since: str) -> None:  # noqa: ANN401 - imported by name
    for level, findings in by_level.items():
        for finding in findings[:_SHOWN_MAX]:
            who = finding.agent + (f" and {finding.count - 1} more" if finding.count > 1 else "")
            say(f"{_LEVELS[level]}: {who}: {finding.text}" if who else f"{_LEVELS[level]}: {finding.text}")
        if len(findings) > _SHOWN_MAX:
            say(f"{_LEVELS[level]}: and {len(findings) - _SHOWN_MAX} more; --json lists all")
    if not by_level["problem"]:
        for kind, (saved, code) in report.versions.items():
            say(f"one-way: {kind} goes from version {saved} to {code}, which older code cannot load")
    if report.needs_patch:
        say(f"advice: {_PATCH_ADVICE}")
    is_complete = not (by_level["problem"] or by_level["untried"] or report.with_dead_letters)
    _print_patches(report.patches, is_complete=is_complete)
    if report.patches and report.with_dead_letters:
        agent = min(report.with_dead_letters)
        say(f"patched: keep all old branches while there are dead letters, as at {agent}")
    nouns = {
        "agents": "agent",
        "messages": "waiting message",
        "timers": "timer",
        "turns": "open turn",
        "dead_letters": "dead letter",
    }
    say(f"tried {', '.join(plural(count, nouns[counter]) for counter, count in report.tried.items())}")
    if since:
        say(f"note: {since}")


def _print_patches(patches: dict[str, set[str]], *, is_complete: bool) -> None:
    """Say which old branches are still needed. A turn that could not be replayed may need any of them."""
    for name, agents in sorted(patches.items()):
        if agents:
            say(f"patched: keep the old branch of {name!r} for {plural(len(agents), 'open turn')}, as at {min(agents)}")
        elif is_complete:
            say(f"patched: no open turn needs the old branch of {name!r}; it can go once no worker has older code")


by_time(check)
