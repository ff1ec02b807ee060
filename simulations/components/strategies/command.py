"""``cleancut simulate strategies`` and ``cleancut simulate literature``."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import DURATION, EPOCH, SIZE, is_savepoint_name
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import note, print_json, print_table, say
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.sources.stored_epoch import reads_a_store
from simulations.commands.exits import EXITS
from simulations.commands.sweep import INTERRUPTED, SeedRange
from simulations.components.strategies.traffic import PARTICIPANTS_MAX, WORKLOADS, Traffic, workload

if TYPE_CHECKING:
    from simulations.components.strategies.from_store import Observed
    from simulations.components.strategies.runs import Comparison

_EPILOG: Final = (
    "Exit codes: 0 done, 4 invariant violation or damaged epoch, 70 exception in the simulator; 2 invalid usage, "
    "3 no such epoch, 5 no Dask scheduler, 6 refused, 130 interrupted."
)
_FILE: Final = click.Path(dir_okay=False, writable=True, path_type=Path)
_INTERVAL_MS_MIN: Final = 100
_DAY_MS: Final = 86_400_000


def _within(
    low: int, high: int, description: str
) -> Callable[[click.Context, click.Parameter, int | None], int | None]:
    def check(_context: click.Context, _parameter: click.Parameter, value: int | None) -> int | None:
        if value is not None and not low <= value <= high:
            raise click.BadParameter(f"must be {description}")
        return value

    return check


def _runs_seeds(function: Callable[..., None]) -> Callable[..., None]:
    for option in (
        click.option("--dask", metavar="URL", help="Run on this Dask cluster instead, such as tcp://host:8786."),
        click.option("--jobs", type=click.IntRange(1, 256), help="Processes on this machine.  [default: 1]"),
        click.option(
            "--seeds",
            type=SeedRange(),
            default="0..9",
            show_default=True,
            help="First and last seed. Each run has four failures.",
        ),
    ):
        function = option(function)
    return function


@click.command("strategies", epilog=_EPILOG)
@click.option("--workload", "pattern", type=click.Choice(WORKLOADS), help="Traffic pattern.  [default: bank]")
@click.option("--participants", type=click.IntRange(2, PARTICIPANTS_MAX), help="Number of participants.  [default: 4]")
@click.option(
    "--mtbf",
    type=DURATION,
    default="10m",
    show_default=True,
    callback=_within(1000, 3650 * _DAY_MS, "from 1s to ten years"),
    help="Mean time between failures in the whole cluster.",
)
@click.option(
    "--interval",
    type=DURATION,
    callback=_within(_INTERVAL_MS_MIN, _DAY_MS, "from 100ms to 24h"),
    help="Time between checkpoints.  [default: 10s]",
)
@click.option(
    "--state",
    type=SIZE,
    callback=_within(1, 10**12, "from 1B to 1TB"),
    help="State of each participant.  [default: 500kB]",
)
@click.option("--change", type=SIZE, help="How much of the state a turn changes.  [default: a hundredth]")
@click.option(
    "--turn",
    type=DURATION,
    callback=_within(1, _DAY_MS, "from 1ms to 24h"),
    help="How long a turn takes.  [default: the workload's]",
)
@click.option("--from", "last", type=EPOCH, help="Take traffic, sizes and interval from the 20 epochs up to this one.")
@reads_a_store
@_runs_seeds
@click.option("--svg", type=_FILE, help="Write the plot to this file.")
@click.option("--html", type=_FILE, help="Write a report with advice, plot and tables to this file.")
@click.option("--mutant", default="", help="Inject this known bug into its strategy, such as orphan-taken.")
@pass_session
def strategies_command(
    session: Session,
    *,
    pattern: str | None,
    participants: int | None,
    mtbf: int,
    interval: int | None,
    state: int | None,
    change: int | None,
    turn: int | None,
    last: int | str | None,
    store: str | None,
    cluster: str | None,
    seeds: range,
    jobs: int | None,
    dask: str | None,
    svg: Path | None,
    html: Path | None,
    mutant: str,
) -> None:
    """Compare checkpointing strategies on the same traffic and failures.

    The strategies are Chandy-Lamport, aligned, uncoordinated, communication-induced (bcs, hmnr) and log-based. With
    --from, --store or --dir, the traffic is taken from a real cluster. Ctrl-C reports the seeds completed so far.
    """
    from simulations.components.strategies.bugs import BUGS
    from simulations.components.strategies.runs import Comparison
    from simulations.components.strategies.script import Setup

    if mutant and mutant not in BUGS:
        raise click.BadParameter(f"unknown mutant; choose from {', '.join(BUGS)}", param_hint="--mutant")
    for option, file in (("--svg", svg), ("--html", html)):
        if file is not None and not file.parent.is_dir():
            raise click.BadParameter(f"there is no folder {str(file.parent)!r}", param_hint=option)
    if any(
        source is not None
        for source in (last, store, cluster, session.given.folder, session.given.database, session.given.coordinators)
    ):
        if pattern or participants:
            raise click.UsageError(
                "--workload and --participants cannot be used with a real cluster: its epochs determine both"
            )
        traffic, seconds, notes = _observe(session, store, cluster, last or "latest")
        if turn is None:
            notes.append("Epochs do not record how long a turn takes, so a default is assumed. --turn sets it.")
        if change is None:
            notes.append("Epochs show only a value's last change, so a real log may be larger. --change sets the size.")
    else:
        traffic = workload(pattern or "bank", participants or 4)
        seconds = 10
        notes = []
    traffic = traffic.changed(state=state, change=change, turn=turn / 1000 if turn else None)
    _check_load(traffic)
    comparison = Comparison(Setup(traffic, max(_INTERVAL_MS_MIN, interval or seconds * 1000) / 1000, mtbf / 1000))
    try:
        _run(comparison, seeds, jobs, dask, mutant, as_json=session.as_json)
    except KeyboardInterrupt:
        if not comparison.seeds:
            raise
        notes.append(f"Interrupted after {comparison.seeds} of {len(seeds)} seeds.")
    _report(comparison, notes, svg, html, as_json=session.as_json)
    if comparison.seeds < len(seeds):
        sys.exit(INTERRUPTED)


def _observe(session: Session, store: str | None, cluster: str | None, last: int | str) -> Observed:
    from coordinator.cli.commands.epochs.savepoints import number_of
    from coordinator.cli.sources.offline import present
    from simulations.components.strategies.from_store import observe

    opened = session.open_store(store, cluster)
    return observe(opened, present(opened, number_of(session, last) if is_savepoint_name(last) and not store else last))


def _check_load(traffic: Traffic) -> None:
    busiest = max(traffic.members, key=lambda member: member.rate * member.turn_seconds)
    if busiest.rate * busiest.turn_seconds >= 1:
        raise click.BadParameter(
            f"a simulated participant does one turn at a time, so {busiest.name} keeps up only with turns of "
            f"less than {1000 / busiest.rate:.4g}ms",
            param_hint="--turn",
        )


def _run(
    comparison: Comparison, seeds: range, jobs: int | None, dask: str | None, mutant: str, *, as_json: bool
) -> None:
    """Run the seeds, and exit at the first violation or crash."""
    if dask is not None and jobs is not None:
        raise click.UsageError("--jobs cannot be combined with --dask; the cluster's workers decide the parallelism")
    with epoch_progress(comparison.setup.traffic.name, unit="seeds") as show:
        comparison.run(seeds, jobs=jobs or 1, dask=dask, mutant=mutant, progress=(lambda *_: None) if as_json else show)
    if (finding := comparison.finding) is not None:
        if as_json:
            print_json({"finding": finding._asdict()})
        else:
            say(f"seed {finding.seed}: {finding.text}")
            say(f"the same command with --seeds {finding.seed}..{finding.seed} runs it again")
        sys.exit(EXITS[finding.kind])


def _report(comparison: Comparison, notes: list[str], svg: Path | None, html: Path | None, *, as_json: bool) -> None:
    from simulations.components.strategies.report import figures, page, plot, summary

    notes = [*notes, *summary.caveats(comparison)]
    if not as_json:
        for line in summary.heading(comparison):
            say(line)
        for head, *rows in summary.tables(comparison):
            say()
            columns = [title.upper() for title in head]
            print_table(columns, rows, numbers=columns[1:])
        for line in ("", figures.LEGEND, *notes, "", *summary.advice(comparison)):
            say(line)
    if svg is not None:
        svg.write_text(plot.plot(comparison), encoding="utf-8")
    if html is not None:
        html.write_text(page.page(comparison, notes), encoding="utf-8")
    if as_json:
        print_json({**summary.document(comparison), "notes": notes, "advice": summary.advice(comparison)})
    else:
        written = " and ".join(str(path) for path in (svg, html) if path is not None)
        note(f"wrote {written}" if written else "--svg FILE writes a plot, --html FILE a report")


@click.command("literature", epilog=_EPILOG)
@_runs_seeds
@click.option("--json", "as_json", is_flag=True, help="Print only a JSON document.")
def literature_command(*, seeds: range, jobs: int | None, dask: str | None, as_json: bool) -> None:
    """Compare the simulated strategies with published results.

    These are the ranking that CheckMate (ICDE 2024) reports under uniform and skewed load, and the optimal intervals
    of Young and Daly. A differing result is reported, but is not an error.
    """
    from simulations.components.strategies import literature
    from simulations.components.strategies.report.figures import FIGURES, duration
    from simulations.components.strategies.runs import Comparison

    comparisons = {load: Comparison(literature.dataflow(load), literature.CHECKMATE) for load in literature.HOT_SHARES}
    for comparison in comparisons.values():
        _run(comparison, seeds, jobs, dask, "", as_json=as_json)
    verdicts = list(literature.verdicts(comparisons))
    intervals = list(literature.intervals())
    if as_json:
        print_json(
            {"checkmate": [row._asdict() for row in verdicts], "intervals": [row._asdict() for row in intervals]}
        )
        return
    say("CheckMate reports that A outperforms B. Within 5 % it is a tie here.")
    print_table(
        ("LOAD", "A", "B", "TIME OF", "WITH A", "WITH B", "HERE"),
        [
            (row.load, row.better, row.worse, FIGURES[row.figure].label, *map(duration, row.values), row.verdict)
            for row in verdicts
        ],
        numbers=("WITH A", "WITH B"),
    )
    say()
    say("The best interval in seconds, and how much longer a run takes with each formula.")
    columns = ("COST", "MTBF", "EXACT", "YOUNG", "DALY", "DALY'S PAPER")
    rows = [
        (
            row.cost,
            row.mtbf,
            f"{row.exact:.1f}",
            f"{row.young:.1f} (+{row.young_excess:.2%})",
            f"{row.daly:.1f} (+{row.daly_excess:.2%})",
            row.published,
        )
        for row in intervals
    ]
    print_table(columns, rows, numbers=columns)


by_time(strategies_command)
