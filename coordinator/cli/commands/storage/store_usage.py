"""``cleancut store usage``: stored bytes by epoch, participant and agent."""

from __future__ import annotations

from typing import Final

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.epochs.epoch import offline_options
from coordinator.cli.display.output import listed, plural, print_json, print_pairs, print_table, say, size
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure

_KINDS: Final = ("epoch", "participant", "agent")


@click.command(short_help="What fills the store, by epoch, participant and agent.")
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
@offline_options
@pass_session
def usage(
    session: Session,
    *,
    by: str | None,
    number: int | str | None,
    limit: int,
    store: str | None,
    cluster: str | None,
    offline: bool,
) -> None:
    """Stored bytes by epoch (newest first), by participant and by agent (largest first).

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
            opened, number_of(session, number) if is_savepoint_name(number) and not (store or offline) else number
        )
    with epoch_progress("counting") as progress:
        report = measure_usage(opened, dict(list_sizes(opened, "")), only=only, progress=progress)
    if only is not None:
        report.epochs = [share for share in report.epochs if share.name == only]
    if session.as_json:
        print_json({"store": opened.url, **msgspec.to_builtins(report)})
    else:
        say(f"{opened.url}: {plural(report.objects, 'object')}, {size(report.bytes)}")
        parts = {
            "in epochs": report.named_bytes,
            "orphans": report.orphan_bytes,
            "history": report.history_bytes,
            "indexes, unused chunks": report.other_bytes,
        }
        print_pairs((name, size(count)) for name, count in parts.items())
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
    if report.damaged:
        problem = f"damaged epochs are counted as orphans: {listed([*report.damaged])}"
        raise Failure(Exit.INCONSISTENT, problem, "`cleancut store check` says what is wrong", shown=True)


by_time(usage)
