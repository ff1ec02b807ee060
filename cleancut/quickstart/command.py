"""The ``cleancut quickstart`` command: chooses a framework, runs the demo, and prints what the shop and model saw."""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Final

import click

from cleancut.quickstart.runs import Totals, both
from cleancut.quickstart.story import ORDER, PLANS, VICTIM
from coordinator.cli.display.output import note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from protocol.advice import install_command

PACKAGES: Final = {"langgraph": "langgraph", "pydantic-ai": "pydantic-ai-slim", "openai-agents": "openai-agents"}
"""The distribution of each framework. Checking distributions avoids mistaking a user's ``agents.py`` for the SDK."""
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@click.command()
@click.option(
    "--framework",
    type=click.Choice([*PACKAGES, "mixed", "plain"]),
    help="The agents' framework; mixed uses a different one for each. Default: the first one installed, or plain.",
)
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def quickstart(framework: str | None, *, as_json: bool) -> None:
    """Kill one agent of a small team during a call, without and with Cleancut, and compare the results.

    Three agents run in three processes, with a fake model and a shop on loopback, which count the requests that they
    receive. It needs no API key or network, and leaves no processes or files behind.
    """
    chosen = framework or next(filter(_version, PACKAGES), "plain")
    team = dict(zip(PLANS, PACKAGES, strict=True)) if chosen == "mixed" else dict.fromkeys(PLANS, chosen)
    names = [_named(name) for name in dict.fromkeys(team.values())]
    report = note if as_json else say
    report(f"A desk, a buyer and a courier run in three processes. They are written in {', '.join(names)}.")
    report(f'A customer says to the desk: "{ORDER}"')
    # The team must not reach a real cluster that the shell points to.
    for name in [name for name in os.environ if name.startswith("CLEANCUT_") and name != "CLEANCUT_DEBUG"]:
        del os.environ[name]
    without, with_it = asyncio.run(_run_with_cleanup(team, report))
    if as_json:
        print_json({"frameworks": team, "without": vars(without), "with": vars(with_it)})
    else:
        _show(without, with_it)
    if with_it.made_twice():
        message = f"with Cleancut, something was done twice: {', '.join(with_it.made_twice())}"
        raise Failure(Exit.INCONSISTENT, message, "this is a bug in Cleancut: please report it", shown=as_json)
    report("")
    report(f"With Cleancut, only the interrupted request was repeated. Without it, the {VICTIM} started over,")
    report("because that run has no checkpointer, and the shop takes no idempotency keys.")
    report("Next: `cleancut new my-shop` writes a project to begin with.")


def _version(framework: str) -> str:
    try:
        return metadata.version(PACKAGES[framework])
    except metadata.PackageNotFoundError:
        return ""


def _named(framework: str) -> str:
    if framework == "plain":
        return "plain Python"
    if not (version := _version(framework)):
        hint = f"{install_command(framework)}, or try --framework plain"
        raise Failure(Exit.USAGE, f"{framework} is not installed", hint)
    return f"{framework} {version}"


async def _run_with_cleanup(team: dict[str, str], tell: Callable[[str], None]) -> tuple[Totals, Totals]:
    task = asyncio.current_task()
    received: list[int] = []
    assert task is not None

    def end(number: int) -> None:
        if not received:  # a second Ctrl-C must not interrupt the cleanup
            received.append(number)
            task.cancel()

    for number in _SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, end, number)
    try:
        with tempfile.TemporaryDirectory(prefix="cleancut-quickstart-") as folder:
            return await both(team, Path(folder), tell)
    except asyncio.CancelledError:
        raise click.exceptions.Exit(128 + received[0]) from None


def _show(*books: Totals) -> None:
    def rows(count: Callable[[Totals], dict[str, int]], label: str) -> list[list[object]]:
        names = dict.fromkeys(name for totals in books for name in count(totals))
        return [[label.format(name), *(count(totals).get(name, 0) for totals in books)] for name in names]

    columns = ["THE BOOKS", "WITHOUT CLEANCUT", "WITH CLEANCUT"]
    say()
    print_table(
        columns,
        [
            *rows(lambda totals: totals.shop, "shop: {}"),
            ["shop: paid", *(f"{totals.cents / 100:.2f}" for totals in books)],
            *rows(lambda totals: totals.answered, "model: answers to the {}"),
            ["model: requests cut off", *(totals.cut_off for totals in books)],
        ],
        numbers=columns[1:],
    )
