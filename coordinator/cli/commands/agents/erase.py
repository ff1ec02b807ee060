"""``cleancut agent erase``: permanently removes the stored data of a forgotten agent."""

from __future__ import annotations

import secrets
import time
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.matching import confirm, match_option, require_one_selection, yes_option
from coordinator.cli.display.output import format_time, listed, note, plural, print_json, print_table, say
from coordinator.cli.display.store_versions import note_earlier_versions
from coordinator.cli.exits import Exit, Failure

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.ids import AgentId

_WAIT_SECONDS: Final = 3_610.0
_ELECTION_SECONDS: Final = 60.0


@click.command()
@click.argument("name", type=AGENT, metavar="[AGENT]", required=False)
@match_option
@yes_option
@click.option("--dry-run", is_flag=True, help="Show what would be erased, and change nothing.")
@click.option(
    "--delete-folders",
    is_flag=True,
    help="Also delete its workspace folders, with any files that others have added. Shared and adopted folders stay.",
)
@pass_session
def erase(
    session: Session, *, name: AgentId | None, pattern: str | None, yes: bool, dry_run: bool, delete_folders: bool
) -> None:
    """Permanently erase the data of a forgotten agent.

    Removes its messages, step results, replies, history and saved files, and lists the epochs and workspace folders
    that still hold its data. The cluster must be running. If the command is interrupted, run it again.
    """
    require_one_selection(name, pattern)
    if name is not None:
        report = _request(session, *name.split("/", 1), dry_run=dry_run, delete_folders=delete_folders)
        if "*" in name:
            note(f"{name} was taken as one agent's name; a pattern needs --match")
    else:
        if not dry_run and not yes:
            confirm(session, "erase", _request(session, pattern=pattern, dry_run=True)["agents"])
        report = _request(session, pattern=pattern, dry_run=dry_run, delete_folders=delete_folders)
        if not session.as_json:
            say(f"{plural(len(report['agents']), 'forgotten agent')}: {listed(report['agents'])}")
        if report["skipped"]:
            note(f"skipped, because they are not forgotten: {listed(report['skipped'])}")
    if session.as_json:
        print_json(report)
    else:
        _print(report)
        for folder in report["folders"]:
            outcome = _folder_outcome(folder, dry_run=dry_run, delete_folders=delete_folders)
            say(f"folder {folder['path']} of {folder['participant']}: {outcome}")
    if report["file_saves"] and not report["folders"]:
        note("no running participant has found its workspace folder: if that still exists, delete it yourself")
    if report["absent"]:
        note(f"not running, so logs and workspace folders on their disks may remain: {listed(report['absent'])}")
    if not dry_run:
        note_earlier_versions(session.description.get("store"), "what was erased")
    if report["problems"]:
        problem = f"the {'preview' if dry_run else 'erasure'} is incomplete: {'; '.join(report['problems'])}"
        raise Failure(Exit.FAILED, problem, "run the command again when that is resolved", shown=True)


def _request(session: Session, *agent: str, **body: object) -> dict[str, Any]:
    """Request an erasure. If the leader changes, have the next one continue it."""
    client = session.client
    client.get("policy")  # a cluster that is down from the start is an error at once
    body["token"] = secrets.token_hex(16)
    timeout = session.given.timeout or _WAIT_SECONDS
    deadline = time.monotonic() + timeout
    is_interrupted = False
    while True:
        try:
            return dict(client.call("POST", "agents", *agent, "erase", body=body, timeout=timeout))
        except Failure as failure:
            if session.one_folder is not None:
                raise  # nobody can take over
            if failure.exit == Exit.UNREACHABLE and failure.code != "not-erased":
                if not is_interrupted:
                    note("the leader does not answer; waiting up to a minute for the next one to continue")
                is_interrupted = True
            elif not (is_interrupted and failure.code in {"not-ready", "not-erased"}):
                raise
            deadline = min(deadline, time.monotonic() + _ELECTION_SECONDS)
            if time.monotonic() >= deadline:
                raise
        time.sleep(1)


def _print(report: dict[str, Any]) -> None:
    verb = "would erase" if report["dry_run"] else "erased"
    if report["problems"]:
        verb = "found"
    counts = {"message": report["messages"], "step result": report["steps"], "workspace save": report["file_saves"]}
    found = ", ".join(plural(count, noun) for noun, count in counts.items())
    say(f"{report['agent']}: {verb} {found}, and any replies and history")
    if not any(counts.values()) and not report["problems"]:
        # An erasure continues when its command is killed, and a wrong name must not look like a success.
        doubt = "" if report["epochs"] else ", or the name is misspelled"
        say(f"the logs have nothing of it: its data has expired or was already erased{doubt}")
    if not report["epochs"]:
        say("no epoch holds its data")
        return
    if report["dry_run"]:
        say("these epochs would still hold its data:")
    else:
        say("these epochs still hold its data, which is removed when they have all expired:")
    print_table(("EPOCHS", "EXPIRE"), _epoch_ranges(report["epochs"]))


def _folder_outcome(folder: dict[str, Any], *, dry_run: bool, delete_folders: bool) -> str:
    if folder["deleted"]:
        return "deleted"
    if folder["protected"]:
        return f"stays, because {folder['protected']}; remove the agent's files from it yourself"
    if not delete_folders:
        return "stays; --delete-folders deletes it with everything in it"
    return "would be deleted with everything in it" if dry_run else "stays, because the erasure is incomplete"


def _epoch_ranges(rows: list[dict[str, Any]]) -> Iterator[tuple[str, str]]:
    """Merge consecutive epochs that are kept for the same reason. A range expires with its newest epoch."""

    def range_of(item: tuple[int, dict[str, Any]]) -> tuple[int, str, int]:
        index, row = item
        return row["epoch"] - index, row["held"], row["not_before_ms"]

    for _, items in groupby(enumerate(rows), range_of):
        group = [row for _, row in items]
        numbers = str(group[0]["epoch"])
        if len(group) > 1:
            numbers += f"-{group[-1]['epoch']}"
        yield numbers, _expiry(group[-1])


def _expiry(row: dict[str, Any]) -> str:
    conditions = []
    if row["held"]:
        conditions.append(f"held: {row['held']}")
    if row["after_epochs"]:
        conditions.append(f"after {plural(row['after_epochs'], 'more epoch')}")
    if row["not_before_ms"]:
        conditions.append(f"not before {format_time(row['not_before_ms'])}")
    return "; ".join(conditions) or "as soon as recovery no longer needs it"
