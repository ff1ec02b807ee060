"""``cleancut bench``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

if TYPE_CHECKING:
    from simulations.real.bench.measure import Row

DOCUMENT_FORMAT: Final = 1


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--full", is_flag=True, help="Full sizes and more cycles: half an hour instead of five minutes.")
@click.option("--tiny", is_flag=True, hidden=True, help="Only prove that everything works; the numbers mean nothing.")
@click.option(
    "--json",
    "file",
    type=click.Path(dir_okay=False, path_type=Path),
    default=None,
    help="Where the document with every sample goes. Default: bench-results/<time>.json.",
)
@click.option("--list", "only_list", is_flag=True, help="Name the benchmarks, measure nothing.")
@click.option(
    "--peers-python",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="For `peers`: the Python of the environment that has them. Default: this one.",
)
@click.option("--write", is_flag=True, help="For `peers`: put the table into docs/performance.md and README.md.")
def bench(
    *,
    names: tuple[str, ...],
    full: bool,
    tiny: bool,
    file: Path | None,
    only_list: bool,
    peers_python: Path | None,
    write: bool,
) -> None:
    """Measure this machine: message path, stall of a cut, epoch duration, bytes written.

    Each result is a ratio to a reference that is measured in the same run, alternating with it over several cycles. The table
    shows the median, the lowest and the highest. Absolute times prove nothing on a machine that others use, too. A bar is a
    goal. The table says if one is missed, and the command still exits with 0.

    NAME: run only these benchmarks; see --list. `peers` compares with DBOS, Bytewax and Flink, and runs only if it is named.
    """
    from simulations.real.bench.catalog import MODULES, RETIRED, USUAL, title_of

    unknown = [name for name in names if name not in MODULES and name not in RETIRED]
    if unknown:
        raise click.UsageError(f"no benchmark {', '.join(unknown)}; there are {', '.join(MODULES)}")
    if only_list:
        for name in MODULES:
            click.echo(f"{name:<16} {title_of(name)}")
        return
    for name in names:
        if name in RETIRED:
            click.echo(f"{name} is retired: run `cleancut bench {RETIRED[name]}` instead.", err=True)
    names = tuple(name for name in names or USUAL if name not in RETIRED)
    size = "tiny" if tiny else "full" if full else "quick"
    python = str(peers_python.absolute()) if peers_python else sys.executable
    if "peers" in names:
        _check_peers(python, write=write, tiny=tiny)
    elif write or peers_python:
        raise click.UsageError("--write and --peers-python are for `cleancut bench peers`")
    document = _measure(names, size, python, write=write)
    if file is None:
        file = Path("bench-results") / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}.json"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(document, indent=1) + "\n", encoding="utf-8")
    click.echo(f"\n{_verdict(document)} Every sample: {file}")
    if document["failed"]:
        sys.exit(1)


def _check_peers(python: str, *, write: bool, tiny: bool) -> None:
    """Name what is missing, before minutes are spent."""
    from simulations.real.bench.peers import installed, table

    if write and tiny:
        raise click.UsageError("the numbers of --tiny mean nothing, so --write does not take them")
    for page in (table.PERFORMANCE, table.README):
        if write and table.written_in(page) is None:
            raise click.UsageError(f"--write finds no table in {page}; run it in the root of Cleancut's repository")
    try:
        found = installed.find(python)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--peers-python") from None
    for sentence in found.missing:
        click.echo(sentence, err=True)
    if not found.versions:
        raise click.ClickException("no peer is installed; if another environment has them, name it with --peers-python")
    if write and found.missing:
        raise click.ClickException("--write needs all peers")
    if (load := os.getloadavg()[0]) > (os.cpu_count() or 1) / 2:
        click.echo(
            f"The machine is busy (load average {load:.1f}): the run takes longer, and its latencies say little.",
            err=True,
        )


def _measure(names: tuple[str, ...], size: str, peers_python: str, *, write: bool) -> dict[str, Any]:
    """Run each benchmark in a process of its own, and print its rows at once."""
    import msgspec

    from simulations.real.bench.measure import Row, machine

    document: dict[str, Any] = {
        "format": DOCUMENT_FORMAT,
        "size": size,
        "machine": machine(),
        "benchmarks": [],
        "failed": [],
    }
    with tempfile.TemporaryDirectory(prefix="cleancut-bench-") as folder:
        for name in names:
            out = Path(folder) / f"{name}.json"
            began = time.monotonic()
            code = subprocess.run(  # noqa: S603 - our own module in our own interpreter
                [sys.executable, "-m", "simulations.real.bench", name, size, str(out), peers_python], check=False
            ).returncode
            took = time.monotonic() - began
            if code or not out.exists():
                click.echo(f"{name}: ended with {code} and no result", err=True)
                document["failed"].append(name)
                continue
            rows = msgspec.json.decode(out.read_bytes(), type=list[Row])
            if name == "peers":
                _tell_peers(rows, document["machine"], write=write)
            else:
                _tell(name, rows, took)
            document["benchmarks"].append(
                {
                    "name": name,
                    "seconds": round(took, 1),
                    "rows": [{**msgspec.to_builtins(row), "met": row.met} for row in rows],
                }
            )
    return document


def _tell_peers(rows: list[Row], machine: dict[str, Any], *, write: bool) -> None:
    from simulations.real.bench.peers import table

    text = table.table(rows, machine)
    click.echo(f"\n{text}")
    if write:
        table.write(text)
        click.echo(f"Written into {table.PERFORMANCE} and {table.README}.")


def _tell(name: str, rows: list[Row], took: float) -> None:
    from simulations.real.bench.catalog import title_of

    click.echo(f"\n{name}: {title_of(name).partition(': ')[2] or title_of(name)} ({took:.0f} s)")
    width = max(len(row.case) for row in rows)
    for row in rows:
        bar = "" if row.bar is None else f"{'>=' if row.at_least else '<='} {_number(row.bar)}"
        verdict = {True: "met", False: "MISSED", None: ""}[row.met]
        spread = f"{_number(row.low)} to {_number(row.high)}"
        click.echo(
            f"  {row.case:<{width}}  {_number(row.ratio):>8}  ({spread:^18})  {bar:<9} {verdict:<6}  {row.metric}"
        )
        if row.notes:
            click.echo(f"  {'':<{width}}  {'':>8}  {row.notes}")


def _number(value: float) -> str:
    """A number with three significant digits."""
    if value >= 100:
        return f"{value:.0f}"
    return f"{value:.2f}" if value >= 1 else f"{value:.3f}" if value >= 0.1 else f"{value:.2g}"


def _verdict(document: dict[str, Any]) -> str:
    met = [row["met"] for benchmark in document["benchmarks"] for row in benchmark["rows"] if row["met"] is not None]
    text = f"{sum(met)} of {len(met)} bars met."
    if document["size"] == "tiny":
        return "tiny sizes: the numbers mean nothing."
    failed = document["failed"]
    return text + (f" Failed: {', '.join(failed)}." if failed else "")
