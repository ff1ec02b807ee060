"""I55: the history has each committed turn once, and marks those that a rollback has undone.

The oracle notes the turns and cuts of each *line*: the processes that go on from one log of turns, or else one process. It takes
nothing from the product's records but agent, turn and incarnation.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from protocol.history.reader import HistoryReader
from protocol.history.records import COMMITTED
from protocol.storage.listing import list_sizes
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.agents.host import Turn
    from participant.runtime.driver import Driver
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife


@dataclass(slots=True)
class _Happened:
    life: ParticipantLife
    agent: str
    turn: bytes
    """Empty: the agent was forgotten."""
    logged: int = 1 << 62
    """The record up to which a log must be replayed to have it."""
    lost: bool = False
    """A crash has taken it from the log, so it never was."""


@dataclass
class _Line:
    after: int
    """The newest epoch that had been started when it began."""
    happened: list[_Happened] = field(default_factory=list)
    cuts: dict[int, int] = field(default_factory=dict)
    """Epoch -> how much had happened before it."""
    cut_by: dict[int, ParticipantLife] = field(default_factory=dict)
    flushed: int = 0


class TurnHistory:
    """Follows all turns of a run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._lines: dict[tuple[int, int], _Line] = {}
        """By incarnation and first session."""
        self._of: dict[ParticipantLife, _Line] = {}
        self._replayed: dict[str, int] = {}
        """Participant -> the last record that all replays of its log have found, since its agents last started."""
        self._order: list[_Happened] = []
        self.began_from: dict[int, int] = {}
        """Incarnation -> its epoch."""

    def watch(self, life: ParticipantLife, driver: Driver) -> None:
        """Learn of each commit in this process."""
        committed = driver.scheduler._committed  # noqa: SLF001 - observers are told only of turns that send

        def watched(runner: Any, turn: Turn, *more: Any, **how: Any) -> None:  # noqa: ANN401 - the method's own
            self.note(life, turn.envelope.target, turn.envelope.turn_id)
            committed(runner, turn, *more, **how)

        vars(driver.scheduler)["_committed"] = watched

    def note(self, life: ParticipantLife, agent: str, turn: bytes) -> None:
        """A turn has committed. Without one: the agent is forgotten."""
        if life in self._of:
            self._order.append(_Happened(life, agent, turn))
            self._of[life].happened.append(self._order[-1])

    def replayed(self, life: ParticipantLife, number: int) -> None:
        """A process has found its log up to this record. It may end early, and leave others under the next numbers."""
        self._replayed[life.name] = min(number, self._replayed.get(life.name, number))

    def begins(self, life: ParticipantLife, *, resumed: bool) -> None:
        """The agents of a process start. Nothing counts of one that goes on from a log that a later process has."""
        if life.ghost.superseded:
            return
        newest = max(self._cluster.oracles.history.started, default=0)
        line = self._lines.setdefault((life.ghost.incarnation, life.ghost.line), _Line(newest))
        replayed = self._replayed.pop(life.name, 0)
        if resumed:
            for each in line.happened:
                each.lost |= each.logged > replayed
            self._of = {other: each for other, each in self._of.items() if each is not line}
            line.flushed = len(line.happened)
        self._of[life] = line

    def flushed(self, life: ParticipantLife, number: int) -> None:
        """All so far is in the log, up to this record."""
        if (line := self._of.get(life)) is not None:
            for each in line.happened[line.flushed :]:
                each.logged = number
            line.flushed = len(line.happened)

    def cut(self, life: ParticipantLife, epoch: int) -> None:
        """A process has cut."""
        if (line := self._of.get(life)) is not None:
            line.cuts[epoch], line.cut_by[epoch] = len(line.happened), life

    def judge_end(self) -> None:
        """Compare with what a reader finds. Raises `Violation`."""
        cluster, epochs = self._cluster, self._cluster.oracles.history
        until, incarnation = {epochs.incarnation: 1 << 62}, epochs.incarnation
        while self.began_from.get(incarnation) in epochs.started:
            epoch = self.began_from[incarnation]
            incarnation = epochs.started[epoch].incarnation
            until[incarnation] = epoch
        # What is known of each: its incarnation, whether it stands, and whether the store must have it.
        known: dict[int, tuple[int, bool, bool]] = {}
        last_stored = {life: at for at, life in self._stored()}
        for (incarnation, _), line in self._lines.items():
            reach = until.get(incarnation, 0)
            # A line that is older than the epoch and not in it had left by then, and the rollback undoes nothing of it.
            stands = line.cuts.get(reach, len(line.happened) if line.after < reach else 0)
            stored = max((count for epoch, count in line.cuts.items() if self._is_committed(epoch)), default=0)
            for at, each in enumerate(line.happened):
                # A process that has lived through a rollback stores what it did before with its next epoch.
                due = at < stored or last_stored.get(each.life, 0) > incarnation
                # Damage before an own checkpoint loses records of the history, while their turns stand.
                due &= not (cluster.options.checkpoint_bytes and cluster.disk_of(each.life.name).ever_harmed)
                known[id(each)] = incarnation, at < stands or incarnation == epochs.incarnation, due
        must: dict[str, Counter[tuple[int, bytes, bool]]] = {}
        may: dict[str, Counter[tuple[int, bytes, bool]]] = {}
        for each in (each for each in self._order if not each.lost):
            incarnation, stands, due = known[id(each)]
            if each.turn:
                may.setdefault(each.agent, Counter())[incarnation, each.turn, not stands] += 1
                must.setdefault(each.agent, Counter())[incarnation, each.turn, not stands] += due
            else:
                # It may have been purged before a rollback undid that.
                must[each.agent] = Counter()
                if stands and due:
                    may[each.agent] = Counter({key: 1 for key in may.get(each.agent, ()) if key[0] > incarnation})
        leader = cluster.log.leader
        links = {} if leader is None else leader.ledger.lineage.ancestry.links()
        for agent in sorted(may)[:: 1 + len(may) // 16]:
            reader = HistoryReader(cluster.store.now, list_sizes, links)
            records = [each for each in reader.of_agent(agent, before=0, limit=1 << 30)[0] if each.outcome == COMMITTED]
            found = Counter((each.incarnation, each.message.turn_id, reader.line.undone(each)) for each in records)
            missing = (
                Counter() if any(key.startswith("history/") for key in cluster.store.spoiled.meant) else must[agent]
            )
            for wrong, how in ((found - may[agent], "has too often"), (missing - found, "lacks")):
                for incarnation, turn, undone in wrong:
                    what = f"{'undone' if undone else 'standing'} turn {turn.hex()} of incarnation {incarnation}"
                    raise Violation("I55", f"the history of {agent} {how} the {what}")
            if any(undone for _, _, undone in found):
                cluster.probes.hit("history.undone_turn")

    def _is_committed(self, epoch: int) -> bool:
        return self._cluster.oracles.history.states.get(epoch) == "committed"

    def _stored(self) -> list[tuple[int, ParticipantLife]]:
        """Each process that was in a committed epoch, with the incarnation, the oldest first."""
        return sorted(
            (
                (incarnation, life)
                for (incarnation, _), line in self._lines.items()
                for epoch, life in line.cut_by.items()
                if self._is_committed(epoch)
            ),
            key=lambda each: each[0],
        )
