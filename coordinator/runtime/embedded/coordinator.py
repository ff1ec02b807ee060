"""The standard ledger, leader and driver, running inside a participant's process without Raft or a network.

As the only coordinator, it commits a command as soon as that is persisted. It dies together with its participants, so
they need no leases, and a handler may block the event loop for any length of time.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import secrets
from collections import deque
from typing import TYPE_CHECKING, Final

from coordinator.leader.events import CommandRefused, Event, ProcessEnded, Propose
from coordinator.leader.leader import Leader
from coordinator.ledger import Ledger, Result, parse_result
from coordinator.runtime.changes import Changes
from coordinator.runtime.driver import Clock, Driver
from coordinator.runtime.embedded.connections import DirectConnection, DirectHub
from protocol.control.embedded import COORDINATOR_ID
from protocol.errors import LimitExceeded, Refused, SnapshotError
from protocol.system.failpoints import armed

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from coordinator.leader.ages import Ages
    from coordinator.leader.collector import Pace
    from coordinator.leader.fences import Fence
    from coordinator.policy import PolicySettings
    from coordinator.runtime.participants.probes import ProbeResult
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
        policy: The initial policy of a new ledger.
        identity: The cluster identity of a new ledger.
        ages: The leader's event timestamps.
        fences: The stores and sinks to fence before a rollback.
        fork: The epoch from which a new ledger starts.
        keep: Persists an entry before it is applied. Blocks, but returns the pending write if the disk is full.
        applied: Called with each entry and its result.
        keep_ages: Persists `ages` for the next process. Blocks.
        threads: Creates thread pools, as in `Driver`.
        collects: The garbage collection schedule, as in `Leader`.

    Attributes:
        changes: Wakes waiters after each event.
        failure: The error that stopped the coordinator, if any.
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
        self.hub.task_asks = self._task_asked
        self.ledger = ledger
        self.changes = Changes()
        self.failure: SnapshotError | None = None
        self._keep = keep
        self._applied = applied
        self._proposed: deque[Propose] = deque()
        self._applying = False
        self._unwritten: Propose | None = None
        """The command waiting for disk space. Events are still handled, and later commands queue behind it."""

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
        """Stop, and fail all participants with this error."""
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
        except Exception as error:  # noqa: BLE001 - top-level handler: a failed disk or a bug ends the participants
            self._crash(error)
        finally:
            self._applying = False
        self.changes.changed()

    @property
    def cleaning_waits(self) -> bool:
        """Whether a pending command would let the collector free disk space. Thread-safe."""
        waiting = (self._unwritten, *self._proposed.copy())
        return any(proposal is not None and proposal.command.kind in {"retain", "retire"} for proposal in waiting)

    def _submit(self, proposal: Propose) -> None:
        self._proposed.append(proposal)

    def _apply(self, proposal: Propose) -> None:
        try:
            entry = self._entry(proposal)
        except LimitExceeded as error:
            self.counts["refused"] += 1
            self.feed(CommandRefused(id=proposal.command.id, reason=str(error)))
            return
        write = self._keep(entry)
        if write is None:
            self._apply_kept(proposal, entry)
        else:
            self._unwritten = proposal
            self._spawn(self._apply_later(proposal, entry, write))

    async def _apply_later(self, proposal: Propose, entry: str, write: concurrent.futures.Future[bool]) -> None:
        await asyncio.wrap_future(write)
        self._unwritten = None
        self._apply_kept(proposal, entry)

    def _apply_kept(self, proposal: Propose, entry: str) -> None:
        result = parse_result(self.ledger.apply(entry))
        self._applied(entry, result)
        if armed():
            self.pass_applied(entry)
        self.command_applied(proposal.command.id, result)

    def _failed(self, error: BaseException) -> None:
        if not isinstance(error, SnapshotError):
            log.critical("the coordinator is exiting because of an internal error", exc_info=error)
            error = Refused("internal", f"the coordinator has failed: {error!r}")
        self.failure = error
        self._direct.fail(error)
        self.changes.changed()


async def _no_probe(_: str) -> ProbeResult:
    return ""
