"""An event loop on the clock of a test `Cluster`, so that no run depends on the speed of the machine.

Time passes only when no callback is ready. It then jumps to the next timer of the loop or of the cluster, so
``asyncio.timeout`` and ``ctx.sleep`` share one clock. Work for a thread runs inline.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from unittest import mock

from coordinator.runtime.embedded import in_memory
from participant.agents.scheduling.schedules import NS_PER_SECOND
from participant.runtime.network.connection import local
from participant.runtime.network.connection.loop_watch import LoopWatch
from participant.testing.clock import ManualClock
from protocol.storage import IDENTITY_CHARS


class VirtualLoop(asyncio.BaseEventLoop):
    def __init__(self, clock: ManualClock) -> None:
        super().__init__()
        self._clock = clock
        self._selector = self  # `BaseEventLoop` waits by calling `select` on this.
        self._clock_resolution = 1e-7  # Seconds are floats, so a timer must be due within their rounding error.

    def time(self) -> float:
        return self._clock.now() / NS_PER_SECOND

    def select(self, seconds: float | None) -> list:
        """Jump to the next timer. `seconds` is the time until the loop's own, or None if it has none."""
        if seconds == 0:
            return []
        own = None if seconds is None else self._clock.now() + round(seconds * NS_PER_SECOND)
        timers = [at for at in (own, self._clock.next_at) if at is not None]
        assert timers, "every task waits, and no timer is left to wake one"
        self._clock.move_to(min(timers))
        return []

    def run_in_executor(self, executor, func, *args) -> asyncio.Future:
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - the caller gets it, as from a thread
            future.set_exception(error)
        return future

    async def shutdown_default_executor(self, *_) -> None:
        """It has run nothing. Waiting for the thread that shuts it down would race with virtual time."""

    def _process_events(self, events) -> None:
        """There are no sockets."""

    def _write_to_self(self) -> None:
        """There is no other thread that could wake the loop."""


@contextlib.contextmanager
def reproducibly() -> Iterator[None]:
    """Remove what else would differ between two runs of a cluster, or make virtual time expensive."""
    with (
        # Message ids derive from the cluster's identity, and the jitter of a retry from its message's id.
        mock.patch.object(in_memory, "mint_identity", return_value="0" * IDENTITY_CHARS),
        # The watch for a blocked loop reads the real clock, and delays turns on a busy machine.
        mock.patch.object(LoopWatch, "start"),
        # In memory, heartbeats only report the status. An hour of them would cost fifty times as much as the run.
        mock.patch.object(local, "HEARTBEAT_NS", 86_400 * NS_PER_SECOND),
    ):
        yield
