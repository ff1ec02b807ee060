"""P11: a turn that runs again takes the same way. The evidence is what handlers and the world outside have seen.

* What a run had seen when it made a call that then reached the outside is *binding*. Each later run sees the same ends in
  the same order, and each part of its handler comes to the same result.
* An attempt that fails unbinds what it saw after its last call that has got a result or had an effect. Otherwise its retry
  could not ask a service again whose error it has caught.
* A result or an answer that a run has got is the one that every run gets at that place, and it is that of its own call.
* Each effect happens once.

What a run has seen after its last such call may be forgotten in a crash: nothing outside rests on it. The result of a step stays
even then, with one exception. If turns and steps share a log on the own disk, a handler gets a result once it is written, and
the next sync makes it durable and checks who owns the log. So such a result may be lost if the power or that sync fails first,
or if another process had taken the log before. With the log in PostgreSQL, the same holds if the process ends before its next
commit. An answer waits for its sync, and is never lost.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from participant.agents.steps.rules import Parking
from protocol.system.folder import LOG_NAME
from simulations.world.prng import stream
from simulations.world.storage.log_disk import Unsynced
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant import Context
    from participant.runtime.persistence.disk.log import LogPart
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife


@dataclass(slots=True)
class _Job:
    """All runs of one turn."""

    handler: str
    runs: int = 0
    bound_by: int = 0
    """Number of the run that the binding ends come from."""
    ends: list[tuple[str, str]] = field(default_factory=list)
    """Binding: place and end, in order."""
    decisions: dict[str, str] = field(default_factory=dict)
    """Binding: place -> the result of that part of the handler."""
    firm_ends: int = 0
    firm_decisions: set[str] = field(default_factory=set)
    """As much of these two as a result or an effect rests on."""
    results: dict[tuple[str, str], object] = field(default_factory=dict)
    """By place, and by what the call was about."""
    unsynced: dict[tuple[str, str], Sequence[Unsynced | _Uncommitted]] = field(default_factory=dict)
    """For the result of a step: what was not durable of its log when a handler got it."""

    def may_have_lost(self, key: tuple[str, str]) -> bool:
        """Whether this result never became durable, and nothing outside rests on it."""
        lost = any(each.lost for each in self.unsynced.get(key, ()))
        return lost and (key[0], repr(self.results[key])) not in self.ends


class SeenSoFar(NamedTuple):
    """A run at the moment of a call."""

    run: TurnRun
    ends: int
    decisions: int

    def carries_weight(self) -> None:
        """The call has got a result, or has had an effect."""
        known = self.run.known
        known.firm_ends = max(known.firm_ends, self.ends)
        known.firm_decisions.update(place for place, _ in self.run.decisions[: self.decisions])


class TurnRun:
    """What one run of a turn has seen."""

    def __init__(self, judge: SameWayJudge, life: ParticipantLife, ctx: Context, job: str, known: _Job) -> None:
        self._judge = judge
        self._life = life
        self._ctx = ctx
        self.job = job
        self.known = known
        self.number = known.runs
        self.has_results = bool(known.results)
        """An earlier run has got a result."""
        self.ends: list[tuple[str, str]] = []
        self.decisions: list[tuple[str, str]] = []
        self.has_failed = False

    def __enter__(self) -> None:
        """An error that leaves the block fails the attempt."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception) and not isinstance(error, Parking) and self._counts():
            known, self.has_failed = self.known, True
            del known.ends[known.firm_ends :]
            known.decisions = {place: each for place, each in known.decisions.items() if place in known.firm_decisions}

    def so_far(self) -> SeenSoFar:
        """The present moment."""
        return SeenSoFar(self, len(self.ends), len(self.decisions))

    def saw(self, place: str, what: str, result: object, *, is_answer: bool = False) -> None:
        """The handler has got a result, for a call that it has made about `what`."""
        if not self._counts():
            return
        self._expect(not what or str(result).startswith(f"{what} #"), f"gets {result!r} for {what!r}")
        known, key = self.known, (place, what)
        if known.may_have_lost(key):
            self._life.cluster.probes.hit("way.result_not_durable")
            del known.results[key]
        if key not in known.results and not is_answer:
            known.unsynced[key] = _unsynced(self._life)
        first = known.results.setdefault(key, result)
        self._expect(first == result, f"gets {result!r} at {place}; an earlier run got {first!r}")
        self._end(place, repr(result))

    def saw_error(self, place: str, error: str) -> None:
        """The handler has got an error that it catches."""
        if self._counts():
            self._end(place, error)

    def decided(self, place: str, result: str) -> None:
        """A part of the handler has come to its result."""
        if not self._counts():
            return
        if self.number > self.known.bound_by:
            before = self.known.decisions.get(place, result)
            self._expect(before == result, f"comes to {result} at {place}; run {self.known.bound_by} came to {before}")
        self.decisions.append((place, result))

    def _end(self, place: str, end: str) -> None:
        known, at = self.known, len(self.ends)
        life = self._life
        life.cluster.trace.note(life.now, life.name, "Saw", f"{self.job} run {self.number}: {place} {end}")
        if self.number > known.bound_by and at < len(known.ends):
            life.cluster.probes.hit("way.seen_again")
            self._expect(
                known.ends[at] == (place, end),
                f"sees {(place, end)} as end {at}; run {known.bound_by} saw {known.ends[at]}",
            )
        self.ends.append((place, end))

    def _counts(self) -> bool:
        """A run that was abandoned may still unwind, but can do nothing any more."""
        return self._life.alive and not self._ctx.closed

    def _expect(self, holds: bool, text: str) -> None:  # noqa: FBT001 - a condition
        if not holds:
            self._judge.expect(holds, f"job {self.job}, run {self.number}, {text}. Its handler: {self.known.handler}")


class SameWayJudge:
    """The judge of one simulated run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._jobs: dict[str, _Job] = {}
        self._tokens: dict[str, list[str]] = {}
        """Effect -> the tokens with which it has happened."""
        self._twice: set[str] = set()
        self._broken = False
        self._random = stream(cluster.options.seed, "same way judge")

    def begins(self, life: ParticipantLife, ctx: Context, job: str, handler: str) -> TurnRun:
        """A turn begins to run, with a handler that is described for people."""
        known = self._jobs.setdefault(job, _Job(handler))
        known.runs += 1
        life.cluster.trace.note(life.now, life.name, "Runs", f"{job} run {known.runs}: {handler}")
        return TurnRun(self, life, ctx, job, known)

    def reached_outside(self, caller: SeenSoFar) -> None:
        """A tool is called, or a person reads a question."""
        run, known = caller.run, caller.run.known
        if not run.has_failed and run.number >= known.bound_by and caller.ends >= len(known.ends):
            known.bound_by, known.ends = run.number, run.ends[: caller.ends]
            known.decisions.update(run.decisions[: caller.decisions])

    def may_have_lost(self, job: str) -> bool:
        """Whether a step of this job may be in doubt, although a handler has got its result."""
        return any(map(self._jobs[job].may_have_lost, self._jobs[job].results))

    def allow_twice(self, what: str) -> None:
        """A handler makes two equal calls."""
        self._twice.add(what)

    def effect(self, what: str, token: str) -> None:
        """Something happens outside."""
        before = self._tokens.setdefault(what, [])
        self._cluster.trace.note(self._cluster.world.now, "tools", "Effect", f"{what} {token}")
        if token in before or len(before) > (what in self._twice):
            handler = self._jobs[what.partition(" ")[0]].handler
            self.expect(False, f"{what} happens as {token}, and has happened as {before}. Its handler: {handler}")  # noqa: FBT003 - a condition
        before.append(token)

    def expect(self, holds: bool, text: str) -> None:  # noqa: FBT001 - a condition
        """End the run if it does not hold. An exception here would only fail a turn or a step."""
        if not holds and not self._broken:
            self._broken = True
            world = self._cluster.world
            world.at(world.now, self._random, _fail, Violation("P11", text))

    def newest(self) -> str:
        """The last jobs, for people."""
        return "; ".join(f"{name}, {job.runs} runs: {job.handler}" for name, job in list(self._jobs.items())[-3:])


class _Uncommitted:
    """The changes of steps that a process has not had committed yet, at one moment."""

    def __init__(self, part: LogPart) -> None:
        self._part, self._last = part, part.next - 1

    @property
    def lost(self) -> bool:
        """Whether it has not learnt since that the server has them."""
        return self._part.durable < self._last


def _unsynced(life: ParticipantLife) -> Sequence[Unsynced | _Uncommitted]:
    """What is not durable of the log that has the results of this process's steps."""
    options = life.cluster.options
    if options.turns and options.database and life.driver is not None and life.driver.log is not None:
        return [_Uncommitted(life.driver.log.effects)]
    if not options.turns or options.elsewhere:  # then agents move, and share an effect ledger
        return []
    if life.folder is not None and life.folder.is_replaced():
        life.cluster.probes.hit("way.result_of_the_replaced")
        return [Unsynced(lost=True)]
    return life.cluster.disk_of(life.name).files(LOG_NAME).unsynced()


def _fail(violation: Violation) -> None:
    raise violation
