"""``cleancut simulate explain``: a run as a space-time diagram.

A run is determined by its seed, options and faults, so it is simply executed again with a recorder attached. These
inputs come from a replay file or a trace's first line. A trace's last line shows whether this build reproduces it.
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
@click.option(
    "--seed",
    type=click.IntRange(-(2**63), 2**63 - 1),
    help="The run of this seed, instead of a FILE or of a scenario's seed 0.",
)
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="Default: FILE.svg.")
@click.option(
    "--epoch",
    type=int,
    help="Default: the epoch of the violation, else the last committed one, preferring one with messages in flight.",
)
@click.option("--from", "begin", type=float, metavar="MS", help="Start of the window. Default: before the cut.")
@click.option("--to", "end", type=float, metavar="MS", help="End of the window. Default: after the cut.")
def explain_command(
    file: Path | None, seed: int | None, out: Path | None, epoch: int | None, begin: float | None, end: float | None
) -> None:
    """Draw a run as a space-time diagram in SVG: messages, markers, the cut, what was in flight, and faults.

    FILE is a replay file (from run --save or a failing test), a trace (from run --trace) or a scenario (.toml).
    Tooltips in the diagram show ids and sequence numbers.
    """
    from simulations.commands.pictures.diagram import draw
    from simulations.commands.pictures.recorder import Recorder
    from simulations.commands.pictures.scene import NothingToShow, scene_of
    from simulations.replay_files import compare, load
    from simulations.run import run
    from simulations.sweeps.seeds import generate_run

    window = _ns(begin), _ns(end)
    if file is not None and file.suffix == ".toml":
        _explain_scenario(file, seed or 0, out or file.with_name(file.name + ".svg"), (epoch, *window))
        return
    if (file is None) == (seed is None):
        raise click.UsageError("specify either a FILE or a --seed, and not both")
    if file is not None:
        spec = load(file)
        target = out or file.with_name(file.name + ".svg")
    else:
        assert seed is not None
        spec = generate_run(seed)
        target = out or Path(f"seed-{seed}.svg")
    if file is not None and spec.user is not None:
        _explain_test(file, spec, target, (epoch, *window))
        return
    recorder = Recorder()
    outcome = run(spec, recorder=recorder)
    if file is not None:
        compare(str(file), spec, outcome)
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


def _explain_scenario(file: Path, seed: int, target: Path, window: tuple[int | None, ...]) -> None:
    from simulations.commands.pictures.scene import NothingToShow
    from simulations.commands.scenario_file import ScenarioFile
    from simulations.user_agents.runs import picture

    scenario = ScenarioFile(file)
    epoch, begin, end = window
    try:
        svg, description = picture(scenario.plan, scenario.run_of(seed), epoch=epoch, begin=begin, end=end)
    except NothingToShow as error:
        raise click.UsageError(str(error)) from None
    target.write_text(svg, encoding="utf-8")
    click.echo("\n".join([*description, str(target)]))


def _explain_test(file: Path, spec: Run, target: Path, window: tuple[int | None, ...]) -> None:
    """Draw a run of users' agents by rerunning the test that defines them."""
    from simulations.replay_files import compare
    from simulations.user_agents.location import EXPLAIN, WINDOW
    from simulations.user_agents.rerun import run_test

    report = run_test(file, spec, {EXPLAIN: str(target.absolute()), WINDOW: json.dumps(window)})
    outcome = report.result()
    compare(str(file), spec, outcome)
    if not outcome.ok:
        click.echo(f"{outcome.kind}: {outcome.text}")
    for line in report.said:
        if line.startswith("not drawn: "):
            raise click.UsageError(line.removeprefix("not drawn: "))
        click.echo(line)


def _ns(ms: float | None) -> int | None:
    if ms is None:
        return None
    if not isfinite(ms):
        raise click.UsageError(f"{ms} is not a time")
    return int(ms * 1e6)
