"""A deterministic simulation of a Raft group: a virtual clock and network, a disk per member, and a seeded schedule.

The network behaves like TCP: each direction of a connection is ordered and lossless, but messages in transit are lost
when the link is cut or an endpoint crashes. The seed decides which coordinator ticks, which message is delivered, and
how time advances.

Invariants at all times (`check`): of any two applied sequences, one is a prefix of the other; no command is applied
twice; and no term has two leaders. At the end, all coordinators must have caught up and applied every acknowledged
command. Faults in a minority of followers must not cause an election.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import shutil
import tempfile
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pysyncobj.syncobj

from coordinator.runtime.raft.journal import JournalPoisoned
from simulations.components.raft.members import GuardedMember, SimulatedMember, StockMember
from simulations.components.raft.prng import Prng
from simulations.world.storage.log_disk import ProcessDied, SimulatedFiles

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

STEP_SECONDS = (0.0005, 0.002, 0.01)
HEALED_STEPS_MAX = 60_000
ROUND_SECONDS = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """One kind of schedule. Probabilities are per step, in ten thousandths."""

    size: int = 3
    guarded: bool = True
    """Whether pysyncobj runs inside our safety wrapper, rather than unmodified (stock)."""
    steps_min: int = 300
    steps_max: int = 1500
    crash_leader_at_end: bool = True
    """Permanently kill the leader after the fault phase: the simplest way to make the stock library lose commands."""
    link_faults: int = 0
    crashes: int = 0
    """Crash of a coordinator (a quorum stays up); half of them lose power, and half die inside a file operation."""
    restarts: int = 0
    sync_errors: int = 0
    wipes: bool = False
    """Half of the restarts find an empty disk and rejoin, if nobody else is rejoining."""
    compact_entries: int = 10**9
    bad_minority: bool = False
    """Start with faults in a minority of followers of an otherwise healthy group. The leader must keep its term."""
    world: Callable[[int, Options], World] = lambda seed, options: World(seed, options)  # noqa: PLW0108 - it is defined below
    voters_min: int = 1
    """The minimum number of voters that a `ChangingWorld` keeps."""


@dataclass(slots=True, kw_only=True)
class Outcome:
    """The outcome of a schedule. `violations` is empty if all is well."""

    seed: int
    submitted: int = 0
    acknowledged: int = 0
    steps: int = 0
    term: int = 0
    crashes: int = 0
    wipes: int = 0
    changes: int = 0
    guards: dict[str, int] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    sequences: dict[str, list[int]] = field(default_factory=dict)


class World:
    """The world of one schedule. Use it as ``with simulated_library(world): ...`` or call `run_schedule`."""

    def __init__(self, seed: int, options: Options, machines: int = 0) -> None:
        self.options = options
        self.prng = Prng(seed)
        self.now = 1000.0
        self.names = [f"c{number}" for number in range(1, (machines or options.size) + 1)]
        self.outcome = Outcome(seed=seed)
        self.members: dict[str, SimulatedMember] = {}
        self._links: dict[tuple[str, str], bool] = {}
        self._queues: dict[tuple[str, str], deque[Any]] = {
            (a, b): deque() for a in self.names for b in self.names if a != b
        }
        self.stalled: set[tuple[str, str]] = set()
        """Directions in which `round` delivers nothing, as with total packet loss on an open connection."""
        self._disks = {name: SimulatedFiles(Prng(seed * 1000 + n)) for n, name in enumerate(self.names)}
        self._folder: Path | None = None
        self._acknowledged: dict[int, None] = {}
        self._leaders: dict[int, str] = {}
        self._rejoining = dict.fromkeys(self.names, False)
        self._needs_folder = not options.guarded and options.restarts > 0

    # Start, crash and restart.

    def open(self) -> None:
        """Start all coordinators and connect them."""
        if self._needs_folder:
            self._folder = Path(tempfile.mkdtemp(prefix="raft-simulation-"))
        for name in self.names:
            self.members[name] = self._make(name)
        for a, b in self._pairs():
            self.link(a, b, up=True)

    def close(self) -> None:
        """End all coordinators."""
        for member in self.members.values():
            member.end()
        self.members.clear()
        if self._folder is not None:
            shutil.rmtree(self._folder)

    def crash(self, name: str, *, power: bool) -> None:
        """Crash `name`. Its messages on their way are lost."""
        self.outcome.crashes += 1
        member = self.members.pop(name)
        self._collect(member)
        for other in self.names:
            if other != name:
                self.link(name, other, up=False)
        member.end()
        disk = self._disks[name]
        disk.die_at = None
        disk.fail_next_sync = 0
        if power:
            disk.lose_power()

    def restart(self, name: str) -> None:
        """Restart `name` from its disk. Refusing to start after an ordinary crash is a violation."""
        if self.options.wipes and not any(map(self._is_rejoining, self.names)) and self.prng.chance(1, 2):
            self._disks[name].wipe()
            self._rejoining[name] = True
            self.outcome.wipes += 1
        while True:
            try:
                self.members[name] = self._make(name)
                break
            except ProcessDied:
                self._disks[name].die_at = None
        for other in self.names:
            if other in self.members and other != name:
                self.link(name, other, up=True)

    def link(self, a: str, b: str, *, up: bool) -> None:
        """Connect or cut two coordinators."""
        key = (min(a, b), max(a, b))
        if up == self._links.get(key, False):
            return
        if up and not (a in self.members and b in self.members):
            return
        self._links[key] = up
        self._queues[a, b].clear()
        self._queues[b, a].clear()
        for local, remote in ((a, b), (b, a)):
            if local in self.members:
                if up:
                    self.members[local].connected(remote, rejoining=self._is_rejoining(remote))
                else:
                    self.members[local].disconnected(remote)

    def heal(self, *, without: str | None) -> None:
        """End all faults: start and connect all coordinators except `without`."""
        for name in self.names:
            self._disks[name].die_at = None
            self._disks[name].fail_next_sync = 0
            if name not in self.members and name != without:
                self.restart(name)
        for a, b in self._pairs():
            self.link(a, b, up=True)

    # Steps.

    def step(self, *, submit: bool, faults: bool) -> None:
        """Carry out one random step."""
        self.now += self.prng.pick(STEP_SECONDS)
        self.outcome.steps += 1
        if faults and self._fault():
            return
        draw = self.prng.below(100)
        if submit and draw < 22:
            leaders = [name for name, member in self.members.items() if member.raft._isLeader()]  # noqa: SLF001
            if leaders:
                self.outcome.submitted += 1
                self.members[self.prng.pick(leaders)].submit(self.outcome.submitted)
        elif draw < 52:
            self._run(self.prng.pick(sorted(self.members)), None)
        else:
            waiting = [key for key, queue in self._queues.items() if queue]
            if waiting:
                source, target = self.prng.pick(waiting)
                self._run(target, (source, self._queues[source, target].popleft()))

    def round(self) -> None:
        """Tick all coordinators and deliver all messages, as with fast machines and a fast network."""
        self.now += ROUND_SECONDS
        self.outcome.steps += 1
        for name in sorted(self.members):
            self._run(name, None)
        for (source, target), queue in self._queues.items():
            while queue and (source, target) not in self.stalled:
                self._run(target, (source, queue.popleft()))

    def check(self) -> None:
        """Record violations of the invariants that must hold at every moment."""
        if self.outcome.violations:
            return
        longest = max((member.applied for member in self.members.values()), key=len)
        if len(set(longest)) != len(longest):
            self._violated("a command was applied twice")
        for name, member in self.members.items():
            if member.applied != longest[: len(member.applied)]:
                self._violated(f"{name} applied another sequence")
        for name, member in self.members.items():
            if member.raft._isLeader():  # noqa: SLF001 - the library's own name
                term = member.raft.raftCurrentTerm
                if self._leaders.setdefault(term, name) != name:
                    self._violated(f"term {term} has two leaders")

    def settled(self) -> bool:
        """Whether all coordinators have applied all entries."""
        indexes = {member.raft.raftLastApplied for member in self.members.values()}
        return len(indexes) == 1 and any(
            member.raft._isLeader()  # noqa: SLF001 - the library's own name
            and member.raft.raftLastApplied == member.raft.raftCommitIndex == last(member)
            for member in self.members.values()
        )

    def may_lose(self, leader: str) -> bool:
        """Return whether the group is expected to survive the loss of this leader."""
        return True

    def finish(self) -> Outcome:
        """Record violations of the invariants that must hold at the end."""
        outcome = self.outcome
        for member in self.members.values():
            self._collect(member)
        self.check()
        outcome.acknowledged = len(self._acknowledged)
        outcome.term = max(int(member.raft.raftCurrentTerm) for member in self.members.values())
        for name, member in self.members.items():
            outcome.sequences[name] = list(member.applied)
            applied = set(member.applied)
            lost = [number for number in self._acknowledged if number not in applied]
            if lost:
                self._violated(f"{name} lost {len(lost)} acknowledged commands, {lost[0]} first")
        return outcome

    # Private methods.

    def _make(self, name: str) -> SimulatedMember:
        if not self.options.guarded:
            return StockMember(name, self.names, self._post, self._folder)
        return GuardedMember(
            name,
            self.names,
            self._post,
            self._disks[name],
            lambda: self.now,
            self.options.compact_entries,
            rejoin=self._rejoining[name],
        )

    def _post(self, source: str, target: str, message: Any) -> None:  # noqa: ANN401 - each kind has its own form
        if self._links.get((min(source, target), max(source, target)), False):
            self._queues[source, target].append(message)

    def _deliver_from(self, name: str) -> None:
        """Before a coordinator dies in a write, what it has sent may arrive. Its disk may lack these entries."""
        for target in self.names:
            if target != name and self.prng.chance(2, 3):
                while self._queues[name, target]:
                    self._run(target, (name, self._queues[name, target].popleft()), dying=True)

    def _run(self, name: str, arrived: tuple[str, Any] | None, *, dying: bool = False) -> None:
        member = self.members[name]
        try:
            if arrived is None:
                member.tick()
            else:
                member.receive(*arrived)
        except ProcessDied:
            if not dying:  # otherwise it could send to the member that is already crashing
                self._deliver_from(name)
            self.crash(name, power=self.prng.chance(1, 2))
            return
        except JournalPoisoned:
            self.crash(name, power=False)
            return
        self._collect(member)

    def _collect(self, member: SimulatedMember) -> None:
        for number in member.acknowledged:
            self._acknowledged[number] = None
        member.acknowledged.clear()
        if isinstance(member, GuardedMember):
            for rule, count in member.raft.guards.counts.items():
                self.outcome.guards[rule] = self.outcome.guards.get(rule, 0) + count
                member.raft.guards.counts[rule] = 0

    def _fault(self) -> bool:
        draw = self.prng.below(10_000)
        options = self.options
        if draw < options.link_faults:
            a, b = self.prng.pick(self._pairs())
            self.link(a, b, up=self.prng.chance(3, 5))
            return True
        draw -= options.link_faults
        doomed = sum(self._is_doomed(name) for name in self.members)
        spare = len(self.members) - doomed > len(self.names) // 2 + 1
        if draw < options.crashes:
            if spare:
                self._inject_crash(self.prng.pick(sorted(self.members)))
            return True
        draw -= options.crashes
        if draw < options.restarts:
            down = [name for name in self.names if name not in self.members]
            if down:
                self.restart(self.prng.pick(down))
            return True
        draw -= options.restarts
        if draw < options.sync_errors:
            if spare and options.guarded:
                self._disks[self.prng.pick(sorted(self.members))].fail_next_sync = errno.EIO
            return True
        return False

    def _inject_crash(self, name: str) -> None:
        disk = self._disks[name]
        if self.options.guarded and self.prng.chance(1, 2):
            disk.die_at = disk.operations + self.prng.between(1, 8)
        else:
            self.crash(name, power=self.prng.chance(1, 2))

    def _is_rejoining(self, name: str) -> bool:
        """Return whether a member is catching up after losing its disk. If it is down, use the last known value."""
        member = self.members.get(name)
        if isinstance(member, GuardedMember):
            self._rejoining[name] = member.raft.journal.rejoining
        return self._rejoining[name]

    def _is_doomed(self, name: str) -> bool:
        return self._disks[name].die_at is not None or bool(self._disks[name].fail_next_sync)

    def _pairs(self) -> list[tuple[str, str]]:
        return [(a, b) for n, a in enumerate(self.names) for b in self.names[n + 1 :]]

    def _violated(self, description: str) -> None:
        self.outcome.violations.append(f"step {self.outcome.steps}: {description}")


def last(member: SimulatedMember) -> int:
    """Index of the last entry of a member's log."""
    from coordinator.runtime.raft.pinned import log_of

    index: int = log_of(member.raft)[-1][1]
    return index


@contextlib.contextmanager
def simulated_library(world: World) -> Iterator[None]:
    """A context in which the library uses the world's clock and random numbers."""
    module = pysyncobj.syncobj
    real_clock = module.monotonicTime
    real_random = module.random
    disabled = logging.root.manager.disable
    module.monotonicTime = lambda: world.now
    module.random = Prng(world.outcome.seed ^ 0x5EED)
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        module.monotonicTime = real_clock
        module.random = real_random
        logging.disable(disabled)


def run_schedule(seed: int, options: Options) -> Outcome:
    """Run one schedule and check its invariants."""
    world = options.world(seed, options)
    with simulated_library(world):
        try:
            world.open()
            return _run_phases(world)
        finally:
            world.close()


def _disrupt_minority(world: World) -> None:
    """Temporarily block, partition or crash a minority of followers, and check that the term does not change."""
    prng = world.prng
    while not world.settled():
        world.round()
    (leader,) = (name for name, member in world.members.items() if member.raft.leads)
    raft = world.members[leader].raft
    term = raft.raftCurrentTerm
    for _ in range(4):
        followers = [name for name in world.names if name != leader]
        faults = []
        for _ in range(world.options.size // 2):
            name = prng.pick(followers)
            fault = prng.pick(("deaf", "deaf to the leader", "cut off", "down"))
            followers.remove(name)
            faults.append(f"{name} was {fault}")
            others = [leader] if fault == "deaf to the leader" else [peer for peer in world.names if peer != name]
            world.stalled.update((other, name) for other in others)
            if fault == "cut off":
                world.stalled.update((name, other) for other in others)
            elif fault == "down":
                world.crash(name, power=True)
        busy = prng.chance(1, 2)  # Without new entries, the follower's log is as good as the leader's.
        for _ in range(prng.between(20, 120)):
            if busy and prng.chance(1, 10):
                world.outcome.submitted += 1
                world.members[leader].submit(world.outcome.submitted)
            world.round()
        world.stalled.clear()
        world.heal(without=None)
        for _ in range(10):
            world.round()
        if not raft.leads or raft.raftCurrentTerm != term:
            world.outcome.violations.append(f"step {world.outcome.steps}: {leader} was unseated: {', '.join(faults)}")
            return


def _run_phases(world: World) -> Outcome:
    options = world.options
    if options.bad_minority:
        _disrupt_minority(world)
    for step in range(world.prng.between(options.steps_min, options.steps_max)):
        world.step(submit=True, faults=True)
        if step % 20 == 0:
            world.check()
    crashed_leader = None
    if options.crash_leader_at_end:
        leaders = [name for name, member in world.members.items() if member.raft._isLeader()]  # noqa: SLF001
        if leaders:
            crashed_leader = max(leaders, key=lambda name: int(world.members[name].raft.raftCurrentTerm))
            if world.may_lose(crashed_leader):
                world.crash(crashed_leader, power=True)
            else:
                crashed_leader = None
    world.heal(without=crashed_leader)
    for step in range(HEALED_STEPS_MAX):
        world.step(submit=False, faults=False)
        if step % 100 == 99:
            world.check()
            if world.outcome.violations or (world.settled() and step > 1000):
                break
    else:
        world.outcome.violations.append("not settled: the group did not catch up after all faults had ended")
    return world.finish()
