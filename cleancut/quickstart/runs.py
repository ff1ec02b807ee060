"""Runs the demo team twice, killing one agent each time. The model and the shop run here, independent of Cleancut."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from aiohttp import ClientResponseError

from cleancut.quickstart.story import CENTS, ORDER, PLANS, READY, VICTIM, asker, is_fatal, script
from cleancut.quickstart.wire import post_until_answered, serve
from coordinator.cli.exits import Exit, Failure
from participant import Client
from participant.testing.model import StandInModel
from simulations.processes.demo import children
from simulations.processes.demo.cluster import LocalCluster
from simulations.processes.demo.ports import free_ports

_TIMEOUT_SECONDS: Final = 180
"""The timeout of each wait. It exists only to end a run that hangs."""
_HINT: Final = "`--framework plain` needs no other package"
_ENVIRONMENT: Final = {
    "PYTHONSAFEPATH": "1",  # no file of the current folder hides a package
    **dict.fromkeys(("NO_PROXY", "no_proxy"), "127.0.0.1"),
    **dict.fromkeys(
        ("LANGSMITH_TRACING", "LANGSMITH_TRACING_V2", "LANGCHAIN_TRACING", "LANGCHAIN_TRACING_V2"), "false"
    ),
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
}


@dataclass
class Totals:
    """What the shop and the model have counted in one run."""

    shop: dict[str, int] = field(default_factory=dict)
    """How often each thing was sold."""
    cents: int = 0
    answered: dict[str, int] = field(default_factory=dict)
    """The number of complete model responses, by agent."""
    cut_off: int = 0
    reply: str = ""

    def made_twice(self) -> list[str]:
        """What has happened more often than in a run without a kill."""
        answers = [f"an answer to the {name}" for name, count in self.answered.items() if count > len(PLANS[name]) + 1]
        return [item for item, count in self.shop.items() if count > 1] + answers


async def both(team: dict[str, str], folder: Path, tell: Callable[[str], None]) -> tuple[Totals, Totals]:
    """Return the totals without and with Cleancut. `team` maps each agent to its framework.

    Raises:
        Failure: A process exited unexpectedly, or the team made no progress.
    """
    command = [sys.executable, "-m", "cleancut.quickstart.starter", *dict.fromkeys(team.values())]
    log = folder / "starter.log"
    starter = await children.start("starter", command, log=log, variables=_ENVIRONMENT, die_with_parent=False)
    try:
        tell("")
        tell("Without Cleancut: the agents call each other over HTTP, and ask again if a connection breaks.")
        without = await _Run(starter, team, folder / "without", tell).go(durable=False)
        tell("")
        tell("With Cleancut: the same agents, hosted by participants.")
        return without, await _Run(starter, team, folder / "with", tell).go(durable=True)
    finally:
        await starter.stop()


@dataclass
class _Run:
    starter: children.Child
    team: dict[str, str]
    folder: Path
    tell: Callable[[str], None]
    books: Totals = field(default_factory=Totals)

    async def go(self, *, durable: bool) -> Totals:
        """Send the customer's order, kill one agent, and restart it."""
        self.folder.mkdir()
        async with AsyncExitStack() as stack:
            model = stack.enter_context(StandInModel(script, hold=is_fatal))
            ports = dict(zip(("shop", *self.team), free_ports(1 + len(self.team)), strict=True))
            variables = model.environment | {f"QUICKSTART_{name.upper()}": str(port) for name, port in ports.items()}
            stack.push_async_callback((await serve(ports["shop"], self._sell)).cleanup)
            if durable:
                cluster = LocalCluster(self.folder, "quickstart", coordinator_count=1, variables=_ENVIRONMENT)
                cluster.prepare({"durability": "turn"})
                stack.push_async_callback(cluster.stop)
                await cluster.start_coordinators()

            async def start(name: str) -> None:
                cluster_folder = str(self.folder) if durable else ""
                await self._command(
                    "start", name, str(self._log(name)), variables, name, self.team[name], cluster_folder
                )

            for name in self.team:
                await start(name)
            await self._until("the start of the team", lambda: all(READY in self._read(name) for name in self.team))
            if durable:
                client = await stack.enter_async_context(Client(folder=self.folder))
                asked: Awaitable[str] = client.call("desk/main", ORDER, timeout=None)
            else:
                asked = post_until_answered(ports["desk"], ORDER)
            reply = asyncio.ensure_future(asked)
            stack.callback(reply.cancel)

            await self._until(f"the {VICTIM}'s request", lambda: model.held or reply.done())
            if model.held:
                pid, _ = (await self._command("look"))[VICTIM]
                self.tell(f"  kill -9 {pid}: the {VICTIM} dies while the model answers it, and is started again")
                await self._command("kill", VICTIM)
                model.hold = None
                await start(VICTIM)
            await self._until("the desk's reply", lambda: reply.done() and not model.held)
            try:
                self.books.reply = reply.result()
            except ClientResponseError:
                raise self._failure("the desk answered with an error", *self.team) from None
            self.tell(f'  the desk replies: "{self.books.reply}"')
            for name in self.team:
                await self._command("kill", name)
            self.books.answered = dict(Counter(asker(call) for call in model.calls if call.state == "answered"))
            self.books.cut_off = sum(call.state == "cut" for call in model.calls)
        return self.books

    async def _sell(self, item: str) -> str:
        self.books.shop[item] = self.books.shop.get(item, 0) + 1
        self.books.cents += CENTS[item]
        # If stdout is closed, as with `| head`, the sale must succeed. The run then ends at its next output.
        with suppress(BrokenPipeError):
            self.tell(f"  the shop charges {CENTS[item] / 100:5.2f} for {item}")
        return f"Paid for {item}."

    async def _command(self, *command: object) -> dict[str, Any]:
        """Send a command to the starter process. Returns the pid and exit code of each agent's process."""
        with suppress(ConnectionError):
            await self.starter.write_line(json.dumps(command))
        if not (line := await self.starter.read_line()):
            raise Failure(Exit.FAILED, f"the agents cannot be started: {self.starter.last_lines(1).strip()}", _HINT)
        return dict(json.loads(line))

    async def _until(self, what: str, condition: Callable[[], object]) -> None:
        end = time.monotonic() + _TIMEOUT_SECONDS
        while not condition():
            for name, (_, code) in (await self._command("look")).items():
                if code is not None:
                    raise self._failure(f"the {name}'s process exited with code {code}", name)
            if time.monotonic() > end:
                raise self._failure(f"timed out after {_TIMEOUT_SECONDS} s while waiting for {what}", *self.team)
            await asyncio.sleep(0.03)

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _read(self, name: str) -> str:
        return self._log(name).read_text(errors="replace") if self._log(name).exists() else ""

    def _failure(self, what: str, *names: str) -> Failure:
        """Build an error that includes the last log lines, since the logs are deleted with the folder."""
        ends = [f"{name}: {line}" for name in names for line in self._read(name).splitlines()[-3:]]
        return Failure(Exit.FAILED, "\n".join([what, *ends]), _HINT)
