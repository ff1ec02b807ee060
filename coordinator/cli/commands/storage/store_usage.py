"""``cleancut store usage``: stored bytes by category, epoch, participant and agent."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.epochs.epoch import offline_options
from coordinator.cli.display.output import listed, plural, print_json, print_table, say, size
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure

if TYPE_CHECKING:
    from protocol.offline.usage import Usage

_KINDS: Final = ("epoch", "participant", "agent")
_RETENTION: Final = {
    "epochs": "policy set --keep-last, --keep-daily, ...; savepoints",
    "keys and replies": "Participant(keep_tokens=)",
    "history": "policy set --keep-history",
    "audit log": "90 days",
    "orphans": "until the next store gc",
    "indexes, unused chunks": "until store gc --thorough",
    "input": "since the oldest kept epoch",
    "turns": "since the newest epoch: policy set --interval",
    "steps": "since the oldest kept epoch; Participant(expire_keys=)",
    "saved files": "since the oldest kept epoch",
    "log overhead": "until the log is compacted",
}
"""What governs the size of each category."""


@click.command(short_help="What fills the store, by category, epoch, participant and agent.")
@click.option("--by", type=click.Choice(_KINDS), help="Only this table.")
@click.option(
    "--epoch", "number", type=EPOCH, metavar="EPOCH", help="Count participants and agents in this epoch alone."
)
@click.option(
    "--limit",
    type=click.IntRange(0),
    default=10,
    show_default=True,
    help="Maximum rows per table; 0: all. Ignored with --json.",
)
@click.option(
    "--local",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Also count the logs in this local= folder. Those of folder= and database= are always counted.",
)
@offline_options
@pass_session
def usage(
    session: Session,
    *,
    by: str | None,
    number: int | str | None,
    limit: int,
    local: Path | None,
    store: str | None,
    cluster: str | None,
    offline: bool,
) -> None:
    """Stored bytes by category, by epoch (newest first), by participant and by agent (largest first).

    Each category is shown with the retention setting that governs it.

    OWN bytes are referenced only by this row: removing an epoch frees them. SHARED bytes have other references.
    """
    import msgspec

    from coordinator.cli.arguments.parameter_types import is_savepoint_name
    from coordinator.cli.commands.epochs.savepoints import number_of
    from coordinator.cli.sources.offline import note_old_listings, present
    from protocol.offline.usage import measure_usage
    from protocol.storage.listing import list_sizes

    opened = session.open_store(store, cluster)
    only = None
    if number is None:
        note_old_listings(opened)
    else:
        only = present(
            opened,
            number_of(session, number, only_reads=True)
            if is_savepoint_name(number) and not (store or offline)
            else number,
        )
    with epoch_progress("counting") as progress:
        report = measure_usage(opened, dict(list_sizes(opened, "")), only=only, progress=progress)
    if only is not None:
        report.epochs = [share for share in report.epochs if share.name == only]
    logs = local
    if logs is None and not store and session.home is not None:
        logs = session.home.logs
    categories = _categories(report, logs)
    if session.as_json:
        print_json({"store": opened.url, **msgspec.to_builtins(report), "categories": categories})
    else:
        say(f"{opened.url}: {plural(report.objects, 'object')}, {size(report.bytes)}")
        cells = [(row["name"], row["location"], size(row["bytes"]), row["retention"]) for row in categories]
        print_table(("CATEGORY", "IN", "SIZE", "RETENTION"), cells, numbers=("SIZE",))
        if logs is None:
            say("input, turns and steps are in the participants' logs; --local counts them")
        for kind in (by,) if by else _KINDS:
            shares = getattr(report, f"{kind}s")
            rows = [
                (share.name, size(share.bytes), size(share.own_bytes), size(share.shared_bytes))
                for share in shares[: limit or None]
            ]
            say()
            print_table((kind.upper(), "SIZE", "OWN", "SHARED"), rows, numbers=("SIZE", "OWN", "SHARED"))
            if len(rows) < len(shares):
                say(f"and {len(shares) - len(rows)} more; --limit 0 shows all")
            if kind == "agent" and report.key_bytes:
                say("keys and replies are counted by participant, and not by agent")
    if report.damaged:
        problem = f"damaged epochs are counted as orphans: {listed([*report.damaged])}"
        raise Failure(Exit.INCONSISTENT, problem, "`cleancut store check` says what is wrong", shown=True)


def _categories(report: Usage, logs: object) -> list[dict[str, Any]]:
    from coordinator.cli.sources.local import reader

    in_store = {
        "epochs": report.named_bytes - report.key_bytes,
        "keys and replies": report.key_bytes,
        "history": report.history_bytes,
        "audit log": report.audit_bytes,
        "orphans": report.orphan_bytes,
        "indexes, unused chunks": report.other_bytes - report.audit_bytes,
    }
    in_logs = {} if logs is None else reader("log_usage").measure_logs(logs)
    return [
        {"name": name, "location": location, "bytes": count, "retention": _RETENTION[name]}
        for location, sizes in (("store", in_store), ("logs", in_logs))
        for name, count in sizes.items()
    ]


by_time(usage)
