"""Retention test commands: ``sweep``, ``month``, ``steps`` and ``soak``. Exit code 1 means that a check failed.

Example: ``python -m simulations.retention sweep --seeds 0..49999 --jobs 2``.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import click

from simulations.components.retention import runs
from simulations.components.retention.bugs import BUGS


@click.group()
def main() -> None:
    """Test retention and garbage collection under faults and over long periods."""


@main.command()
@click.option("--seeds", default="0..999", show_default=True, help="FIRST..LAST, or a single seed.")
@click.option("--jobs", type=click.IntRange(min=1), default=1, help="Number of processes.")
@click.option("--bug", type=click.Choice(list(BUGS)), help="Inject this known bug.")
def sweep(seeds: str, jobs: int, bug: str | None) -> None:
    """Run a short simulation for each seed."""
    first, _, last = seeds.partition("..")
    if not (first.isdecimal() and (last or first).isdecimal()):
        raise click.BadParameter("expected FIRST..LAST, or one number", param_hint="--seeds")
    numbers = range(int(first), int(last or first) + 1)
    counts = Counter[str]()
    failed = 0
    with ProcessPoolExecutor(jobs) as pool:
        for outcome in pool.map(partial(runs.run_seed, bug=bug or ""), numbers, chunksize=50):
            counts += outcome.counts
            failed += bool(outcome.violation)
            if outcome.violation and failed <= 10:
                click.echo(f"seed {outcome.seed}: {outcome.violation[:300]}")
    click.echo(", ".join(f"{name} {count:,}" for name, count in sorted(counts.items())))
    click.echo(f"{failed} of {len(numbers)} seeds failed")
    raise SystemExit(bool(failed))


@main.command()
@click.option("--epochs-a-day", type=click.IntRange(min=1), default=1_440, show_default=True)
def month(epochs_a_day: int) -> None:
    """Simulate a month, and print storage usage after each day."""
    for number, day in enumerate(runs.month(epochs_a_day), 1):
        click.echo(f"day {number}: " + ", ".join(f"{name} {count:,}" for name, count in day._asdict().items()))


@main.command()
@click.option("--seconds", type=click.IntRange(min=1), default=600, show_default=True)
def soak(seconds: int) -> None:
    """Check real processes for leaks at ten epochs a second. Much shorter runs end before usage levels off."""
    from simulations.components.retention import soak as real

    folder = Path(tempfile.mkdtemp(prefix="cleancut-soak-"))
    click.echo(f"running in {folder}, which is kept if a check fails")
    if problems := asyncio.run(real.soak(folder, seconds, click.echo)):
        raise click.ClickException("; ".join(problems))
    shutil.rmtree(folder)
    click.echo("all figures are flat, and all kept epochs verify")


@main.command()
@click.option("--count", type=click.IntRange(min=1), default=1_200_000, show_default=True)
def steps(count: int) -> None:
    """Fill a local effect ledger, restart it, and restore its first epoch."""
    from simulations.components.retention.steps import run

    with tempfile.TemporaryDirectory(prefix="cleancut-steps-") as folder:
        asyncio.run(run(Path(folder), count, click.echo))


if __name__ == "__main__":
    main()
