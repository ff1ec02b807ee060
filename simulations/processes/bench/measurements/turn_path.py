"""Turn path: one message through mailbox, handler, state write and send, compared with an asyncio queue hand-off.

Measured: two agents exchange messages of 100 bytes; each turn writes one state value and sends one message. In the
in-process case they share a participant. Over WebSocket each has its own participant and socket, but both run on this
process's loop, so the CPU time of both sides is counted.

Reference: two tasks that pass one message back and forth through two `asyncio.Queue`s, waking each other every time.

Bound: a turn decodes one Struct (0.3 us), creates a context and a turn (0.6), runs the handler (0.3), encodes the
message and envelope with a losslessness check (1.5), hashes the new message's id (0.7), and updates deques (0.3):
about 4 us. A hand-off between tasks takes about 2 to 5 us.
"""

from __future__ import annotations

import asyncio
import time

import msgspec

from participant import Agent, Context, handler, value
from simulations.processes.bench.local import LocalParticipants
from simulations.processes.bench.measure import Row, Settings, interleave, row_of

NAME = "turn-path"


class Ball(msgspec.Struct, frozen=True):
    """A message of about 100 bytes."""

    number: int
    pad: str


PAD = "x" * 88
UNDER_WAY = 256


class Player(Agent, kind="player"):
    """An agent that writes one value and sends the ball on."""

    seen = value(int, default=0)

    def __init__(self, name: str, other: str, rally: Rally) -> None:
        super().__init__(name)
        self._other = other
        self._rally = rally

    @handler
    async def on_ball(self, ctx: Context, ball: Ball) -> None:
        """One turn."""
        self.seen += 1
        if self._rally.should_continue():
            ctx.send(self._other, ball)


class Rally:
    """Counts hand-offs, and ends the rally when there are enough."""

    def __init__(self) -> None:
        self._left = 0
        self._flying = 0
        self._over: asyncio.Future[None] | None = None

    def begin(self, count: int, flying: int) -> asyncio.Future[None]:
        """A rally of `count` hand-offs with `flying` balls."""
        self._left = count
        self._flying = flying
        self._over = asyncio.get_running_loop().create_future()
        return self._over

    def should_continue(self) -> bool:
        """Count a hand-off. Returns whether the ball should be passed on."""
        self._left -= 1
        if self._left >= self._flying:
            return True
        if self._left == 0 and self._over is not None:
            self._over.set_result(None)
        return False


async def run(settings: Settings) -> list[Row]:
    """Measure all cases."""
    count = settings.pick(2_000, 30_000, 200_000)
    cycles = settings.pick(1, 7, 15)
    return [await _case(sockets=sockets, count=count, cycles=cycles) for sockets in (False, True)]


async def _case(*, sockets: bool, count: int, cycles: int) -> Row:
    rally = Rally()
    players = [Player("one", "player/two", rally), Player("two", "player/one", rally)]
    groups = [[player] for player in players] if sockets else [players]
    async with LocalParticipants(groups, sockets=sockets) as cluster:

        async def turns() -> float:
            over = rally.begin(count, UNDER_WAY)
            before = time.process_time()
            for number in range(UNDER_WAY):
                cluster.participants[0].ingest_nowait("player/one", Ball(number, PAD))
            await over
            return count / (time.process_time() - before)

        async def queue() -> float:
            return count / await _queue_seconds(count)

        samples = await interleave(turns, queue, cycles)
    case = f"messages {'over WebSocket' if sockets else 'in one process'}, {UNDER_WAY} under way"
    metric = "messages per CPU-s / hand-offs per CPU-s"
    against = "hand-offs between tasks"
    bar = 0.45 if sockets else 0.5
    return row_of(NAME, case, metric, samples, bar=bar, at_least=True, against=against, unit="per CPU-s")


async def _queue_seconds(count: int) -> float:
    """CPU seconds of the reference: as many hand-offs between two tasks."""
    rally = Rally()
    over = rally.begin(count, 1)
    queues: list[asyncio.Queue[Ball]] = [asyncio.Queue(), asyncio.Queue()]
    seen = [0, 0]

    async def play(me: int) -> None:
        mine = queues[me]
        other = queues[1 - me]
        while True:
            ball = await mine.get()
            seen[me] += 1
            if rally.should_continue():
                other.put_nowait(ball)

    tasks = [asyncio.create_task(play(me)) for me in (0, 1)]
    before = time.process_time()
    queues[0].put_nowait(Ball(0, PAD))
    await over
    taken = time.process_time() - before
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return taken
