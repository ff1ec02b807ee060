"""Generates, executes, diagrams and shrinks simulated runs of users' agents.

A `Run` is a set of cluster options and a fault schedule, both derived from a seed by swarm testing: each seed enables
a random subset of the fault kinds. A crash point is a named location in the protocol where a process can be killed.

Run options: `deep` (verification also reads chunks), `disk` (the store is on a disk that may fail).
"""

from __future__ import annotations

import inspect
import random as global_random
import re
import sys
from types import TracebackType
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.errors import ConfigError
from simulations.faults.deploys import NOT_WITH_DEPLOYS, with_deploys
from simulations.faults.injection import LOSSES_ONLY, TURNS_ONLY
from simulations.faults.operators.requests import ELSEWHERE_ONLY
from simulations.faults.points import POINTS
from simulations.faults.swarm import SPOILING, for_turns, generate_faults, generate_options
from simulations.options import LIMITS, TOPOLOGIES, Fault, Options, Run
from simulations.oracles.liveness import RECORDING_ENOUGH
from simulations.run import Outcome, run
from simulations.sweeps.shrink import NODES_MIN, Shrinker, with_options
from simulations.user_agents.last_turns import last_turns
from simulations.user_agents.moments import MomentPlan
from simulations.user_agents.scenario import fit_cluster, needs_rollback, scheduled
from simulations.user_agents.turns import Handlers
from simulations.user_agents.work import can_be_aimed, with_aimed_faults
from simulations.user_agents.workload import ANY
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from typing import TextIO

    from simulations.commands.pictures.recorder import Recorder
    from simulations.options import UserTest
    from simulations.user_agents.scenario import Fault as ChosenFault
    from simulations.user_agents.workload import UserPlan

_SUSPENDED: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
LOSING: Final = ("crash", "takeover", "leave", "power-cut", "disk-died")
"""Fault kinds that terminate a participant process. So does ``crash-at``, at a participant's crash points."""
_REJOIN_NS: Final = 4 * SECOND
_PARTICIPANTS_POINTS: Final = ("local.", "pack.", "snapshot.", "report.")


def generate_run(
    seed: int,
    plan: UserPlan,
    *,
    kinds: list[str] | None,
    points: Sequence[str] | None,
    steps: int,
    user: UserTest,
    chosen: Sequence[ChosenFault] = (),
) -> Run:
    """Generate a seed's run. It is shorter than a built-in workload's, and the agents determine some options.

    Args:
        seed: Seed of the run.
        plan: The users' agents.
        kinds: Inject only these fault kinds; None lets the seed choose.
        points: Crash at each of these points; None lets the seed choose one, if the run has any fault.
        steps: Maximum number of events.
        user: Identifies the test, so that it can be rerun.
        chosen: Faults that are injected in addition to the generated ones.
    """
    options = generate_options(seed)
    random = stream(seed, "user")
    options.workload = "user"
    options.topology = plan.topology
    if plan.topology == ANY:
        options.topology = stream(seed, "user topology").pick(TOPOLOGIES)
    # Users' message and state sizes are unknown and might never fit tiny windows or packs, so use production limits.
    production = Options(seed=seed, recording_bytes_max=options.recording_bytes_max)
    for name in LIMITS:
        setattr(options, name, getattr(production, name))
    options.nodes = len(plan.groups)
    options.steps_max = steps
    options.faults_ns = log_uniform(random, 4 * SECOND, 8 * SECOND)
    options.interval_ns = min(options.interval_ns, options.faults_ns // 8)
    options.deep = random.chance(1, 8)
    options.disk = options.disk and bool(random.chance(1, 4)) and not isinstance(plan, MomentPlan)
    if plan.eventually or plan.sinks or chosen:  # all wait for epochs
        options.recording_bytes_max = max(options.recording_bytes_max, 16 * RECORDING_ENOUGH)
    faults = _choose_recovery(options, plan, kinds, prefer_rollbacks=needs_rollback(chosen))
    if chosen:
        fit_cluster(options, plan, chosen)
    if points is None and kinds is None and faults:
        # Round-robin, so that consecutive seeds cover every point.
        points = (POINTS[seed % len(POINTS)],)
    # Leave time between crashes for the participant to rejoin; otherwise it would not reach the next point.
    spacing_ns = options.lease_ns + _REJOIN_NS
    options.faults_ns = max(options.faults_ns, spacing_ns * len(points or ()))
    for index, name in enumerate(points or ()):
        point = Fault(kind="crash-at", point=name)
        # Early, because a crash that is armed has no effect if its point is not passed before all faults end.
        point.at_ns, point.for_ns = (
            index * spacing_ns + random.between(SECOND // 4, SECOND),
            log_uniform(random, 20 * MS, 2 * SECOND),
        )
        if random.chance(2, 3) and not _loses(point) and not options.recovery:
            faults = [fault for fault in faults if not _loses(fault)]
        faults.append(point)
        if name.startswith("abort"):
            # If nothing else aborts an epoch, an operator does.
            faults += [Fault(kind="abort", at_ns=point.at_ns, point="order.sent", nth=nth) for nth in (1, 4, 9)]
    faults += map(scheduled, chosen)
    return Run(options=options, faults=sorted(faults, key=lambda fault: (fault.at_ns, fault.kind)), user=user)


def _choose_recovery(
    options: Options, plan: UserPlan, kinds: list[str] | None, *, prefer_rollbacks: bool
) -> list[Fault]:
    """Choose how agents recover from a crash, and generate faults that are compatible with that choice."""
    requested = {*(kinds or ())}
    # These faults may leave no state to recover from.
    destructive = {*NOT_WITH_DEPLOYS, *SPOILING, *ELSEWHERE_ONLY, *LOSSES_ONLY} & requested
    if plan.hosts_kinds and destructive:
        raise ConfigError("faults", f"runs with hosts= or begin= do not support {', '.join(sorted(destructive))}")
    if not plan.hosts_kinds and (plan.after_loss or destructive):
        if plan.durability != ANY:
            why = "after_loss=True" if plan.after_loss else f"the fault {min(destructive)}"
            raise ConfigError("durability", f"with {why}, agents lose their state in a crash; remove one of the two")
        return generate_faults(options, kinds, force=False)
    options.recovery = options.deploys = True
    turn_faults = sorted(requested.intersection(TURNS_ONLY))
    if plan.durability == "epoch" and turn_faults:
        raise ConfigError("faults", f'runs with durability="epoch" do not support {", ".join(turn_faults)}')
    seed_chose_turns = plan.durability == ANY and stream(options.seed, "user durability").chance(1, 3)
    if plan.durability == "turn" or turn_faults or (seed_chose_turns and not prefer_rollbacks):
        for_turns(options)
    faults = generate_faults(options, kinds, force=False)
    return with_deploys(options, faults) if kinds is None else faults


def _loses(fault: Fault) -> bool:
    return fault.kind in LOSING or fault.point.startswith(_PARTICIPANTS_POINTS)


def aim_faults(plan: UserPlan, spec: Run) -> Run:
    """Rehearse a run without faults, and return it with additional faults that are aimed at its work."""
    if not any(map(can_be_aimed, spec.faults)):
        return spec
    # The rehearsal is no part of the result, so its handlers' failures are counted separately.
    handlers, plan.handlers = plan.handlers, Handlers()
    plan.is_rehearsal = True
    try:
        run_plan(plan, msgspec.structs.replace(spec, faults=[]))
    finally:
        plan.is_rehearsal = False
        plan.handlers = handlers
    return with_aimed_faults(spec, plan.work.turns)


def run_plan(
    plan: UserPlan,
    spec: Run,
    *,
    trace_file: TextIO | None = None,
    recorder: Recorder | None = None,
    compare_states: bool = False,
) -> tuple[Outcome, int]:
    """Execute one run of users' agents. With `compare_states`, ``plan.story`` gets each turn's change of state.

    Returns:
        The outcome, and the number of cuts that the invariants have checked.
    """
    # Handlers often use this global generator, so a run sets its seed.
    before = global_random.getstate()
    global_random.seed(spec.options.seed)
    # Killed processes' coroutines are closed without their loop and context, which makes frameworks' cleanup raise.
    hook = sys.unraisablehook
    sys.unraisablehook = lambda unraisable: None if _was_suspended(unraisable.exc_traceback) else hook(unraisable)
    plan.compares_states = compare_states
    try:
        plan.begin_run(spec)
        outcome = run(spec, trace_file=trace_file, recorder=recorder, make_workload=plan.workload)
    finally:
        plan.end_run()
        global_random.setstate(before)
        sys.unraisablehook = hook
    plan.require_complete()
    return outcome, plan.cuts


def describe_invariant(outcome: Outcome) -> str:
    """Describe the violated invariant. Users know their own by name, but not the simulator's ids such as L9."""
    if outcome.invariant == "L9":
        return "the rule that every turn ends"
    return "a promise of Cleancut itself" if re.fullmatch(r"[ILP]\d+\w?", outcome.invariant) else outcome.invariant


def picture(
    plan: UserPlan, spec: Run, *, epoch: int | None = None, begin: int | None = None, end: int | None = None
) -> tuple[str, list[str]]:
    """A run as a space-time diagram.

    Args:
        plan: The users' agents.
        spec: The run.
        epoch: The epoch whose cut is shown; None chooses one.
        begin: Start of the time window in ns; None: shortly before the cut.
        end: End of the time window in ns; None: shortly after the cut.

    Returns:
        The SVG, and a description in sentences.

    Raises:
        NothingToShow: The run has no such epoch or window.
    """
    from simulations.commands.pictures.diagram import draw as drawn
    from simulations.commands.pictures.diagram import sentences
    from simulations.commands.pictures.recorder import Recorder
    from simulations.commands.pictures.scene import scene_of

    recorder = Recorder()
    outcome, _ = run_plan(plan, spec, recorder=recorder, compare_states=True)
    stretch = None if outcome.ok else last_turns(plan.story, plan.work)
    scene = scene_of(recorder, outcome, epoch=epoch, begin=begin, end=end, stretch=stretch)
    return drawn(scene), sentences(scene)


class UserShrinker(Shrinker):
    """Shrinks a failing run of users' agents."""

    def __init__(
        self,
        plan: UserPlan,
        spec: Run,
        outcome: Outcome,
        *,
        tell: Callable[[str], None],
        trials_max: int,
        smaller: Callable[[Run], None],
    ) -> None:
        super().__init__(
            spec,
            outcome,
            tell=tell,
            trials_max=trials_max,
            carry_out=lambda trial: run_plan(plan, trial)[0],
            smaller=smaller,
        )
        self._plan = plan

    def smaller_worlds(self) -> Iterator[Run]:
        """Runs with the same agents on fewer participants, and with fewer `start` messages."""
        yield from self.shorter_runs()
        yield from self._without_messages()
        while self.what.options.nodes > NODES_MIN:
            before = self.what
            yield _merged(before, before.options.nodes - 1)
            if self.what is before:
                break
        yield from self.simpler_worlds()

    def _without_messages(self) -> Iterator[Run]:
        """Runs that each leave out one more `start` message.

        An invariant may depend on a message and fail without it even in a fault-free run. That would be a different
        failure, so such a message is kept.
        """
        for number in range(self._plan.messages_from_outside):
            user = self.what.user
            assert user is not None, "a run of users' agents names its test"
            if number in user.left_out or not self.what.faults:
                continue
            less = msgspec.structs.replace(user, left_out=sorted([*user.left_out, number]))
            trial = msgspec.structs.replace(self.what, user=less)
            fault_free = self.attempt(msgspec.structs.replace(trial, faults=[]))
            if fault_free is not None and fault_free.ok:
                yield trial


def _merged(spec: Run, nodes: int) -> Run:
    """Return the run with fewer participants. The last one inherits the agents and faults of those removed."""

    def moved(name: str) -> str:
        if not (name.startswith("p") and name[1:].isdecimal()):
            return name
        return f"p{min(int(name[1:]), nodes)}"

    faults = [
        msgspec.structs.replace(fault, who=moved(fault.who), other=moved(fault.other))
        for fault in spec.faults
        if not fault.other or moved(fault.who) != moved(fault.other)
    ]
    return msgspec.structs.replace(with_options(spec, nodes=nodes), faults=faults)


def _was_suspended(traceback: TracebackType | None) -> bool:
    """Whether an error has left a coroutine or a generator, rather than a finalizer."""
    return traceback is not None and bool(traceback.tb_frame.f_code.co_flags & _SUSPENDED)
