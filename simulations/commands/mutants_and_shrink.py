"""``cleancut simulate mutants`` checks that the oracles catch deliberate bugs; ``shrink`` minimizes a failing run."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coordinator.cli.exits import Exit, Failure
from simulations.commands.exits import EPILOG_MUTANTS, EPILOG_WORK

if TYPE_CHECKING:
    from simulations.mutants.search import Caught
    from simulations.options import Run


@click.command("mutants", epilog=EPILOG_MUTANTS)
@click.option("--seeds", type=click.IntRange(1), default=2000, show_default=True, help="Maximum seeds per mutant.")
@click.option("--only", multiple=True, help="Test only this mutant; may be repeated.")
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True, help="Number of processes.")
@click.option(
    "--write",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Update the table in this file. Each search starts at the seed listed there.",
)
def mutants_command(seeds: int, only: tuple[str, ...], jobs: int, write: Path | None) -> None:
    """Inject known bugs (mutants) one at a time, and report which seed and oracle catch each."""
    from multiprocessing import get_context

    from simulations.mutants.catalog import MUTANTS, unknown_mutant_message
    from simulations.mutants.search import TABLE, read_table, row, with_table

    names = only or tuple(MUTANTS)
    for name in names:
        if name not in MUTANTS:
            raise click.BadParameter(unknown_mutant_message(name), param_hint="--only")
    page = "" if write is None else write.read_text(encoding="utf-8")
    if write is not None and not TABLE.search(page):
        marks = "the lines <!-- mutants: begin --> and <!-- mutants: end -->"
        raise click.BadParameter(f"{write} has no place for the table; add {marks}", param_hint="--write")
    known = read_table(page)
    searches = [(name, known[name].seed if name in known else 0, seeds) for name in names]
    missed = []
    with get_context("spawn").Pool(jobs) as pool:
        for name, caught in zip(names, pool.imap(_search, searches), strict=True):
            if caught is None:
                missed.append(name)
            click.echo(row(name, caught))
            if write is not None:  # at once, so that Ctrl-C keeps what was found
                write.write_text(with_table(write.read_text(encoding="utf-8"), {name: caught}), encoding="utf-8")
    if missed:
        raise click.ClickException(f"never caught: {', '.join(missed)}")


def _search(arguments: tuple[str, int, int]) -> Caught | None:
    from simulations.mutants.search import search

    return search(*arguments)


@click.command("shrink", epilog=EPILOG_WORK)
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--output", type=click.Path(dir_okay=False, path_type=Path), help="Default: FILE with the suffix .small.json."
)
@click.option("--trials", type=click.IntRange(2, 1_000_000), default=400, show_default=True, help="Maximum runs.")
def shrink_command(file: Path, output: Path | None, trials: int) -> None:
    """Minimize the failing run in FILE, keeping only reductions that violate the same invariant.

    Removes fault kinds, then individual faults, then reduces participants, duration and limits. For your own agents it
    also removes start messages. The output file always holds the smallest run so far, so Ctrl-C is safe.
    """
    from simulations.options import describe_fault, encode_run
    from simulations.replay_files import load
    from simulations.run import run
    from simulations.sweeps.shrink import Shrinker
    from simulations.user_agents.location import write

    spec = load(file)
    target = output or file.with_suffix(".small.json")
    if spec.user is not None:
        _shrink_test(file, spec, target, trials)
        return
    outcome = run(spec)
    if outcome.ok:
        raise _nothing_to_shrink(file)
    click.echo(f"{outcome.kind}: {outcome.text}")
    small = Shrinker(
        spec,
        outcome,
        tell=click.echo,
        trials_max=trials,
        smaller=lambda reduced: write(target, reduced),
    ).shrink()
    target.write_bytes(encode_run(small))
    click.echo(
        f"{len(spec.faults)} faults became {len(small.faults)}, "
        f"{spec.options.nodes} participants {small.options.nodes}, "
        f"{spec.options.faults_ns / 1e9:.1f} s {small.options.faults_ns / 1e9:.1f} s"
    )
    for fault in small.faults:
        click.echo(f"  {describe_fault(fault)}")
    click.echo(f"cleancut simulate replay {shlex.quote(str(target))}")


def _shrink_test(file: Path, spec: Run, target: Path, trials: int) -> None:
    """Shrink a run of users' agents by rerunning the test that defines them."""
    from simulations.user_agents.location import OUTPUT, SHRINK
    from simulations.user_agents.rerun import run_test

    report = run_test(file, spec, {SHRINK: str(trials), OUTPUT: str(target.absolute())})
    outcome = report.result()
    if outcome.ok:
        raise _nothing_to_shrink(file)
    click.echo(f"{outcome.kind}: {outcome.text}")
    for line in report.said:
        click.echo(line)
    if report.smaller is None:
        raise Failure(Exit.REFUSED, f"{file}: the run is not reproducible", "see the test's failure message")
    click.echo(f"cleancut simulate replay {shlex.quote(str(target))}")


def _nothing_to_shrink(file: Path) -> Failure:
    return Failure(Exit.REFUSED, f"{file} does not fail: there is nothing to shrink")
