"""The command: it chooses a framework, cleans up, and shows the books."""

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

from cleancut.quickstart.runs import Books, both
from cleancut.quickstart.story import ORDER, PLANS, VICTIM
from coordinator.cli.display.output import note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure

PACKAGES: Final = {"langgraph": "langgraph", "pydantic-ai": "pydantic-ai-slim", "openai-agents": "openai-agents"}
"""Each framework by the name of its extra, with its distribution. A user's ``agents.py`` cannot pass for one of these."""
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@click.command()
@click.option(
    "--framework",
    type=click.Choice([*PACKAGES, "mixed", "plain"]),
    help="What the agents are written in; mixed: each in another framework. Default: the first that is installed, or plain.",
)
@click.option("--json", "as_json", is_flag=True, help="One JSON document on standard output, nothing else.")
def quickstart(framework: str | None, *, as_json: bool) -> None:
    """Kill an agent of a small team in the middle of a call, without Cleancut and with it, and compare the books.

    Three agents run in three processes, with a stand-in model and a shop on loopback. The model and the shop count what
    reaches them. It needs no key and no network, and leaves no process and no file behind.
    """
    chosen = framework or next(filter(_version, PACKAGES), "plain")
    team = dict(zip(PLANS, PACKAGES, strict=True)) if chosen == "mixed" else dict.fromkeys(PLANS, chosen)
    names = [_named(each) for each in dict.fromkeys(team.values())]
    tell = note if as_json else say
    tell(f"A desk, a buyer and a courier run in three processes. They are written in {', '.join(names)}.")
    tell(f'A customer says to the desk: "{ORDER}"')
    # The team must not reach a real cluster that the shell points to.
    for name in [name for name in os.environ if name.startswith("CLEANCUT_") and name != "CLEANCUT_DEBUG"]:
        del os.environ[name]
    without, with_it = asyncio.run(_tidily(team, tell))
    if as_json:
        print_json({"frameworks": team, "without": vars(without), "with": vars(with_it)})
    else:
        _show(without, with_it)
    if with_it.made_twice():
        message = f"with Cleancut, something was done twice: {', '.join(with_it.made_twice())}"
        raise Failure(Exit.INCONSISTENT, message, "this is a bug in Cleancut: please report it", shown=as_json)
    tell("")
    tell(f"With Cleancut, only the request that was cut off was made again. Without it, the {VICTIM} began anew,")
    tell("because that run has no checkpointer, and the shop takes no idempotency keys.")
    tell("Next: `cleancut new my-team` writes a project to begin with.")


def _version(framework: str) -> str:
    try:
        return metadata.version(PACKAGES[framework])
    except metadata.PackageNotFoundError:
        return ""


def _named(framework: str) -> str:
    if framework == "plain":
        return "plain Python"
    if not (version := _version(framework)):
        hint = f"pip install {PACKAGES[framework]}, or try --framework plain"
        raise Failure(Exit.USAGE, f"{framework} is not installed", hint)
    return f"{framework} {version}"


async def _tidily(team: dict[str, str], tell: Callable[[str], None]) -> tuple[Books, Books]:
    task = asyncio.current_task()
    received: list[int] = []
    assert task is not None

    def end(number: int) -> None:
        if not received:  # a second Ctrl-C must not stop the tidying up
            received.append(number)
            task.cancel()

    for number in _SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, end, number)
    try:
        with tempfile.TemporaryDirectory(prefix="cleancut-quickstart-") as folder:
            return await both(team, Path(folder), tell)
    except asyncio.CancelledError:
        raise click.exceptions.Exit(128 + received[0]) from None


def _show(*books: Books) -> None:
    def rows(count: Callable[[Books], dict[str, int]], words: str) -> list[list[object]]:
        names = dict.fromkeys(name for each in books for name in count(each))
        return [[words.format(name), *(count(each).get(name, 0) for each in books)] for name in names]

    columns = ["THE BOOKS", "WITHOUT CLEANCUT", "WITH CLEANCUT"]
    say()
    print_table(
        columns,
        [
            *rows(lambda each: each.shop, "shop: {}"),
            ["shop: paid", *(f"{each.cents / 100:.2f}" for each in books)],
            *rows(lambda each: each.answered, "model: answers to the {}"),
            ["model: requests cut off", *(each.cut_off for each in books)],
        ],
        numbers=columns[1:],
    )
