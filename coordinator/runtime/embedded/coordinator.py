"""The ledger, the leader and the driver of every coordinator, without Raft and without a network.

There is no other coordinator, so a command counts as soon as it is kept. And coordinator and participants die together,
so there is no lease to run out: a handler may hold the event loop for any time.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import secrets
from collections import deque
from typing import TYPE_CHECKING, Final

from coordinator.leader.events import CommandRefused, ProcessEnded
from coordinator.leader.leader import Leader
from coordinator.ledger import parse_result
from coordinator.runtime.changes import Changes
from coordinator.runtime.driver import Clock, Driver
from coordinator.runtime.embedded.connections import DirectHub
from protocol.control.embedded import COORDINATOR_ID
from protocol.errors import LimitExceeded, Refused, SnapshotError
from protocol.system.failpoints import armed

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from coordinator.leader.ages import Ages
    from coordinator.leader.collector import Pace
    from coordinator.leader.events import Event, Propose
    from coordinator.leader.fences import Fence
    from coordinator.ledger import Ledger, Result
    from coordinator.policy import PolicySettings
    from coordinator.runtime.embedded.connections import DirectConnection
    from coordinator.runtime.participants.probes import Found
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore
    from protocol.restore.forks import Fork

log = logging.getLogger("cleancut.driver")

_NO_LEASE_NS: Final = 100 * 365 * 86_400 * 1_000_000_000


class EmbeddedCoordinator(Driver):
    """A coordinator that leads alone. It runs on one event loop.

    Args:
        ledger: Empty, or as the last process left it.
        store: Object store of the cluster.
        keys: Sign manifests.
        policy: For a ledger that has none yet.
        identity: For a ledger that has none yet.
        ages: Notes of when things happened.
        fences: What must know of a rollback before it begins.
        fork: The epoch from which a new ledger begins.
        keep: Makes an entry durable before it is applied. Blocks. On a full disk it returns the write that waits.
        applied: Learns of each entry and its result.
        keep_ages: Keeps `ages` for the next process. Blocks.
        threads: As in `Driver`.
        collects: As in `Leader`.

    Attributes:
        changes: Wakes waiters after each event.
        failure: Why the coordinator has ended by itself; None: it has not.
    """

    def __init__(
        self,
        ledger: Ledger,
        store: ObjectStore,
        keys: ClusterKeys,
        *,
        policy: PolicySettings,
        identity: str,
        ages: Ages,
        fences: Mapping[str, Fence],
        fork: Fork | None = None,
        collects: Pace | None = None,
        keep: Callable[[str], concurrent.futures.Future[bool] | None] = lambda _: None,
        applied: Callable[[str, Result], object] = lambda *_: None,
        keep_ages: Callable[[Mapping[str, int]], None] = lambda _: None,
        threads: Callable[[int, str], concurrent.futures.Executor] = concurrent.futures.ThreadPoolExecutor,
    ) -> None:
        leader = Leader(
            ledger,
            coordinator=COORDINATOR_ID,
            client=f"{COORDINATOR_ID}.{secrets.token_hex(8)}",
            policy=policy,
            lease_ns=_NO_LEASE_NS,
            fences=tuple(fences),
            identity=identity,
            fork=fork,
            ages=ages,
            settle_ns=0,
            effect_leases=False,
            collects=collects,
        )
        self.clock = Clock()
        super().__init__(
            leader,
            None,
            store,
            keys,
            clock=self.clock,
            leader_url=str,
            crashed=self._failed,
            fences=fences,
            threads=threads,
            probe=_no_probe,
            keep_ages=keep_ages,
        )
        self.hub = self._direct = DirectHub(self, clock=lambda: self.clock.now() / 1e9)
        self.ledger = ledger
        self.changes = Changes()
        self.failure: SnapshotError | None = None
        self._keep = keep
        self._applied = applied
        self._proposed: deque[Propose] = deque()
        self._applying = False
        self._unwritten: Propose | None = None
        """The command that waits for room. Events are handled meanwhile, and later commands wait behind it."""

    def lead(self) -> None:
        """Begin the next term."""
        self.leadership_changed(leads=True, term=self.ledger.state.term + 1)

    def connect(
        self, received: Callable[[bytes], object], closed: Callable[[SnapshotError], object]
    ) -> DirectConnection:
        return self._direct.connect(received, closed)

    def lose(self, participant: str, cause: str = "its process has ended") -> None:
        """End a participant's session at once."""
        self.feed(ProcessEnded(session=self.ledger.state.participants[participant].session, cause=cause))

    def fail(self, error: SnapshotError) -> None:
        """End, and end all participants with this error."""
        self._crash(error)

    def feed(self, event: Event) -> None:
        """Give the machine an event, then apply the commands that it has proposed."""
        super().feed(event)
        # The ledger changes only while no event waits, so that the machine learns of each change first.
        if self._running or self._applying:
            return
        self._applying = True
        try:
            while self._proposed and not self._dead and self._unwritten is None:
                self._apply(self._proposed.popleft())
        except Exception as error:  # noqa: BLE001 - a driver's edge: a failed disk or a bug ends the participants
            self._crash(error)
        finally:
            self._applying = False
        self.changes.changed()

    @property
    def cleaning_waits(self) -> bool:
        """Whether a command waits that lets the collector free room. Any thread may ask."""
        waiting = (self._unwritten, *self._proposed.copy())
        return any(order is not None and order.command.kind in {"retain", "retire"} for order in waiting)

    def _submit(self, order: Propose) -> None:
        self._proposed.append(order)

    def _apply(self, order: Propose) -> None:
        try:
            entry = self._entry(order)
        except LimitExceeded as error:
            self.counts["refused"] += 1
            self.feed(CommandRefused(id=order.command.id, reason=str(error)))
            return
        write = self._keep(entry)
        if write is None:
            self._apply_kept(order, entry)
        else:
            self._unwritten = order
            self._spawn(self._apply_later(order, entry, write))

    async def _apply_later(self, order: Propose, entry: str, write: concurrent.futures.Future[bool]) -> None:
        await asyncio.wrap_future(write)
        self._unwritten = None
        self._apply_kept(order, entry)

    def _apply_kept(self, order: Propose, entry: str) -> None:
        result = parse_result(self.ledger.apply(entry))
        self._applied(entry, result)
        if armed():
            self.pass_applied(entry)
        self.command_applied(order.command.id, result)

    def _failed(self, error: BaseException) -> None:
        if not isinstance(error, SnapshotError):
            log.critical("the coordinator ends because of a defect", exc_info=error)
            error = Refused("internal", f"the coordinator has failed: {error!r}")
        self.failure = error
        self._direct.fail(error)
        self.changes.changed()


async def _no_probe(_: str) -> Found:
    return ""
