"""`simulate` runs users' own agents, unmodified, in simulated worlds with failures. It is for their tests.

::

    def test_money_is_conserved():
        simulate(
            lambda: [Account("a"), Account("b"), Teller("main")],
            start=[("teller/main", Go())],
            invariant=lambda cut: cut.total(lambda agent, state: state.get("balance", 0), amount_of) == 100,
            seeds=range(50),
        )

Each seed draws a world (latencies, intervals, coordinators, a store) and its faults. The agents are the real ones, and so are
participants and coordinators, with their effect ledgers and logs. All built-in oracles judge every epoch, then the test's invariant
does. Handlers run on an event loop with virtual time, which has no sockets and no processes.

After a crash the agents come back as in production: by a rollback, or from their log of turns. With ``after_loss`` they do not: a
participant begins again with fresh agents, and gets its `start` messages again. `Cut.total` then accounts for messages to and from
lives that have ended. With ``hosts`` nothing is ever lost.

A failure is stored as a replay file, by default in the folder ``.cleancut`` of the tests' root. The message has commands that run it
again, make it smaller and draw it. They start the test with these variables, which you can also set yourself:

==================  ==================================================================================================
``SIM_SEED=n``      only this seed; its trace is printed
``SIM_REPLAY=f``    only the run of this replay file; its trace is printed
``SIM_SHRINK=1``    a failure is made smaller before it is reported (or a number: runs at most); the smaller one is kept too
``SIM_EXPLAIN=f``   the failure (of one seed or file: the run) is drawn into this SVG file
``SIM_TRACE=f``     the trace of one seed or file goes there instead
``SIM_DIR=d``       replay files are kept there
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
from typing import Any, Final, Literal, TypeVar

from msgspec.structs import replace

from participant import Question
from participant.agents.agent import Agent
from participant.agents.context import SinkName
from participant.effects.parked import Parked
from participant.testing.moment import Moment
from protocol.errors import ConfigError
from simulations.faults.injection import KINDS
from simulations.faults.points import POINTS
from simulations.options import Run
from simulations.replay_files import read
from simulations.run import Outcome
from simulations.user_agents.location import CALLS, REPLAY, SEED, current_test, user_test
from simulations.user_agents.moments import MomentPlan
from simulations.user_agents.on_demand import HostingPlan
from simulations.user_agents.report import Reported
from simulations.user_agents.runs import draw
from simulations.user_agents.workload import Cut, UserPlan
from simulations.world.event_queue import SECOND

STEPS_MAX: Final = 300_000
PATIENCE: Final = 60.0
_Function = TypeVar("_Function")


@dataclass(kw_only=True)
class Simulated:
    """The result of `simulate` if no seed fails."""

    outcomes: list[Outcome] = field(default_factory=list)
    """One outcome for each seed."""
    cuts: int = 0
    """Number of cuts that the invariant has checked."""
    crash_points: dict[str, int] = field(default_factory=dict)
    """Point at which a process was meant to crash -> number of crashes there; 0: no run passed it in time."""
    outputs: dict[int, dict[str, list[Any]]] = field(default_factory=dict)
    """Seed -> sink -> the payloads that it had taken when the run ended, in order."""
    only_failed: dict[str, str] = field(default_factory=dict)
    """``Class.method`` -> how it failed, for each handler that succeeded in no seed. Each is also a `RuntimeWarning`."""

    def statistics(self) -> dict[str, int]:
        """Sums over all seeds."""
        return {
            "seeds": len(self.outcomes),
            "cuts": self.cuts,
            "epochs_committed": sum(outcome.commits for outcome in self.outcomes),
            "epochs_aborted": sum(outcome.aborts for outcome in self.outcomes),
            "messages_in_flight": sum(outcome.recorded for outcome in self.outcomes),
            "faults": sum(sum(outcome.fired.values()) for outcome in self.outcomes),
            "crash_points_tried": len(self.crash_points),
            "crash_points_fired": sum(1 for count in self.crash_points.values() if count),
        }

    def add(self, what: Run, outcome: Outcome, cuts: int) -> None:
        """Add an outcome."""
        self.outcomes.append(outcome)
        self.cuts += cuts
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
    faults: Iterable[str] | None = None,
    crash_points: Iterable[str] | None = None,
    steps: int = STEPS_MAX,
    participants: int | None = None,
    topology: str = "mesh",
    messages: Iterable[type] = (),
    after_loss: bool = False,
    patience: float = PATIENCE,
    eventually: Callable[[Cut], Any] | Sequence[Callable[[Cut], Any]] = (),
    sinks: Iterable[SinkName | str] = (),
    answer: Callable[[Question], object] | None = None,
    settle: Callable[[Parked], object] | None = None,
    reset: Callable[[], object] | None = None,
    durability: Literal["any", "epoch", "turn"] = "any",
) -> Simulated:
    """Run agents under seeded failures.

    Args:
        make_agents: Gives fresh agents, the same ones each time; called for every life of a participant. Each agent gets a
            participant of its own, each list of agents shares one. With `begin` it may be a list of classes, each of which
            stands for all agents of its kind in that moment.
        begin: A `Moment` from which each run goes on, or the source of one. Steps then do not call their functions.
        stand_ins: With `begin`: a step's name or function -> a function that takes its arguments, or its result. For steps
            that have no recorded result.
        leaps: With `begin`: so often a run leaps ahead to a later timer. With odd seeds, people then decide only after some of these.
        replay: A replay file, whose run is carried out in place of `seeds`.
        hosts: As for `Participant`. All participants share these kinds.
        idle_after: As for `Participant`, or ``any``: each seed draws a time of up to 2 s.
        start: (agent id, message) from outside; the agent finds them in its mailbox when it begins.
        invariant: Called with each cut that holds all agents. False or an exception is a violation; None is not. May be several.
        seeds: Seeds; each gives another world.
        faults: Only these kinds (see `simulations.faults.injection.KINDS`); none if empty. Default: the swarm draws.
        crash_points: Points of the protocol (see `simulations.faults.points.POINTS`), or ``"all"``. For each point at least one
            seed kills the first process that passes it, and starts it again after a while. Coordinators pass most points;
            participants pass those of ``local``, ``pack``, ``snapshot`` and ``report``.
            `Simulated.crash_points` says which crashes happened; a point that no process passed was not tested.
            Default: one point for each seed, in turn, if the swarm draws faults.
        steps: Events of a run after which it counts as stuck.
        participants: Spread the agents over so many participants instead.
        topology: Which participants may send to which: one of `simulations.options.TOPOLOGIES`, or ``any``: each seed draws one.
            Default: all to all, as for participants without ``targets``. A message without a channel becomes a dead letter.
        messages: Not needed: a message type is known from when it is first sent or handled.
        after_loss: Agents that crash lose their memory and begin anew, and the cuts after that are judged, too. Faults that
            leave nothing to come back from, such as ``leave`` and ``store-rot``, also cause such losses if `faults` names them.
        patience: Virtual seconds after which a handler in the healed world counts as one that waits for ever. A handler that
            sleeps for longer does not count.
        eventually: As `invariant`, but it has to hold only once, in a cut within `patience` after the faults have ended.
        sinks: Names of the sinks to which agents emit. Of a sink object only the name is used. `Cut.delivered` and
            `Simulated.outputs` have the payloads.
        answer: Called once for each question of `Context.ask`, up to a second after it was asked. Returns the answer, or ``...``
            to give none.
        settle: Called for a turn whose step is in doubt or has diverged. Returns what `Participant.settle` takes, or ``...``.
            Without it such a turn stays parked, and is named in `Cut.put_aside`.
        reset: Called before each run, to empty what the test keeps outside of the agents, such as a bank that only pretends.
        durability: As for `Participant`, or ``any``: one seed in three has ``turn``.

    Returns:
        Outcomes and numbers.

    Raises:
        AssertionError: A seed fails. The message has the seed, the reason, and commands that run it again.
        ConfigError: The arguments do not describe a valid cluster.
    """
    __tracebackhide__ = True  # pytest shows the user's own line
    make_plan: Callable[..., UserPlan] = partial(HostingPlan, hosts=hosts, idle_after=idle_after) if hosts else UserPlan
    if begin is not None:
        moment = begin if isinstance(begin, Moment) else Moment(begin)
        make_plan = partial(
            MomentPlan, moment=moment, stand_ins=stand_ins or {}, leaps=leaps, hosts=hosts, idle_after=idle_after
        )
    elif leaps:
        raise ConfigError("leaps", "they are for begin=; without it, eventually= and patience= reach later timers")
    elif stand_ins is not None:
        raise ConfigError("stand_ins", "they are for begin=; without it, steps call their own functions")
    plan = make_plan(
        make_agents,
        start=tuple(start),
        invariants=_several(invariant),
        eventually=tuple(_plain("eventually", each) for each in _several(eventually)),
        sinks=tuple(each if isinstance(each, str) else each.name for each in _several_sinks(sinks)),
        answer=_plain("answer", answer),
        settle=_plain("settle", settle),
        reset=_plain("reset", reset),
        durability=durability,
        participants=participants,
        topology=topology,
        messages=tuple(messages),
        after_loss=after_loss,
        patience_ns=_nanoseconds("patience", patience),
    )
    kinds = None if faults is None else _known("faults", "kind", faults, tuple(KINDS))
    points = None if crash_points is None else _points(crash_points)
    test = current_test()
    call = CALLS.next(test)
    given = list(seeds)
    stored = _stored(call, plan)
    if stored is not None and stored.user is not None and stored.user.call != call:
        return Simulated()  # another call of `simulate` in this test is requested
    only = _only_seed()
    chosen = given if only is None else [only]
    whose = user_test(test, call)

    def drawn(seed: int) -> Run:
        share = None if points is None else _share(points, given, seed)
        return draw(seed, plan, kinds=kinds, points=share, steps=steps, user=whose)

    runs = map(drawn, chosen) if stored is None else iter([stored])
    if replay is not None and stored is None:
        kept = _read("replay", os.fspath(replay), call, plan)
        assert kept.user is not None, "it was checked"
        if only in {None, kept.options.seed}:
            runs = iter([replace(kept, user=replace(whose, left_out=kept.user.left_out))])
    found = Simulated(crash_points=dict.fromkeys(points or (), 0))
    for what in runs:
        one = Reported(plan, what, test=test, alone=stored is not None or only is not None)
        one.carry_out()
        found.add(what, one.outcome, one.cuts)
        found.outputs[what.options.seed] = plan.outside.delivered()
    found.only_failed = plan.handlers.only_failed()
    for sentence in found.only_failed.values():
        warnings.warn(f"simulate: {sentence}", RuntimeWarning, stacklevel=2)
    if plan.invariants and not found.cuts and chosen and only is None and stored is None:
        raise AssertionError(
            f"the invariant saw no cut in {len(chosen)} seeds: {found.statistics()['epochs_committed']} epochs committed, "
            f"none with all agents in their first life; take more seeds, fewer kinds of faults, or after_loss=True"
        )
    return found


# --- what is asked for ------------------------------------------------------------------------------------------------


def _several(given: Any) -> tuple[Any, ...]:  # noqa: ANN401 - one function or several
    return tuple(given) if isinstance(given, list | tuple) else (given,)


def _several_sinks(given: Iterable[SinkName | str]) -> Iterable[SinkName | str]:
    return (given,) if isinstance(given, str) else given


def _plain(name: str, function: _Function) -> _Function:
    if function is not None and (not callable(function) or iscoroutinefunction(function)):
        raise ConfigError(name, f"{function!r} is no plain function; give one that is defined without async")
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
        raise ConfigError(SEED, f"{text[:80]!r} is no seed")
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
        raise ConfigError(setting, f"{name} is no run of users' agents: cleancut simulate replay {name}")
    if stored.user.call == call and stored.options.nodes > len(plan.groups):
        raise ConfigError(
            setting,
            f"{name} has {stored.options.nodes} participants, and this test {len(plan.groups)}: the test has changed",
        )
    return stored


def _nanoseconds(name: str, seconds: float) -> int:
    if not 0 < seconds <= 1e9:
        raise ConfigError(name, f"{seconds} is no number of seconds from 0 to 1e9")
    return int(seconds * SECOND)


def _points(crash_points: Iterable[str]) -> list[str]:
    if isinstance(crash_points, str):
        crash_points = POINTS if crash_points == "all" else (crash_points,)
    chosen = set(_known("crash_points", "point", crash_points, POINTS))
    return [point for point in POINTS if point in chosen]


def _known(setting: str, what: str, given: Iterable[str], known: tuple[str, ...]) -> list[str]:
    names = sorted({given} if isinstance(given, str) else set(given))
    for name in names:
        if name not in known:
            raise ConfigError(setting, f"there is no {what} {name!r}; there are {', '.join(sorted(known))}")
    return names


def _share(points: list[str], seeds: list[int], seed: int) -> list[str]:
    """The share of points that this seed tries. All seeds together try every point."""
    if not points:
        return []
    count = max(1, len(seeds))
    place = seeds.index(seed) if seed in seeds else seed % count
    if count >= len(points):
        return [points[place % len(points)]]
    each = -(-len(points) // count)
    return points[place * each : (place + 1) * each]
