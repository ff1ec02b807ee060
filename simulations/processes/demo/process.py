"""One participant process of the demo: ``python -m simulations.processes.demo.process SPEC.json``.

It reads commands from standard input, one JSON document a line, and answers each with one line on standard output:
``{"do": "ingest", "agent": ..., "send": [target, amount]}``, ``{"do": "statistics"}``, ``{"do": "returns"}``,
``{"do": "leave"}``. On SIGTERM it shuts down gracefully. When standard input closes, it stops immediately.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from participant import Agent, Participant, Restored, Resumed
from protocol.errors import SnapshotError
from simulations.processes.demo import agents as bank
from simulations.processes.demo import tokens
from simulations.processes.demo.stall import StallMeter

EXIT_ENDED = 3
"""Exit code after a fatal participant error, such as being fenced by another process with the same name."""
RETURN_POLL_SECONDS = 0.002
CALM_SECONDS = 20.0
"""After waiting this long for the first turn, polling slows to `CALM_POLL_SECONDS`."""
CALM_POLL_SECONDS = 0.2


class Spec(msgspec.Struct, frozen=True, kw_only=True):
    """Configuration of one participant process."""

    id: str
    cluster: str
    coordinators: tuple[str, ...]
    transport: str
    store: str
    secret_file: str
    agents: tuple[tuple[str, str], ...] = ()
    """(kind, name) of the bank's agents."""
    accounts: tuple[str, ...] = ()
    """Ids of all accounts of the cluster."""
    servers: tuple[tuple[str, int], ...] = ()
    """(name, tokens) of a scripted run's servers."""
    targets: tuple[str, ...] | None = None
    local: str = ""
    """Folder that outlives the process: incarnation, effect ledger, turn log."""
    durability: str = "epoch"
    """The cluster's durability: ``epoch`` or ``turn``."""
    bank: str = ""
    """Address of the bank where orders are charged."""
    careless: bool = False
    """Charge orders without a step."""
    cards: str = ""
    """Address of a service that is asked before each charge."""
    takes: bool = False
    """Take over the agents of participants that remain unavailable."""
    listen: str = ""
    checks_money: bool = False
    """Host the rule `agents.money`."""

    def make(self, kind: str, name: str) -> Agent:
        """Create one of the bank demo's agents."""
        return bank.make(kind, name, self.accounts, self.bank, careless=self.careless, cards=self.cards)

    def make_agents(self) -> list[Agent]:
        """Create the agents that this process hosts."""
        bank_agents = [self.make(kind, name) for kind, name in self.agents]
        return [*bank_agents, *(tokens.Server(name, tokens=count) for name, count in self.servers)]


async def _commands() -> asyncio.StreamReader:
    reader = asyncio.StreamReader(limit=1 << 20)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return reader


def _answer(document: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(document) + "\n")
    sys.stdout.flush()


class RecoveryTimer:
    """Records when the first turn after each recovery finishes, on the monotonic clock that all processes share."""

    def __init__(self, participant: Participant, times: dict[str, float]) -> None:
        self._participant = participant
        self.first_turns: dict[int, float] = {}
        self.times = times
        """Startup timestamps. ``started``: modules are imported. ``entered``: state is recovered from the log, if any.
        ``resumed``: the first turn after that has finished. Keys ending in ``_cpu`` hold CPU seconds instead."""
        self._polling: asyncio.Task[None] | None = None

    def restored(self, incarnation: int) -> None:
        """Start waiting for the first turn after a rollback."""
        if self._polling is not None:
            self._polling.cancel()
        self._polling = asyncio.create_task(self._poll(incarnation, self._participant.statistics()["turns"]))

    def resumed(self) -> None:
        """Start waiting for the first turn after recovery from the turn log."""
        self.restored(0)

    async def _poll(self, incarnation: int, turns: int) -> None:
        loop = asyncio.get_running_loop()
        slow_down_at = loop.time() + CALM_SECONDS
        while self._participant.statistics()["turns"] == turns:  # noqa: ASYNC110 - a count, no event
            await asyncio.sleep(RETURN_POLL_SECONDS if loop.time() < slow_down_at else CALM_POLL_SECONDS)
        now = loop.time()
        if incarnation:
            self.first_turns[incarnation] = now
        else:
            self.times |= {"resumed": now, "resumed_cpu": time.process_time()}


async def _handle_command(participant: Participant, line: bytes, meter: StallMeter, returns: RecoveryTimer) -> None:
    command = msgspec.json.decode(line)
    match command["do"]:
        case "ingest":
            target, amount = command["send"]
            # A script's hosts have no input log, and none of them crashes.
            participant.ingest_nowait(command["agent"], tokens.Send(target, amount))
            _answer({"ok": True})
        case "statistics":
            _answer({"statistics": participant.statistics(), "stall": meter.result()})
        case "returns":
            first = {str(number): at for number, at in returns.first_turns.items()}
            _answer({"incarnation": participant.incarnation, "first_turns": first, "times": returns.times})
        case "leave":
            await participant.leave()
            _answer({"ok": True})
        case other:
            _answer({"error": f"unknown command {other!r}"})


async def run(spec: Spec) -> int:
    """Host the spec's agents until told to end. Returns the process's exit code."""
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    meter = StallMeter()
    times = {"started": loop.time(), "started_cpu": time.process_time()}
    commands = await _commands()
    async with (
        Participant(
            *spec.make_agents(),
            id=spec.id,
            cluster=spec.cluster,
            coordinators=list(spec.coordinators),
            transport=spec.transport,
            store=spec.store,
            secret_file=spec.secret_file,
            targets=spec.targets,
            takes={kind: partial(spec.make, kind) for kind in bank.KINDS if spec.takes},
            listen=spec.listen,
            rules=[bank.money] if spec.checks_money else [],
            local=spec.local or None,
            durability="turn" if spec.durability == "turn" else "epoch",
            new_kinds=bank.KINDS,  # each host has other stages, which would look like renamed kinds
        ) as participant,
        asyncio.TaskGroup() as group,
    ):
        times |= {"entered": loop.time(), "entered_cpu": time.process_time()}
        returns = RecoveryTimer(participant, times)
        running = group.create_task(participant.run())
        running.add_done_callback(lambda _: stopped.set())
        tasks = (
            running,
            group.create_task(_watch(participant, meter, returns, stopped)),
            # Read stdin from the start, so that the process exits with its parent even if it never joins a cluster.
            group.create_task(_serve(participant, commands, meter, returns, stopped)),
            group.create_task(_work(participant, spec.id, meter)),
        )
        await stopped.wait()
        for task in tasks:
            task.cancel()
        await participant.abort()  # without a signal the parent has ended, and the coordinators with it
    return 0


async def _work(participant: Participant, name: str, meter: StallMeter) -> None:
    """Report when the participant is a member. Only then start the stall meter, which uses 5% of a core."""
    await participant.wait_member()
    _answer({"ready": name})
    await meter.run()


async def _serve(
    participant: Participant,
    reader: asyncio.StreamReader,
    meter: StallMeter,
    returns: RecoveryTimer,
    stopped: asyncio.Event,
) -> None:
    while line := await reader.readline():
        await _handle_command(participant, line, meter, returns)
    stopped.set()


async def _watch(participant: Participant, meter: StallMeter, returns: RecoveryTimer, stopped: asyncio.Event) -> None:
    async for event in participant.events():
        logging.getLogger("demo").info("%s", event)
        meter.note(event)
        if isinstance(event, Restored):
            returns.restored(event.incarnation)
        elif isinstance(event, Resumed):
            returns.resumed()
    stopped.set()


def main() -> int:
    """Entry point."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    spec = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Spec)
    ended: list[BaseException] = []
    try:
        return asyncio.run(run(spec))
    except* SnapshotError as group:
        ended = _leaves(group)
    sys.stderr.write(f"ended: {type(ended[0]).__name__}: {ended[0]}\n")
    return EXIT_ENDED


def _leaves(group: BaseExceptionGroup[SnapshotError]) -> list[BaseException]:
    return [
        leaf
        for error in group.exceptions
        for leaf in (_leaves(error) if isinstance(error, ExceptionGroup) else [error])
    ]


if __name__ == "__main__":
    sys.exit(main())
