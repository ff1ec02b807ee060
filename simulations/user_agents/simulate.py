"""`simulate` lets a test run its own agents, unmodified, in a simulated cluster with injected faults.

::

    def test_money_is_conserved():
        simulate(
            lambda: [Account("a"), Account("b"), Teller("main")],
            start=[("teller/main", Go())],
            invariant=lambda cut: cut.total(lambda agent, state: state.get("balance", 0), amount_of) == 100,
            seeds=range(50),
        )

Each seed generates a cluster configuration (latencies, intervals, coordinators, a store) and its faults. Agents,
participants and coordinators run their real code, including effect ledgers and logs. Every epoch is checked by the
built-in oracles and then by the test's invariant. Handlers run on an event loop with virtual time, which supports
neither sockets nor subprocesses.

After a crash, agents recover as in production: by a rollback, or from their turn log. With ``after_loss`` they do not:
the participant restarts with fresh agents and receives its `start` messages again. `Cut.total` then accounts for
messages to and from terminated processes. With ``hosts``, state is never lost.

A failure is saved as a replay file, by default in ``.cleancut`` under the tests' root. The failure message lists
commands to replay, shrink and draw it. They run the test with these variables, which you can also set yourself:

==================  ==================================================================================================
``SIM_SEED=n``      run only this seed, and print its trace
``SIM_REPLAY=f``    run only this replay file, and print its trace
``SIM_SHRINK=1``    shrink a failure before reporting it, and save both runs; a larger number limits the trial runs
``SIM_EXPLAIN=f``   draw the failure, or the single selected run, into this SVG file
``SIM_TRACE=f``     write the selected run's trace to this file instead of printing it
``SIM_DIR=d``       save replay files in this folder
==================  ==================================================================================================
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Any, Final, Literal

from msgspec.structs import replace

from participant import Question
from participant.agents.agent import Agent
from participant.agents.context import SinkName
from participant.effects.parked import Parked
from participant.runtime.shared.program import hosted_classes
from participant.sources import Source, idle_readers
from participant.testing.moment import Moment
from protocol.errors import ConfigError
from protocol.settings import read_strict
from simulations.faults.chosen import CHOSEN_KINDS
from simulations.faults.injection import KINDS
from simulations.faults.points import POINTS
from simulations.options import Run
from simulations.replay_files import read
from simulations.run import Outcome
from simulations.user_agents.location import CALLS, REPLAY, SEED, current_test, user_test
from simulations.user_agents.moments import MomentPlan
from simulations.user_agents.on_demand import HostingPlan
from simulations.user_agents.report import ReportedRun
from simulations.user_agents.runs import aim_faults, generate_run
from simulations.user_agents.scenario import Fault
from simulations.user_agents.step_rotation import StepRotation
from simulations.user_agents.work import WorkLog
from simulations.user_agents.workload import Cut, UserPlan
from simulations.world.event_queue import SECOND

STEPS_MAX: Final = 300_000
PATIENCE: Final = 60.0
_FAILING_HANDLER_REMEDY: Final = (
    "Correct the handler, or add a message to start= that it can handle. "
    "If it is meant to fail, say in eventually= what must happen all the same: that other work is done, "
    "or that cut.put_aside has its dead letter, its stopped agent or its step in doubt"
)


@dataclass(kw_only=True)
class Simulated:
    """The result of `simulate` if no seed fails."""

    outcomes: list[Outcome] = field(default_factory=list)
    """One outcome for each seed."""
    cuts: int = 0
    """Number of cuts that the invariant has checked."""
    crash_points: dict[str, int] = field(default_factory=dict)
    """Crash point -> number of crashes there. 0 means that no run reached the point in time."""
    outputs: dict[int, dict[str, list[Any]]] = field(default_factory=dict)
    """Seed -> sink -> the payloads delivered by the end of the run, in order."""
    only_failed: dict[str, str] = field(default_factory=dict)
    """``Class.method`` -> how it failed, for each handler that never succeeded. Each is also a `RuntimeWarning`."""
    steps_hit: dict[str, int] = field(default_factory=dict)
    """The name of a step -> how often a `Fault` has fired at it."""
    faults_met_work: int = 0
    """Number of faults that came neither before the agents' first turn nor after their last."""

    def statistics(self) -> dict[str, int]:
        """Sums over all seeds."""
        return {
            "seeds": len(self.outcomes),
            "cuts": self.cuts,
            "epochs_committed": sum(outcome.commits for outcome in self.outcomes),
            "epochs_aborted": sum(outcome.aborts for outcome in self.outcomes),
            "messages_in_flight": sum(outcome.recorded for outcome in self.outcomes),
            "faults": sum(sum(outcome.fired.values()) for outcome in self.outcomes),
            "faults_met_work": self.faults_met_work,
            "crash_points_tried": len(self.crash_points),
            "crash_points_fired": sum(1 for count in self.crash_points.values() if count),
        }

    def add(self, what: Run, outcome: Outcome, cuts: int) -> None:
        """Add an outcome."""
        self.outcomes.append(outcome)
        self.cuts += cuts
        for name in outcome.steps_hit:
            self.steps_hit[name] = self.steps_hit.get(name, 0) + 1
        for point in sorted({fault.point for fault in what.faults if fault.kind == "crash-at"}):
            fired = outcome.fired.get(f"crash-at {point}", 0)
            self.crash_points[point] = self.crash_points.get(point, 0) + fired


def simulate(
    make_agents: Callable[[], Sequence[Agent | Sequence[Agent]]] | Sequence[Agent | type[Agent]] = tuple,
    *,
    begin: Moment | str | os.PathLike[str] | None = None,
    stand_ins: Mapping[Any, object] | None = None,
    leaps: int = 0,
    replay: str | os.PathLike[str] | None = None,
    hosts: Iterable[type[Agent]] | Mapping[type[Agent], Callable[[str], Agent]] = (),
    idle_after: float | str | None = "any",
    start: Iterable[tuple[str, object]] = (),
    invariant: Callable[[Cut], Any] | Sequence[Callable[[Cut], Any]] = (),
    seeds: Iterable[int] = range(20),
    faults: Iterable[str | Fault] | None = None,
    crash_points: Iterable[str] | None = None,
    steps: int = STEPS_MAX,
    participants: int | None = None,
    topology: str = "mesh",
    messages: Iterable[type] = (),
    after_loss: bool = False,
    patience: float = PATIENCE,
    eventually: Callable[[Cut], Any] | Sequence[Callable[[Cut], Any]] = (),
    sinks: Iterable[SinkName | str] = (),
    sources: Iterable[Source] = (),
    answer: Callable[[Question], object] | None = None,
    settle: Callable[[Parked], object] | None = None,
    reset: Callable[[], object] | None = None,
    durability: Literal["any", "epoch", "turn"] = "any",
    strict: bool | int = True,
) -> Simulated:
    """Run agents under seeded failures.

    Args:
        make_agents: Returns fresh instances of the same agents; called whenever a participant starts. Each agent gets
            its own participant, and a nested list of agents shares one. With `begin` it may be a list of classes,
            each covering all agents of its kind in that moment.
        begin: A `Moment` (a recorded epoch) from which each run continues, or its source. Steps then do not call
            their functions.
        stand_ins: With `begin`: replacements for steps that have no recorded result. Maps a step's name or function
            to a result, or to a function that takes the step's arguments.
        leaps: With `begin`: how many times a run may advance the clock to a later timer. With odd seeds, `answer` and
            `settle` are postponed until after some of these leaps.
        replay: A replay file to run instead of `seeds`.
        hosts: As for `Participant`. All participants share these kinds.
        idle_after: As for `Participant`, or ``any``: each seed picks a time of up to 2 s.
        start: (agent id, message) pairs, placed in the agent's mailbox when it starts. To start a workflow, give the
            tuple of its arguments as the message.
        invariant: One or more functions, called with each cut that contains all agents. Returning False or raising is
            a violation; returning None is not. A cut whose `Cut.total` has doubts is skipped.
        seeds: The seeds to run. Each generates a different configuration and fault schedule.
        faults: Inject only these; none if empty. A `Fault` happens in every seed. The name of a kind (see
            `simulations.faults.injection.KINDS`) is injected at random. By default each seed picks a random subset of
            the kinds. A seed with random faults first runs without them, and then aims some at the turns and messages
            of that run. It is a `RuntimeWarning` if no fault meets the agents' work.
        crash_points: Points in the protocol (see `simulations.faults.points.POINTS`), or ``"all"``. For each point, at
            least one seed kills the first process that reaches it, and restarts it later. Most points are in
            coordinators; those of ``local``, ``pack``, ``snapshot`` and ``report`` are in participants.
            `Simulated.crash_points` reports which crashes happened; a point that no process reached was not tested.
            Default: one point per seed, round-robin, if the seed has randomly chosen faults.
        steps: Number of events after which a run counts as stuck.
        participants: Spread the agents over this many participants instead.
        topology: Which participants may send to which: one of `simulations.options.TOPOLOGIES`, or ``any`` to let each
            seed pick. Default: a full mesh, as for participants without ``targets``. A message without a channel
            becomes a dead letter.
        messages: Not needed: a message type is registered when it is first sent or handled.
        after_loss: Crashed agents restart with empty state, and later cuts are checked too. Faults that leave nothing
            to recover from, such as ``leave`` and ``store-rot``, also cause such losses if `faults` names them.
        patience: Virtual seconds, once the faults have ended, after which an unfinished handler counts as hung. A
            handler that sleeps for longer is exempt.
        eventually: Like `invariant`, but must hold only once, in a cut within `patience` after the faults have ended.
            A test of a handler that always fails needs it, to say what must happen all the same.
        sources: Each run reads these `cleancut.streams.MemorySource` objects from their start. With `begin`, give the
            sources of the recorded program, which read no further records.
        sinks: Names of the sinks to which agents emit. For a sink object, only its name is used. `Cut.delivered` and
            `Simulated.outputs` contain the payloads.
        answer: Called once for each question of `Context.ask`, up to a second after it was asked. Returns the answer,
            or ``...`` to leave the question open.
        settle: Called for a turn whose step is in doubt or has diverged. Returns a decision for `Participant.settle`,
            or ``...``. Without it, such a turn stays parked and is listed in `Cut.put_aside`.
        reset: Called before each run, to clear state that the test keeps outside the agents, such as a fake bank.
        durability: As for `Participant`, or ``any``: one seed in three uses ``turn``.
        strict: Has no effect, as for `Participant`.

    Returns:
        The outcomes and statistics of all runs.

    Raises:
        AssertionError: A seed fails. The message has the seed, the reason, and commands that run it again.
        ConfigError: The arguments do not describe a valid cluster, or the test has tested nothing: a kind in `faults`
            never happens, or a handler never succeeds and there is no `eventually`.
    """
    __tracebackhide__ = True  # pytest shows the user's own line
    read_strict("strict", strict)
    make_plan: Callable[..., UserPlan] = UserPlan
    if hosts or sources:
        make_plan = partial(HostingPlan, hosts=hosts, sources=sources, idle_after=idle_after)
    if begin is not None:
        hosts = hosted_classes(hosts) | idle_readers(sources)
        moment = begin if isinstance(begin, Moment) else Moment(begin)
        make_plan = partial(
            MomentPlan, moment=moment, stand_ins=stand_ins or {}, leaps=leaps, hosts=hosts, idle_after=idle_after
        )
    elif leaps:
        raise ConfigError("leaps", "requires begin=; without it, use eventually= and patience= to reach later timers")
    elif stand_ins is not None:
        raise ConfigError("stand_ins", "requires begin=; without it, steps call their own functions")
    plan = make_plan(
        make_agents,
        start=tuple(start),
        invariants=as_tuple(invariant),
        eventually=tuple(synchronous("eventually", condition) for condition in as_tuple(eventually)),
        sinks=tuple(sink if isinstance(sink, str) else sink.name for sink in _several_sinks(sinks)),
        answer=synchronous("answer", answer),
        settle=synchronous("settle", settle),
        reset=synchronous("reset", reset),
        durability=durability,
        participants=participants,
        topology=topology,
        messages=tuple(messages),
        after_loss=after_loss,
        patience_ns=_nanoseconds("patience", patience),
    )
    kinds, scenario = _split_faults(faults)
    points = None if crash_points is None else _points(crash_points)
    test = current_test()
    call = CALLS.next(test)
    all_seeds = list(seeds)
    stored = _stored(call, plan)
    if stored is not None and stored.user is not None and stored.user.call != call:
        return Simulated()  # another call of `simulate` in this test is requested
    only = _only_seed()
    chosen = all_seeds if only is None else [only]
    test_info = user_test(test, call)

    def drawn(seed: int) -> Run:
        share = None if points is None else _share(points, all_seeds, seed)
        run = generate_run(seed, plan, kinds=kinds, points=share, steps=steps, user=test_info, chosen=scenario)
        return aim_faults(plan, run)

    runs = map(drawn, chosen) if stored is None else iter([stored])
    if replay is not None and stored is None:
        saved = _read("replay", os.fspath(replay), call, plan)
        assert saved.user is not None, "it was checked"
        if only in {None, saved.options.seed}:
            runs = iter([replace(saved, user=replace(test_info, left_out=saved.user.left_out))])
    result = Simulated(crash_points=dict.fromkeys(points or (), 0))
    scheduled_kinds: set[str] = set()
    missed: WorkLog | None = None
    rotation = StepRotation(plan, all_seeds if stored is None and replay is None else (), drawn)
    for run in runs:
        scheduled_kinds.update(fault.kind for fault in run.faults)
        reported = rotation.execute(
            run, partial(ReportedRun, plan, test=test, alone=stored is not None or only is not None)
        )
        reported.report()
        result.add(run, reported.outcome, reported.cuts)
        result.faults_met_work += reported.work.faults_that_met_work()
        if missed is None and reported.work.faults:
            missed = reported.work
        result.outputs[run.options.seed] = plan.outside.delivered()
    for sentence in rotation.warnings.values():
        warnings.warn(f"simulate: {sentence}", RuntimeWarning, stacklevel=2)
    result.only_failed = plan.handlers.only_failed()
    is_whole_test = only is None and stored is None and replay is None
    # A handler that always fails changes nothing, and so keeps every invariant. `eventually` has required an outcome.
    if is_whole_test and result.only_failed and not plan.eventually:
        raise ConfigError("simulate", f"{'; '.join(result.only_failed.values())}. {_FAILING_HANDLER_REMEDY}")
    for sentence in result.only_failed.values():
        warnings.warn(f"simulate: {sentence}", RuntimeWarning, stacklevel=2)
    if plan.invariants and not result.cuts and chosen and only is None and stored is None:
        if plan.last_doubt:
            raise AssertionError(f"the invariant could decide no cut in {len(chosen)} seeds, as in {plan.last_doubt}")
        raise AssertionError(
            f"the invariant saw no cut in {len(chosen)} seeds: "
            f"{result.statistics()['epochs_committed']} epochs committed, "
            "none with all agents present and no state lost; use more seeds, fewer kinds of faults, or after_loss=True"
        )
    if is_whole_test and kinds and chosen:
        _refuse_untested(kinds, scheduled_kinds, result)
    if is_whole_test and missed is not None and not result.faults_met_work:
        advice = _how_to_meet_work(missed, has_chosen=bool(scenario))
        warnings.warn(
            f"simulate: no fault met work, so all hit an idle cluster. {advice}", RuntimeWarning, stacklevel=2
        )
    return result


def _how_to_meet_work(work: WorkLog, *, has_chosen: bool) -> str:
    """Say when the agents worked in a run whose faults missed them, and what to change."""
    span = work.span()
    if span is None:
        return "The agents had no turn: give them messages in start="
    if has_chosen:
        remedy = "give the Fault an at= in that time or a when=, or give the agents more work"
    else:
        remedy = 'use more seeds, add "crash" to faults=, or give the agents more work'
    return (
        f"In seed {work.cluster.options.seed}, the agents worked from {span[0] / SECOND:.3f} to {span[1] / SECOND:.3f} "
        f"s, and the first fault came at {work.faults[0].began / SECOND:.3f} s: {remedy}"
    )


def _refuse_untested(kinds: list[str], scheduled: set[str], result: Simulated) -> None:
    """Refuse the kinds of fault that happened in no seed."""
    problems = []
    for kind in kinds:
        if kind not in scheduled:
            remedy = f'use Fault("{kind}", at="2s")' if kind in CHOSEN_KINDS else "remove it"
            problems.append(f"the fault {kind} cannot apply to the cluster of any of these seeds: {remedy}")
        elif not any(kind in outcome.fired for outcome in result.outcomes):
            problems.append(f"the fault {kind} took effect in no seed: use more seeds, choose a Fault, or remove it")
    if problems:
        raise ConfigError("faults", "; ".join(problems))


# --- argument parsing -------------------------------------------------------------------------------------------------


def _split_faults(faults: Iterable[str | Fault] | Fault | None) -> tuple[list[str] | None, list[Fault]]:
    """Separate the names of kinds from chosen faults."""
    if faults is None:
        return None, []
    given: list[str | Fault] = [faults] if isinstance(faults, str | Fault) else list(faults)
    names = [fault for fault in given if not isinstance(fault, Fault)]
    return _known("faults", "kind", names, tuple(KINDS)), [fault for fault in given if isinstance(fault, Fault)]


def as_tuple(given: Any) -> tuple[Any, ...]:  # noqa: ANN401 - one function or several
    """Accept either one value or a list of them."""
    return tuple(given) if isinstance(given, list | tuple) else (given,)


def _several_sinks(given: Iterable[SinkName | str]) -> Iterable[SinkName | str]:
    return (given,) if isinstance(given, str) else given


def synchronous[Function](name: str, function: Function) -> Function:
    """Return the argument `name`, or raise `ConfigError` if it is not a synchronous function or None."""
    if function is not None and (not callable(function) or iscoroutinefunction(function)):
        raise ConfigError(name, f"{function!r} is not a synchronous function; pass one that is defined without async")
    return function


def _only_seed() -> int | None:
    text = os.environ.get(SEED, "")
    if not text:
        return None
    try:
        seed = int(text)
    except ValueError:
        seed = 2**63
    if not -(2**63) <= seed < 2**63:
        raise ConfigError(SEED, f"{text[:80]!r} is not a valid seed; expected a 64-bit integer")
    return seed


def _stored(call: int, plan: UserPlan) -> Run | None:
    """The run of the requested replay file."""
    name = os.environ.get(REPLAY, "")
    return _read(REPLAY, name, call, plan) if name else None


def _read(setting: str, name: str, call: int, plan: UserPlan) -> Run:
    try:
        stored = read(Path(name))
    except (OSError, ValueError) as error:
        raise ConfigError(setting, f"{name}: {error}") from None
    if stored.user is None:
        raise ConfigError(setting, f"{name} is a run of a built-in workload; use: cleancut simulate replay {name}")
    if stored.user.call == call and stored.options.nodes > len(plan.groups):
        raise ConfigError(
            setting,
            f"{name} has {stored.options.nodes} participants, and this test {len(plan.groups)}: the test has changed",
        )
    return stored


def _nanoseconds(name: str, seconds: float) -> int:
    if not 0 < seconds <= 1e9:
        raise ConfigError(name, f"must be positive and at most 1e9 seconds, got {seconds}")
    return int(seconds * SECOND)


def _points(crash_points: Iterable[str]) -> list[str]:
    if isinstance(crash_points, str):
        crash_points = POINTS if crash_points == "all" else (crash_points,)
    chosen = set(_known("crash_points", "point", crash_points, POINTS))
    return [point for point in POINTS if point in chosen]


def _known(setting: str, noun: str, given: Iterable[str], known: tuple[str, ...]) -> list[str]:
    names = sorted({given} if isinstance(given, str) else set(given))
    for name in names:
        if name not in known:
            raise ConfigError(setting, f"unknown {noun} {name!r}; choose from {', '.join(sorted(known))}")
    return names


def _share(points: list[str], seeds: list[int], seed: int) -> list[str]:
    """The share of points that this seed tries. All seeds together try every point."""
    if not points:
        return []
    count = max(1, len(seeds))
    index = seeds.index(seed) if seed in seeds else seed % count
    if count >= len(points):
        return [points[index % len(points)]]
    per_seed = -(-len(points) // count)
    return points[index * per_seed : (index + 1) * per_seed]
