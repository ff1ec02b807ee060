"""``cleancut store gc``: runs one garbage collection pass."""

from __future__ import annotations

from itertools import groupby
from typing import Any, Final

import click

from coordinator.cli.arguments.retention import given_rules, keep_options
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import listed, plural, print_json, say, size
from coordinator.cli.display.store_versions import note_earlier_versions

_WAIT_SECONDS: Final = 3_610.0


@click.command()
@click.option("--dry-run", is_flag=True, help="List what would be removed, and change nothing.")
@click.option(
    "--give-up", type=click.IntRange(min=1), multiple=True, metavar="EPOCH", help="Also remove this epoch; repeatable."
)
@click.option(
    "--thorough", is_flag=True, help="Remove all unreferenced data from packs. This may rewrite most of the store."
)
@keep_options
@pass_session
def gc(session: Session, *, dry_run: bool, thorough: bool, give_up: tuple[int, ...], **keep: int | None) -> None:
    """Remove what no kept epoch needs. The leader also does this by itself.

    The --keep options go with --dry-run: they show what `policy set` with them would remove.
    """
    rules = given_rules(keep)
    if rules and not dry_run:
        raise click.UsageError("the --keep options are for --dry-run here; set the rules with `cleancut policy set`")
    if session.home is not None:
        session.home.lead()
    body = {"dry_run": dry_run, "thorough": thorough, "give_up": list(give_up), **rules}
    timeout = session.given.timeout or _WAIT_SECONDS
    report = session.client.call("POST", "store", "gc", body=body, repeatable=not give_up, timeout=timeout)
    if session.as_json:
        print_json(report)
    else:
        _print(report)
    if thorough and not dry_run:
        note_earlier_versions(session.description.get("store"), "what was removed")


def _print(report: dict[str, Any]) -> None:
    epochs = report["epochs"]
    objects = report["objects"]
    repacked = report["repacked"]
    if report["dry_run"]:
        for key, count in objects.items():
            say(f"delete {key}  {size(count)}")
        for key, count in repacked.items():
            say(f"repack {key}  {size(count)} less")
    if epochs or objects or repacked:
        parts = [f"{plural(len(epochs), 'epoch')} ({_runs(epochs)})"] if epochs else []
        parts.append(plural(len(objects), "object"))
        if repacked:
            parts.append(f"dead chunks of {plural(len(repacked), 'pack')}")
        say(f"{'would remove' if report['dry_run'] else 'removed'} {', '.join(parts)}: {size(report['freed_bytes'])}")
    else:
        say("nothing to remove")
    say(f"kept: {plural(report['kept'], 'epoch')}")
    for why, held in groupby(sorted(report["held"], key=int), report["held"].get):
        say(f"epoch {_runs([int(epoch) for epoch in held])} stays: {why}")


def _runs(numbers: list[int]) -> str:
    """Format sorted numbers as ranges, such as ``1-4, 7``."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])]
    return listed([f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs], most=12)
