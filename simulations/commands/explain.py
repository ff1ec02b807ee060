"""``cleancut simulate explain``: a run as a space-time diagram.

Seed, options and faults determine a run, so it is carried out again with a recorder. They come from a replay file, or from the first line
of a trace. A trace's last line tells whether this build still has the same run.
"""

from __future__ import annotations

import json
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING

import click

from simulations.commands.exits import EPILOG_WORK
from simulations.commands.pictures.diagram import sentences

if TYPE_CHECKING:
    from simulations.options import Run


@click.command("explain", epilog=EPILOG_WORK)
@click.argument("file", required=False, type=click.Path(path_type=Path))
@click.option("--seed", type=click.IntRange(-(2**63), 2**63 - 1), help="The run of this seed, instead of a FILE.")
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="Default: FILE.svg.")
@click.option(
    "--epoch",
    type=int,
    help="Default: the violation's, else the last committed one (of those with messages in flight, if any).",
)
@click.option("--from", "begin", type=float, metavar="MS", help="Begin of the window. Default: before the cut.")
@click.option("--to", "end", type=float, metavar="MS", help="End of the window. Default: after the cut.")
def explain_command(
    file: Path | None, seed: int | None, out: Path | None, epoch: int | None, begin: float | None, end: float | None
) -> None:
    """Draw a run as a space-time diagram in SVG: messages, markers, the cut, what was in flight, and faults.

    FILE is a replay file (run --save, or of your own agents) or a trace (run --trace). The picture has tooltips with ids and numbers.
    """
    from simulations.commands.pictures.diagram import draw
    from simulations.commands.pictures.recorder import Recorder
    from simulations.commands.pictures.scene import NothingToShow, scene_of
    from simulations.replay_files import compare, load
    from simulations.run import run
    from simulations.sweeps.seeds import drawn

    if (file is None) == (seed is None):
        raise click.UsageError("name a FILE or a --seed, and not both")
    window = _ns(begin), _ns(end)
    if file is not None:
        what = load(file)
        target = out or file.with_name(file.name + ".svg")
    else:
        assert seed is not None
        what = drawn(seed)
        target = out or Path(f"seed-{seed}.svg")
    if file is not None and what.user is not None:
        _explain_test(file, what, target, (epoch, *window))
        return
    recorder = Recorder()
    outcome = run(what, recorder=recorder)
    if file is not None:
        compare(str(file), what, outcome)
    if not outcome.ok:
        click.echo(f"{outcome.kind}: {outcome.text}")
    try:
        scene = scene_of(recorder, outcome, epoch=epoch, begin=window[0], end=window[1])
    except NothingToShow as error:
        raise click.UsageError(str(error)) from None
    target.write_text(draw(scene), encoding="utf-8")
    for line in sentences(scene):
        click.echo(line)
    click.echo(f"{target}")


def _explain_test(file: Path, what: Run, target: Path, window: tuple[int | None, ...]) -> None:
    """Have the users' test draw the run of their agents."""
    from simulations.replay_files import compare
    from simulations.user_agents.location import EXPLAIN, WINDOW
    from simulations.user_agents.rerun import run_test

    told = run_test(file, what, {EXPLAIN: str(target.absolute()), WINDOW: json.dumps(window)})
    outcome = told.result()
    compare(str(file), what, outcome)
    if not outcome.ok:
        click.echo(f"{outcome.kind}: {outcome.text}")
    for line in told.said:
        if line.startswith("not drawn: "):
            raise click.UsageError(line.removeprefix("not drawn: "))
        click.echo(line)


def _ns(ms: float | None) -> int | None:
    if ms is None:
        return None
    if not isfinite(ms):
        raise click.UsageError(f"{ms} is not a time")
    return int(ms * 1e6)
