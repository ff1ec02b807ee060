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
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.arguments.user_code import agents_of, load
from coordinator.cli.commands.epochs.epoch import abort_line
from coordinator.cli.commands.epochs.verify import verified
from coordinator.cli.commands.recovery.folder_copy import copy_of
from coordinator.cli.display.interruptions import print_interruptions
from coordinator.cli.display.output import field, format_time, items, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.epoch_hold import holding
from coordinator.cli.sources.stored_epoch import open_epoch, reads_a_store
from protocol.errors import SnapshotError
from protocol.system import folder as names

if TYPE_CHECKING:
    from coordinator.ledger.ledger import Ledger
    from protocol.epochs.manifest import Manifest
    from protocol.ports import ObjectStore

_TRIAL: Final = "participant.testing.check.run"
"""Loaded by name, because the two packages do not import each other."""
_TURN_SECONDS: Final = 10.0
_EPOCH_SECONDS: Final = 60.0
_SHOWN_MAX: Final = 20
"""Maximum findings printed per level. ``--json`` has all of them."""
_LEVELS: Final = {"problem": "problem", "untried": "not tried", "warning": "warning"}
_PATCH_ADVICE: Final = (
    'to edit a handler while its turns are open, put the new steps under `if ctx.patched("a-name"):`, and keep the old '
    "ones under `else:`. If this is a rollback, the open turns need the steps that it removes: keep those under "
    '`if not ctx.patched("a-name"):`, or wait until these turns have ended'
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
    """Test new code against stored state, queued messages, timers, open turns and dead letters. No agent is changed.

    EPOCH may also be a file from `cleancut epoch export`. The default is everything in a program's folder, or a
    new epoch of a cluster. No step function is called, and no sink is written to. --timeout applies to each turn. Exit
    codes: 1 if the code is incompatible, 6 if something could not be checked.

    For the kinds of framework adapters, it also lists what happens to each tool and node that a crash interrupts.
    """
    import msgspec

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
            report, epoch, since = _try_epoch(session, trial, number, store, cluster)
            source = f"epoch {epoch}"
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


def _try_epoch(
    session: Session,
    trial: Any,  # noqa: ANN401 - imported by name
    number: int | str | Path | None,
    store: str | None,
    cluster: str | None,
) -> tuple[Any, int, str]:
    """Check the named epoch, or else the cluster as it is now. Returns the report, the epoch, and what that lacks."""
    from protocol.offline.reader import EpochReader

    resources = click.get_current_context()
    own, why_stale = _take_epoch(session, store) if number is None else (None, "")
    if isinstance(number, Path):
        opened: Any = resources.with_resource(verified(number, None))
        manifest = EpochReader.open(opened, opened.epoch).manifest
    else:
        opened = session.open_store(store, cluster)
        if own is not None:
            resources.with_resource(holding(session, opened, own, "check"))
        manifest = open_epoch(session, opened, number or own or "latest", store).manifest
    folder = None if store else session.folder
    local = None
    if folder and session.description.get("cluster") == manifest.cluster:
        local = names.local_root(folder / session.description.get("local", names.LOCAL_NAME), manifest.cluster)
    ledger = None if isinstance(number, Path) else _ledger_copy(session, opened, manifest)
    catalogs = () if ledger is None else ledger.state.catalogs.values()
    report = trial.of_epoch(opened, manifest.epoch, local, catalogs=catalogs, is_running=own is not None)
    running = [row.participant for row in manifest.members if not row.left]
    if own is not None or not running or (why_stale and _all_have_left(session, ledger, manifest)):
        return report, manifest.epoch, ""
    source = f"epoch {manifest.epoch}"
    if why_stale:
        report.add("untried", "", f"what was logged after {source}: {why_stale}; `latest` tries the epoch alone")
    started_at = format_time(manifest.started_at // 1_000_000)
    return report, manifest.epoch, f"what has happened since {started_at} is not in {source}"


def _take_epoch(session: Session, store: str | None) -> tuple[int | None, str]:
    """Have the running cluster take an epoch. Returns its number, or else why the newest epoch may lack work."""
    if store and not session.given.coordinators:
        return None, "a store cannot take a new epoch"
    try:
        if session.offline_logs is not None:
            return None, _why_logs_remain(session)
        request = {"reason": "check", "wait": True}
        taken = session.client.call("POST", "epochs", body=request, repeatable=False, timeout=_EPOCH_SECONDS)
    except (Failure, SnapshotError) as error:
        return None, f"no new epoch can be taken ({error})"
    if field(taken, "state") != "committed":
        return None, f"the new epoch {field(taken, 'epoch')} has not committed ({abort_line(taken) or 'it is open'})"
    return field(taken, "epoch"), ""


def _why_logs_remain(session: Session) -> str:
    """Explain why new code may have to replay the logs of a stopped cluster. "" if all have shut down gracefully."""
    if session.one_folder is not None:
        return "a part of the program's folder is stored elsewhere"
    # No coordinator was left to mark the last workers as lost.
    listed = items(session.client.read("participants"), "participants")
    return next((f"{field(row, 'id')} is lost" for row in listed if field(row, "state") != "left"), "")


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
