"""I55: the history has each committed turn once, and marks those that a rollback has undone.

The oracle notes the turns and cuts of each *line*: the processes that go on from one log of turns, or else one process. It takes
nothing from the product's records but agent, turn and incarnation.

An epoch waits for its records, but only for a time. In a healed world the store gets those that still wait, and if it refuses
them for ever, an alert says so. Records of committed turns may be lost only if their process ended while the store did
not take them, although their epoch had waited as long as it must.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from protocol.control.alerts import INCOMPLETE_HISTORY
from protocol.epochs.digests import HISTORY_PREFIX
from protocol.history.names import segments_in
from protocol.history.reader import HistoryReader, hidden_by, is_hidden
from protocol.history.records import COMMITTED, FORGOTTEN, WAITING, Line
from protocol.history.segments import Segment
from protocol.limits import UPLOAD_RETRY_NS
from protocol.storage.listing import list_sizes
from simulations.oracles.stored.history_ends import StepEnds
from simulations.oracles.stored.task_list import check_task_list
from simulations.world.event_queue import SECOND
from simulations.world.storage.store_view import StoreView
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from participant.agents.hosting.turn import Turn
    from participant.runtime.lifecycle.driver import Driver
    from participant.runtime.persistence.disk.turn_base import Recovered
    from protocol.ports import ObjectStore
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife

_CAUGHT_UP_NS: Final = 120 * SECOND
"""Several times what a put gets before it is made again."""
_Turns = Counter[tuple[int, bytes, bool]]
"""Incarnation, turn, and whether it is undone."""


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


@dataclass(slots=True)
class _Puts:
    """How one process fares with the store."""

    open: bool = False
    """A put of records is under way, or the last one has failed."""
    late_until: int = -1
    """An epoch has waited in vain. Later ones need not wait until this instant, at which a put has succeeded."""
    cuts: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Epoch -> the instant of its cut, and the earliest at which it may go on without its records."""
    without: set[int] = field(default_factory=set)
    """The epochs that have rightly gone on without."""
    at_risk: dict[int, list[_Happened]] = field(default_factory=dict)
    """For those since the last epoch that had all: what happened between that one and their cuts."""


@dataclass
class _Line:
    after: int
    """The newest epoch that had been started when it began."""
    happened: list[_Happened] = field(default_factory=list)
    cuts: dict[int, int] = field(default_factory=dict)
    """Epoch -> how much had happened before it."""
    cut_by: dict[int, ParticipantLife] = field(default_factory=dict)
    flushed: int = 0
    awaited: int = 0
    """So much had happened before the newest cut whose epoch has waited for its records."""


class TurnHistory:
    """Follows all turns of a run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._lines: dict[tuple[int, int], _Line] = {}
        """By incarnation and first session."""
        self._of: dict[ParticipantLife, _Line] = {}
        self._replayed: dict[str, int] = {}
        """Participant -> the last record that all replays of its log have found, since its agents last started."""
        self._found: dict[ParticipantLife, int] = {}
        """Process -> the last record that its own replay has found. It counts if a twin has started the agents since."""
        self._raced: set[ParticipantLife] = set()
        """Processes whose replay counts only once they have written."""
        self._puts: dict[ParticipantLife, _Puts] = {}
        self._order: list[_Happened] = []
        self._ends = StepEnds(cluster)
        self._waited: dict[tuple[ParticipantLife, int], list[tuple[str, bytes]]] = {}
        """Process and epoch -> the agents and turns of tasks that waited for a person at its cut."""
        self.began_from: dict[int, int] = {}
        """Incarnation -> its epoch."""

    def watch(self, life: ParticipantLife, driver: Driver) -> None:
        """Learn of each commit in this process, and of each put of its records."""
        if driver.steps is not None:
            self._ends.watch(driver.steps)
        committed = driver.scheduler._committed  # noqa: SLF001 - observers are told only of turns that send

        def watched(runner: Any, turn: Turn, *more: Any, **how: Any) -> None:  # noqa: ANN401 - the method's own
            self.note(life, turn.envelope.target, turn.envelope.turn_id)
            committed(runner, turn, *more, **how)

        vars(driver.scheduler)["_committed"] = watched
        attempt, puts = driver.history._attempt, self._puts.setdefault(life, _Puts())  # noqa: SLF001 - no store sees a put that hangs

        async def attempted(through: tuple[int, int], seconds: float) -> None:
            puts.open = True
            await attempt(through, seconds)
            if driver.history._has_stored(through) or not driver.lifetime.closed:  # noqa: SLF001 - a fenced process puts nothing
                puts.open, puts.late_until = False, min(puts.late_until, life.now)

        vars(driver.history)["_attempt"] = attempted

    def note(self, life: ParticipantLife, agent: str, turn: bytes) -> None:
        """A turn has committed. Without one: the agent is forgotten."""
        if life in self._of:
            self._order.append(_Happened(life, agent, turn))
            self._of[life].happened.append(self._order[-1])

    def replayed(self, life: ParticipantLife, number: int, recovered: Recovered | None) -> None:
        """A process has found its log up to this record. It may end early, and leave others under the next numbers."""
        if self._cluster.fleet.has_lost_log(life.ghost):
            return  # the process that has taken it may have begun already, and this one writes nothing more
        if recovered is None:
            return  # it goes on from no log, and another process may still begin one
        self._found[life] = number
        # Records that came while it read may keep it from writing. Then it ends, and the next process finds them.
        if self._cluster.ghost.turns.is_raced(life.ghost):
            self._raced.add(life)
        else:
            self._log_ends(life)

    def claimed(self, life: ParticipantLife) -> None:
        """A process has written a record of its own behind what it has found."""
        if life in self._raced:
            self._log_ends(life)

    def _log_ends(self, life: ParticipantLife) -> None:
        number = self._found[life]
        self._replayed[life.name] = min(number, self._replayed.get(life.name, number))

    def begins(self, life: ParticipantLife, *, resumed: bool) -> None:
        """The agents of a process start. Nothing counts of one that goes on from a log that a later process has."""
        if life.ghost.superseded:
            return
        newest = max(self._cluster.oracles.history.started, default=0)
        line = self._lines.setdefault((life.ghost.incarnation, life.ghost.line), _Line(newest))
        replayed = self._replayed.pop(life.name, self._found.get(life, 0))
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

    def cut(self, life: ParticipantLife, epoch: int, deadline: int) -> None:
        """A process has cut."""
        if (line := self._of.get(life)) is not None:
            line.cuts[epoch], line.cut_by[epoch] = len(line.happened), life
            self._puts[life].cuts[epoch] = life.now, life.now + min(UPLOAD_RETRY_NS, (deadline - life.now) // 2)
            hosts = () if life.driver is None else life.driver.core.roster.hosts
            self._waited[life, epoch] = [
                (host.id, host.mailbox[0][0].turn_id)
                for host in hosts
                if host.parked or (host.turn and any(each.answer is not None for each in host.questions.values()))
                if host.history is not None and host.mailbox[0][0].origin
            ]

    def reported(self, life: ParticipantLife, epoch: int) -> None:
        """A process calls its part of an epoch durable."""
        line = self._of.get(life)
        if line is None or line.cut_by.get(epoch) is not life:
            return
        puts = self._puts[life]
        cut_at, long_enough = puts.cuts.pop(epoch)
        if puts.open and life.now >= long_enough:
            puts.late_until = 1 << 62
        if puts.late_until >= cut_at:
            self._cluster.probes.hit("history.left_behind")
            puts.without.add(epoch)
            puts.at_risk[epoch] = line.happened[line.awaited : line.cuts[epoch]]
        else:
            puts.at_risk = {later: each for later, each in puts.at_risk.items() if later > epoch}
            line.awaited = max(line.awaited, line.cuts[epoch])

    def judge_end(self) -> None:
        """Compare with what a reader finds. Raises `Violation`."""
        cluster, epochs = self._cluster, self._cluster.oracles.history
        if cluster.options.history_refused:
            self._demand_told()
            return
        self._demand_caught_up()
        ended_with = {
            id(each)
            for life, puts in self._puts.items()
            for epoch, happened in puts.at_risk.items()
            if not life.alive and puts.open and self._is_committed(epoch)
            for each in happened
        }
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
                due &= id(each) not in ended_with
                known[id(each)] = incarnation, at < stands or incarnation == epochs.incarnation, due
        must: dict[str, _Turns] = {}
        may: dict[str, _Turns] = {}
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
        # Each agent costs a pass over all segments, so a large world is judged by a sample.
        for agent in sorted(may)[:: 1 + len(may) // 16]:
            self._compare(agent, must[agent], may[agent])
        if not any(key.startswith(HISTORY_PREFIX) for key in cluster.store.spoiled.meant):
            self._judge_contents()

    def _judge_contents(self) -> None:
        """What the records say of steps and of tasks."""
        store, leader = self._cluster.store.now, self._cluster.log.leader
        links = {} if leader is None else leader.ledger.lineage.ancestry.links()
        segments = [Segment(store, each) for each in segments_in(list_sizes(store, HISTORY_PREFIX))]
        records = [turn for each in segments for block in range(len(each.spans)) for turn in each.turns(block)]
        line = Line([links, *(each.links for each in segments)])
        self._ends.judge(records, line)
        hidden = hidden_by((each for each in records if each.outcome == FORGOTTEN), line)
        check_task_list(store, links, [each for each in records if not (line.undone(each) or is_hidden(each, hidden))])
        noted = {each.message.turn_id for each in records if each.outcome == WAITING}
        forgotten = {each.agent for each in self._order if not each.turn}
        for (life, epoch), waited in self._waited.items():
            for agent, turn in waited if self._is_committed(epoch) and epoch not in self._puts[life].without else ():
                if turn not in noted and agent not in forgotten:
                    raise Violation("I55", f"{agent} waited for a person at epoch {epoch}, and no list of tasks had it")

    def _compare(self, agent: str, must: _Turns, may: _Turns) -> None:
        store = self._cluster.store
        found, noticed = self._read(store.now, agent)
        written = found
        if spoiled := {key: data for key, data in store.spoiled.meant.items() if key.startswith(HISTORY_PREFIX)}:
            # Damage excuses only the records that were in the damaged segments, and a reader must say that it has met some.
            # It cannot know of a segment that is gone.
            if noticed:
                written, _ = self._read(StoreView(store.visible, store.keys, spoiled), agent)
            elif gone := {key: data for key, data in spoiled.items() if store.visible(key) is None}:
                written, _ = self._read(StoreView(store.visible, store.keys, gone), agent)
        for wrong, how in ((found - may, "has too often"), (must - written, "lacks")):
            for incarnation, turn, undone in wrong:
                what = f"{'undone' if undone else 'standing'} turn {turn.hex()} of incarnation {incarnation}"
                raise Violation("I55", f"the history of {agent} {how} the {what}")
        if any(undone for _, _, undone in found):
            self._cluster.probes.hit("history.undone_turn")

    def _read(self, store: ObjectStore, agent: str) -> tuple[_Turns, bool]:
        """An agent's committed turns as a reader finds them, and whether it has met damage."""
        leader = self._cluster.log.leader
        reader = HistoryReader(store, list_sizes, {} if leader is None else leader.ledger.lineage.ancestry.links())
        records = [each for each in reader.of_agent(agent, before=0, limit=1 << 30)[0] if each.outcome == COMMITTED]
        found = Counter((each.incarnation, each.message.turn_id, reader.line.undone(each)) for each in records)
        return found, bool(reader.damaged)

    def _demand_caught_up(self) -> None:
        """A store that works gets the records that epochs have left behind."""
        world, late = self._cluster.world, {life: puts for life, puts in self._puts.items() if puts.at_risk}

        def behind() -> list[str]:
            return [life.name for life, puts in late.items() if life.alive and puts.open]

        if behind() and not world.run(world.now + _CAUGHT_UP_NS, until=lambda: not behind()):
            raise LivenessViolation("I55", f"the store works, and the records of {behind()} do not get there")

    def _demand_told(self) -> None:
        """The store has no record. Each process with a turn in a committed epoch has an alert, once it knows of the commit."""
        for life, line in self._of.items():
            kept = life.ghost.kept
            if not life.alive or life.driver is None or line.cut_by.get(kept) is not life:
                continue
            owes = any(each.life is life for each in line.happened[: line.cuts[kept]])
            if owes and INCOMPLETE_HISTORY not in life.driver.alerts.collect().totals:
                raise Violation("I55", f"the store lacks the records of {life.name}, and no alert says so")

    def _is_committed(self, epoch: int) -> bool:
        return self._cluster.oracles.history.states.get(epoch) == "committed"

    def _stored(self) -> list[tuple[int, ParticipantLife]]:
        """Each process whose records a committed epoch has brought into the store, with the incarnation, the oldest first."""
        return sorted(
            (
                (incarnation, life)
                for (incarnation, _), line in self._lines.items()
                for epoch, life in line.cut_by.items()
                if self._is_committed(epoch) and (life.alive or epoch not in self._puts[life].without)
            ),
            key=lambda each: each[0],
        )
