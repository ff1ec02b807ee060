"""Recover one: an agent of 500 KB out of its epoch, and the turns that were logged after it.

Measured: read and decode the agent's chunks, then read and apply a log of 1,000 turns, each with one key write and one
send. Also the replay rate of a longer log, in turns per second.

Reference: read and checksum the same bytes, and decode the state and records from msgpack. This is the minimum work
that yields Python objects.

Bound: a turn's record is decoded in 0.8 us and applied in 2 us; 500 KB are decoded in 1 ms. For the state alone,
LangGraph takes 1.7 to 1.9 times the reference, and Ray 2.0 times.
"""

from __future__ import annotations

import gc
import time
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from participant import Agent, Context, handler, keyed
from participant.agents.hosting.host import AgentHost
from participant.agents.hosting.turn import Turn
from participant.agents.messaging.messages import MessageRegistry, encode_envelope
from participant.logs.recovery import LogIdentity
from participant.logs.turns.records import decode_records
from participant.runtime.execution.turn_log.file import TurnLogFile
from participant.runtime.persistence.disk.folder import WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.snapshots.capture import Capturer
from participant.snapshots.loading import load_agent
from participant.state.history import CutClock
from protocol.envelope import Envelope
from protocol.epochs.packs import BytesSource, PackReader
from protocol.ids import AgentId, MessageId
from protocol.system.files import FolderFiles
from protocol.system.folder import LOG_NAME
from simulations.processes.bench.measure import Row, Settings, interleave, median, row_of, scratch_folder

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef

NAME = "recover-one"
STATE_BYTES = 500_000
KEYS = 5_000
TURNS = 1_000
TURNS_PER_BATCH = 64
RATE_GOAL = 200_000
"""Goal for the replay, in turns per second."""


class Put(msgspec.Struct, frozen=True):
    """A message that sets one key."""

    key: str
    number: int


class Store(Agent, kind="store"):
    """An agent with many small values."""

    values = keyed(str, str)

    @handler
    def on_put(self, ctx: Context, message: Put) -> None:
        """Write one key and send one message."""
        self.values[message.key] = f"{message.number:0{STATE_BYTES // KEYS - 20}}"
        ctx.send("store/far", message)


async def run(settings: Settings) -> list[Row]:
    """Measure the time of a recovery and the rate of a replay."""
    cycles = settings.pick(1, 15, 41)
    many = settings.pick(TURNS, 20 * TURNS, 200 * TURNS)
    rows: list[Row] = []
    with scratch_folder() as folder:
        world = _World(folder)
        await world.fill(TURNS)

        async def measured() -> float:
            return _timed(world.recover)

        async def reference() -> float:
            return _timed(world.floor)

        samples = await interleave(measured, reference, cycles)
        notes = f"{1000 * median([taken for taken, _ in samples]):.1f} ms"
        rows.append(
            row_of(
                NAME,
                f"500 KB and {TURNS} turns",
                "recovery / (read, checksum, decode)",
                samples,
                bar=2.0,
                unit="s",
                notes=notes,
            )
        )
        (folder / "long").mkdir()
        long = _World(folder / "long")
        await long.fill(many)
        # CPU seconds, because a replay never waits and other processes must not count.
        rates = [(many / _timed(long.replay, time.process_time), float(RATE_GOAL)) for _ in range(cycles)]
        rows.append(
            row_of(
                NAME,
                f"replay of {many} turns",
                f"turns a CPU second / {RATE_GOAL}",
                rates,
                bar=1.0,
                at_least=True,
                unit="turns/s",
                notes=f"{median([rate for rate, _ in rates]):,.0f} turns/s",
            )
        )
    return rows


def _timed(work: Callable[[], None], clock: Callable[[], float] = time.perf_counter) -> float:
    gc.collect()
    gc.disable()
    try:
        began = clock()
        work()
        return clock() - began
    finally:
        gc.enable()


class _World:
    """One agent, its epoch in a file, and its log."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._registry = MessageRegistry((Put,))
        self._snapshot: AgentSnapshot | None = None
        self._pack = folder / "pack"
        self._position = 0
        self._bodies: list[memoryview] = []
        """The records of the turns after the epoch."""

    def _host(self) -> AgentHost:
        return AgentHost(Store("main"), self._registry, CutClock())

    def _log(self) -> Log:
        return Log(LogFiles(FolderFiles.made(self._folder / LOG_NAME), LogIdentity("bench", "p1")))

    def _logger(self) -> TurnLogFile:
        log = self._log()
        log.home.open()
        return TurnLogFile(log.turns)

    async def fill(self, turns: int) -> None:
        """Make an agent with 500 KB of state, an epoch of it, and turns after the epoch."""
        host = self._host()
        log = self._log()
        await log.begin(WriterId(1, 1))
        logger = TurnLogFile(log.turns)
        logger.record_writer(WriterId(1, 1), [host])
        for number in range(KEYS):
            self._turn(host, logger, number)
        await log.turns.wait_durable(logger.flush())
        self._position = logger.position
        capturer = Capturer(host.state.clock)
        frozen = capturer.freeze(1, [host], now=0)
        packs = [pack for pack in (*frozen.slices(), *frozen.channel_slices(())) if pack is not None]
        assert len(packs) == 1, "one small pack"
        self._pack.write_bytes(packs[0].data)
        (self._snapshot,) = frozen.agent_snapshots()
        for number in range(turns):
            self._turn(host, logger, number)
            if number % TURNS_PER_BATCH == 0:
                await log.turns.wait_durable(logger.flush())
        await log.turns.wait_durable(logger.flush())
        await log.close()
        self._find_bodies()

    def _find_bodies(self) -> None:
        self._bodies = [batch.body for batch in self._logger().log.read(self._position)]

    def _turn(self, host: AgentHost, logger: TurnLogFile, number: int) -> None:
        name, version, body = self._registry.encode(Put(f"key {number % KEYS}", number))
        identity = MessageId(host.turns.to_bytes(16, "big"))
        envelope = Envelope(identity, AgentId("store/far"), host.id, name, version, body)
        data = encode_envelope(envelope)
        host.deliver(envelope, data)
        logger.writer.received("p2", host.turns + 1, envelope, data)
        turn = host.begin_turn(0)
        assert isinstance(turn, Turn), "its own message"
        turn.start()
        result = turn.commit(0)
        logger.writer.turn(
            envelope,
            changes=list(result.changes),
            sends=[("p2", host.turns, data) for _, data in result.sends],
            timers=(),
            outputs=(),
            steps=(),
            attempt=1,
            at=0,
        )

    def recover(self) -> None:
        """Recover from the epoch and the log."""
        assert self._snapshot is not None, "filled"
        host = self._host()
        reader = PackReader(BytesSource(self._pack.read_bytes()))

        def read(refs: Iterable[ChunkRef]) -> bytes:
            return b"".join(reader.chunk(ref.digest) for ref in refs)

        load_agent(host, self._snapshot, read, now=0)
        self._logger().recover({host.id: host}, after=self._position, now=0)

    def replay(self) -> None:
        """Replay the log alone."""
        host = self._host()
        self._logger().recover({host.id: host}, after=self._position, now=0)

    def floor(self) -> None:
        """The reference: decode the same bytes in the shortest way."""
        assert self._snapshot is not None, "filled"
        data = self._pack.read_bytes()
        blake3(data).digest()
        reader = PackReader(BytesSource(data))
        for field in self._snapshot.fields:
            for segment in field.segments:
                msgspec.msgpack.decode(b"".join(reader.chunk(ref.digest) for ref in segment))
        for path in sorted((self._folder / LOG_NAME).iterdir()):
            blake3(path.read_bytes()).digest()
        for body in self._bodies:
            decode_records(body)
