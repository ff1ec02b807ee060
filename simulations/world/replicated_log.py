"""A model of the Raft log as coordinators see it: committed entries and a changing leader.

A proposal may be committed or lost, with or without a response to its proposer. It may be committed seconds later,
under the next leader, or twice. Every replica applies committed entries in order, at its own pace.

A new leader takes over only after applying all previously committed entries. A deposed leader finds out late. A
follower may give a stale leader hint. A replica that was unavailable may receive a snapshot instead of entries.

Replicas pass the production failpoints for journal writes, votes and compaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.ledger import parse_result
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from coordinator.ledger import Result
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.options import Options
    from simulations.world.event_queue import World
    from simulations.world.probes import Probes

ELECTION_NS: Final = 400 * MS
SUBMIT_NS: Final = 5 * SECOND
"""After this time without an answer the outcome of a proposal counts as unknown."""


class ReplicatedLog:
    """The log, and which coordinator leads."""

    def __init__(self, world: World, options: Options, probes: Probes) -> None:
        self._world = world
        self._options = options
        self._probes = probes
        self._random = stream(options.seed, "log")
        self.names = [f"c{number + 1}" for number in range(options.coordinators)]
        self.processes: dict[str, CoordinatorProcess] = {}
        self.entries: list[str] = []
        self.commands: list[dict[str, Any]] = []
        """The same entries, decoded, for readers that do not change them."""
        self._results: dict[str, Result] = {}
        self.term = 0
        self.leader: CoordinatorProcess | None = None
        self.isolated: dict[str, int] = {}
        """Coordinator -> number of partitions that cut it off from the others."""
        self.refuse = self.lose = self.silent = self.late = self.twice = 0
        """Probabilities, per 1,000 proposals, of each failure mode."""
        self.lag = 0
        """Greatest extra time until a follower applies an entry, ns."""
        self.stale = 0
        """Probability, per 1,000, that a leader hint names a random coordinator."""
        self.wants_snapshot: set[str] = set()
        """Replicas whose missing entries the others have compacted. Only looked up, never iterated."""
        self._election_due = False

    # --- elections ----------------------------------------------------------------------------------------------------

    def healthy(self, process: CoordinatorProcess) -> bool:
        """Whether this coordinator could lead or vote now."""
        return process.alive and process.asleep is None and not self.isolated.get(process.name)

    def _majority(self) -> list[CoordinatorProcess]:
        up = [
            self.processes[name] for name in self.names if name in self.processes and self.healthy(self.processes[name])
        ]
        return up if 2 * len(up) > len(self.names) else []

    def check_leader(self) -> None:
        """Schedule an election if there is no healthy leader."""
        leader = self.leader
        if (leader is None or not self.healthy(leader)) and not self._election_due:
            self._election_due = True
            self._world.after(ELECTION_NS + self._random.below(ELECTION_NS), self._random, self._elect, "")

    def depose(self) -> bool:
        """Elect another leader although the current one is healthy. The old one finds out after a delay."""
        others = [process for process in self._majority() if process is not self.leader]
        if self.leader is None or not others:
            return False
        self._elect(others[self._random.below(len(others))].name)
        return True

    def _elect(self, wanted: str) -> None:
        self._election_due = False
        if not wanted and self.leader is not None and self.healthy(self.leader):
            return
        for process in self._majority():
            process.point("journal.before_vote_sync")
        voters = self._majority()
        if not voters:
            return  # `check_leader` is called again when a coordinator comes back
        chosen = (
            next((process for process in voters if process.name == wanted), None)
            or voters[self._random.below(len(voters))]
        )
        old = self.leader
        self.term += 1
        self.leader = chosen
        self._probes.hit("log.elected")
        if old is not None and old is not chosen and old.alive:
            notice = self._random.below(2 * SECOND) if self._random.chance(1, 2) else 5 * MS
            self._world.after(notice, self._random, old.enter, old.lost_leadership, chosen.name, self.term)
        # In the same step, so that nothing is committed between catching up and leading.
        chosen.enter(chosen.became_leader, self.term, len(self.entries))
        for process in voters:
            if process is not chosen:
                self._world.after(10 * MS, self._random, process.enter, process.leader_known, chosen.name)

    # --- proposals ----------------------------------------------------------------------------------------------------

    def submit(self, process: CoordinatorProcess, text: str, identity: tuple[str, int]) -> None:
        """Propose a command with this id. The coordinator gets the answer as an event, or none."""
        process.cluster.oracles.busy.proposed(process, text)
        world = self._world
        random = self._random
        if self.isolated.get(process.name):
            self._give_up_later(process, identity)
            if random.chance(1, 2):
                self._probes.hit("log.late")
                world.after(random.below(8 * SECOND), random, self._append, text)
            return
        if self.leader is None or not self.healthy(self.leader) or not self._majority():
            if random.chance(1, 2):
                world.after(5 * MS, random, process.enter, process.command_refused, identity)
            else:
                self._give_up_later(process, identity)
            return
        draw = random.below(1000)
        for name in ("refuse", "lose", "silent", "late", "twice"):
            chances: int = getattr(self, name)
            if draw < chances:
                self._inject_failure(name, process, text, identity)
                return
            draw -= chances
        self._give_up_later(process, identity)
        world.after(self._latency_ns(), random, self._append, text)

    def result_of(self, answer: str) -> Result:
        """Decode a replica's response. The result is cached and shared, so callers must not modify it."""
        result = self._results.get(answer)
        if result is None:
            result = self._results[answer] = parse_result(answer)
        return result

    def _give_up_later(self, process: CoordinatorProcess, identity: tuple[str, int]) -> None:
        """Tell the proposer that the outcome is unknown if it has had no answer by now, as the real `submit` does."""
        self._world.after(SUBMIT_NS, self._random, process.enter, process.command_overdue, identity)

    def _latency_ns(self) -> int:
        return self._options.latency_ns + self._random.below(2 * MS)

    def _inject_failure(self, fate: str, process: CoordinatorProcess, text: str, identity: tuple[str, int]) -> None:
        world = self._world
        random = self._random
        self._probes.hit(f"log.{fate}")
        if fate == "refuse":
            world.after(2 * MS, random, process.enter, process.command_refused, identity)
            return
        if fate == "lose":
            self._give_up_later(process, identity)
            return
        world.after(random.below(6 * SECOND) if fate == "late" else self._latency_ns(), random, self._append, text)
        if fate == "twice":
            self._give_up_later(process, identity)
            world.after(self._latency_ns() + random.below(SECOND), random, self._append, text)
        elif fate in {"silent", "late"}:
            world.after(random.below(SECOND), random, process.enter, process.command_ambiguous, identity)

    def _append(self, text: str) -> None:
        if not self._majority():
            self._probes.hit("log.no_quorum")
            return  # there is no quorum to commit it
        self.entries.append(text)
        self.commands.append(msgspec.json.decode(text))
        index = len(self.entries)
        for name in self.names:
            process = self.processes.get(name)
            if process is None or not process.alive or self.isolated.get(name):
                continue
            lag = 0 if process is self.leader else self._random.below(3 * MS)
            if self.lag and process is not self.leader:
                lag += self._random.below(self.lag)
            self._world.after(lag, self._random, process.enter, process.entries_arrived, index)

    def hint(self, process: CoordinatorProcess) -> str:
        """Return the coordinator that this one believes to be the leader, or "" if it knows of none."""
        if self.isolated.get(process.name):
            return ""
        if self.stale and self._random.chance(self.stale, 1000):
            self._probes.hit("log.stale_hint")
            return self.names[self._random.below(len(self.names))]
        return self.leader.name if self.leader is not None and self.leader is not process else ""

    # --- partitions ---------------------------------------------------------------------------------------------------

    def isolate(self, name: str) -> None:
        """Cut a coordinator off from the others."""
        self.isolated[name] = self.isolated.get(name, 0) + 1
        self.check_leader()

    def rejoin(self, name: str) -> None:
        """End a partition: the coordinator catches up and learns who leads."""
        self.isolated[name] -= 1
        process = self.processes.get(name)
        if self.isolated[name] or process is None or not process.alive:
            self.check_leader()
            return
        if name in self.wants_snapshot and self.leader is not None and self.leader is not process:
            self.wants_snapshot.discard(name)
            self._world.after(self._latency_ns(), self._random, process.enter, process.install, self.leader)
        self._world.after(self._latency_ns(), self._random, process.enter, process.apply_through, len(self.entries))
        if self.leader is not None and self.leader is not process:
            self._world.after(
                20 * MS, self._random, process.enter, process.lost_leadership, self.leader.name, self.term
            )
        self.check_leader()

    def started(self, process: CoordinatorProcess) -> None:
        """Register a started or restarted coordinator, and let it catch up."""
        self.processes[process.name] = process
        self._world.after(self._latency_ns(), self._random, process.enter, process.apply_through, len(self.entries))
        if self.leader is not None and self.leader.alive and self.leader is not process:
            self._world.after(20 * MS, self._random, process.enter, process.leader_known, self.leader.name)
        self.check_leader()

    def heal(self) -> None:
        """End all faults."""
        self.refuse = self.lose = self.silent = self.late = self.twice = self.lag = self.stale = 0
        self.wants_snapshot.clear()
        for name, count in list(self.isolated.items()):
            for _ in range(count):
                self.rejoin(name)
        self.check_leader()
