"""A simulated leader that runs only the garbage collector. It may be killed or paused between any two store requests.

Jobs are generators that yield how long to wait, in virtual nanoseconds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.collector import Collector
from coordinator.leader.collector_jobs import Delete, Repack
from coordinator.leader.context import LeaderContext
from coordinator.leader.events import Answer, JobEnded, Propose, RoundEnded, RunJob
from coordinator.ledger import LeadCommand, Ledger, encode_command, parse_result
from coordinator.runtime.collector.work import StoreWork
from protocol.ids import Instant

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.ledger import Command
    from simulations.components.retention.world import StorageWorld


class LeaderProcess:
    """Becomes leader when it is created. Once deposed, it keeps a stale copy of the ledger."""

    def __init__(self, world: StorageWorld) -> None:
        self._world = world
        term = world.ledger.state.term + 1
        world.apply(LeadCommand(coordinator="c"), term=term)
        self._context = LeaderContext(world.ledger, client=f"c.{term}", lease_ns=1)
        self._context.term = term
        self.collector = Collector(self._context, world.pace, lambda: world.bucket.full, lambda: None)
        self.collector.begin(Instant(world.now))
        self._work = StoreWork(world.bucket, repack_bytes_min=0)
        self._wakes_at = 0
        self._timer = 0
        self._leads = self.alive = True

    def sleep(self, until: int) -> None:
        """Pause until `until` with a frozen copy of the ledger, unaware that another leader takes over."""
        self._wakes_at = until
        self._context.ledger = Ledger("sim")
        self._context.ledger.load(self._world.ledger.dump())

    def step(self) -> None:
        """Advance the collector's state machine, and execute its effects."""
        world = self._world
        if self._leads and self.alive and world.now >= self._wakes_at:
            self.collector.reconcile(Instant(world.now))
            for due in self.collector.next_instant():
                if world.leader is self and not world.now < self._timer <= due:
                    self._timer = due
                    world.after(due - world.now, self.step)
        for effect in self._context.take_effects():
            if isinstance(effect, RunJob):
                world.spawn(self._run(effect))
                if isinstance(effect.job, Delete | Repack):
                    world.maybe_depose(self)
            elif isinstance(effect, Propose):
                world.spawn(self._propose(effect.command))
            elif isinstance(effect, Answer):
                world.answers[effect.request] = effect.result
            elif isinstance(effect, RoundEnded):
                world.counts["rounds" if effect.result["ok"] else "failed rounds"] += 1

    def _pause(self) -> Iterator[int]:
        world = self._world
        yield world.delay()
        if world.now < self._wakes_at:
            world.counts["jobs that slept"] += 1
            yield self._wakes_at - world.now

    def _run(self, command: RunJob) -> Iterator[int]:
        steps = self._work.steps(command.job)
        while True:
            yield from self._pause()
            if not self.alive:
                self._world.counts["jobs killed"] += 1
                return
            try:
                next(steps)
            except StopIteration as end:
                self.collector.job_ended(JobEnded(number=command.number, outcome=end.value), Instant(self._world.now))
                self.step()
                return

    def _propose(self, command: Command) -> Iterator[int]:
        world = self._world
        yield 10 * world.delay()
        result = parse_result(world.ledger.apply(encode_command(command, at=world.now)))
        world.counts[f"retire: {result.get('code', 'done')}"] += 1
        world.oracle.retired()
        yield from self._pause()
        self._context.proposals.applied(command.id)
        if result.get("code") == "stale-term":
            self._leads = False
            self.collector.end()
        else:
            self.collector.retired(result, Instant(world.now))
        self.step()
