"""Runs of users' agents: draw one from a seed, carry it out, make a picture of it, make it smaller."""

from __future__ import annotations

import random as global_random
import re
import sys
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.errors import ConfigError
from simulations.faults.deploys import NOT_WITH_DEPLOYS, with_deploys
from simulations.faults.injection import LOSSES_ONLY, TURNS_ONLY
from simulations.faults.operators.requests import ELSEWHERE_ONLY
from simulations.faults.points import POINTS
from simulations.faults.swarm import SPOILING, draw_faults, draw_options, for_turns
from simulations.options import LIMITS, TOPOLOGIES, Fault, Options, Run
from simulations.oracles.liveness import RECORDING_ENOUGH
from simulations.run import Outcome, run
from simulations.sweeps.shrink import NODES_MIN, Shrinker, with_options
from simulations.user_agents.moments import MomentPlan
from simulations.user_agents.workload import ANY
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from typing import TextIO

    from simulations.commands.pictures.recorder import Recorder
    from simulations.options import UserTest
    from simulations.user_agents.workload import UserPlan

_KILLED: Final = (CoroutineType, GeneratorType, AsyncGeneratorType)
LOSING: Final = ("crash", "takeover", "leave", "power-cut", "disk-died")
"""Kinds of faults that end lives of participants. ``crash-at`` also does so at participants' points."""
_BACK_NS: Final = 4 * SECOND
_PARTICIPANTS_POINTS: Final = ("local.", "pack.", "snapshot.", "report.")


def draw(
    seed: int, plan: UserPlan, *, kinds: list[str] | None, points: Sequence[str] | None, steps: int, user: UserTest
) -> Run:
    """Draw the run of a seed: as the swarm does, but shorter, and without options that the agents determine.

    Args:
        seed: Seed of the run.
        plan: The users' agents.
        kinds: Only these kinds of faults; None: by the swarm's rule.
        points: Crash at each of these points; None: at one that the seed chooses, if the swarm draws any fault.
        steps: Most events.
        user: Description by which the test is found again.
    """
    options = draw_options(seed)
    random = stream(seed, "user")
    options.workload, options.topology = "user", plan.topology
    if plan.topology == ANY:
        options.topology = stream(seed, "user topology").pick(TOPOLOGIES)
    # It is not known how much users' agents send and keep. Tiny windows or packs might never carry it.
    production = Options(seed=seed, recording_bytes_max=options.recording_bytes_max)
    for name in LIMITS:
        setattr(options, name, getattr(production, name))
    options.nodes = len(plan.groups)
    options.steps_max = steps
    options.faults_ns = log_uniform(random, 4 * SECOND, 8 * SECOND)
    options.interval_ns = min(options.interval_ns, options.faults_ns // 8)
    options.deep = random.chance(1, 8)
    options.disk = options.disk and bool(random.chance(1, 4)) and not isinstance(plan, MomentPlan)
    if plan.eventually or plan.sinks:  # both wait for epochs
        options.recording_bytes_max = max(options.recording_bytes_max, 16 * RECORDING_ENOUGH)
    chosen = _draw_recovery(options, plan, kinds)
    if points is None and kinds is None and chosen:
        # As many consecutive seeds as there are points try each of them once.
        points = (POINTS[seed % len(POINTS)],)
    # Crashes are far enough apart that the participant is a member again, so that the next point is passed.
    apart = options.lease_ns + _BACK_NS
    options.faults_ns = max(options.faults_ns, apart * len(points or ()))
    for place, name in enumerate(points or ()):
        point = Fault(kind="crash-at", point=name)
        # Early, because a crash that is armed has no effect if its point is not passed before all faults end.
        point.at_ns, point.for_ns = (
            place * apart + random.between(SECOND // 4, SECOND),
            log_uniform(random, 20 * MS, 2 * SECOND),
        )
        if random.chance(2, 3) and not _loses(point) and not options.recovery:
            chosen = [fault for fault in chosen if not _loses(fault)]
        chosen.append(point)
        if name.startswith("abort"):
            # If nothing else aborts an epoch, an operator does.
            chosen += [Fault(kind="abort", at_ns=point.at_ns, point="order.sent", nth=nth) for nth in (1, 4, 9)]
    return Run(options=options, faults=sorted(chosen, key=lambda fault: (fault.at_ns, fault.kind)), user=user)


def _draw_recovery(options: Options, plan: UserPlan, kinds: list[str] | None) -> list[Fault]:
    """Decide how agents come back after a crash, and draw the faults that such a world can have."""
    asked = {*(kinds or ())}
    # After these, there may be nothing that agents could come back from.
    lasting = {*NOT_WITH_DEPLOYS, *SPOILING, *ELSEWHERE_ONLY, *LOSSES_ONLY} & asked
    if plan.hosts_kinds and lasting:
        raise ConfigError("faults", f"worlds with hosts= or begin= have no {', '.join(sorted(lasting))}")
    if not plan.hosts_kinds and (plan.after_loss or lasting):
        if plan.durability != ANY:
            why = "after_loss=True" if plan.after_loss else f"the fault {min(lasting)}"
            raise ConfigError("durability", f"with {why}, agents begin anew after a crash: leave one of them out")
        return draw_faults(options, kinds, force=False)
    options.recovery = options.deploys = True
    of_turns = sorted(asked.intersection(TURNS_ONLY))
    if plan.durability == "epoch" and of_turns:
        raise ConfigError("faults", f'worlds with durability="epoch" have no {", ".join(of_turns)}')
    drawn_turns = plan.durability == ANY and stream(options.seed, "user durability").chance(1, 3)
    if plan.durability == "turn" or of_turns or drawn_turns:
        for_turns(options)
    drawn = draw_faults(options, kinds, force=False)
    return with_deploys(options, drawn) if kinds is None else drawn


def _loses(fault: Fault) -> bool:
    return fault.kind in LOSING or fault.point.startswith(_PARTICIPANTS_POINTS)


def run_plan(
    plan: UserPlan, what: Run, *, trace_file: TextIO | None = None, recorder: Recorder | None = None
) -> tuple[Outcome, int]:
    """Carry out one run of users' agents.

    Returns:
        The outcome, and the number of cuts that the invariants have checked.
    """
    # Handlers often use this global generator, so a run sets its seed.
    before = global_random.getstate()
    global_random.seed(what.options.seed)
    # The coroutines of killed processes are closed without their loop and context. A framework's `finally` then raises.
    hook = sys.unraisablehook
    sys.unraisablehook = lambda told: None if isinstance(told.object, _KILLED) else hook(told)
    try:
        plan.begin_run(what)
        outcome = run(what, trace_file=trace_file, recorder=recorder, make_workload=plan.workload)
    finally:
        plan.end_run()
        global_random.setstate(before)
        sys.unraisablehook = hook
    plan.demand_complete()
    return outcome, plan.cuts


def in_words(outcome: Outcome) -> str:
    """What a run has broken. Users know their own rules by name, but not the numbers of the simulator's."""
    if outcome.invariant == "L9":
        return "the rule that every turn ends"
    return "a promise of Cleancut itself" if re.fullmatch(r"[ILP]\d+\w?", outcome.invariant) else outcome.invariant


def picture(
    plan: UserPlan, what: Run, *, epoch: int | None = None, begin: int | None = None, end: int | None = None
) -> tuple[str, list[str]]:
    """A run as a space-time diagram.

    Args:
        plan: The users' agents.
        what: The run.
        epoch: As for `simulations.commands.pictures.scene.scene_of`.
        begin: As for `simulations.commands.pictures.scene.scene_of`.
        end: As for `simulations.commands.pictures.scene.scene_of`.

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
    outcome, _ = run_plan(plan, what, recorder=recorder)
    scene = scene_of(recorder, outcome, epoch=epoch, begin=begin, end=end)
    return drawn(scene), sentences(scene)


class UserShrinker(Shrinker):
    """Shrinks a failing run of users' agents."""

    def __init__(
        self,
        plan: UserPlan,
        what: Run,
        outcome: Outcome,
        *,
        tell: Callable[[str], None],
        trials_max: int,
        smaller: Callable[[Run], None],
    ) -> None:
        super().__init__(
            what,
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
        yield from self.plainer_worlds()

    def _without_messages(self) -> Iterator[Run]:
        """Runs that each leave out one more `start` message.

        An invariant may need one of them, and is then broken without it in any run. That would be another failure, so such a
        message stays.
        """
        for number in range(self._plan.messages_from_outside):
            user = self.what.user
            assert user is not None, "users' runs say whose they are"
            if number in user.left_out or not self.what.faults:
                continue
            less = msgspec.structs.replace(user, left_out=sorted([*user.left_out, number]))
            trial = msgspec.structs.replace(self.what, user=less)
            calm = self.attempt(msgspec.structs.replace(trial, faults=[]))
            if calm is not None and calm.ok:
                yield trial


def _merged(what: Run, nodes: int) -> Run:
    """The run with fewer participants. The last one hosts the agents of those that are left out, and gets their faults."""

    def moved(name: str) -> str:
        if not (name.startswith("p") and name[1:].isdecimal()):
            return name
        return f"p{min(int(name[1:]), nodes)}"

    faults = [
        msgspec.structs.replace(fault, who=moved(fault.who), other=moved(fault.other))
        for fault in what.faults
        if not fault.other or moved(fault.who) != moved(fault.other)
    ]
    return msgspec.structs.replace(with_options(what, nodes=nodes), faults=faults)
