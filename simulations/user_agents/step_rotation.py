"""Lets seeds vary the step of a chosen fault that names none.

The first seed takes the first step, and shows which steps the target has. Later seeds take those in turn. A test that
was written for its first step may have no way to finish after a crash in another one, which is then in doubt. So a
varied run that does not finish only warns, and is run again with the first step. A broken invariant always fails.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from protocol.sources import READER_KIND_PREFIX
from simulations.faults.chosen import NEVER_FIRED, PREFIX, STEP_POINTS, describe_chosen, is_of_target
from simulations.user_agents.runs import run_plan

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from simulations.options import Fault, Run
    from simulations.user_agents.report import ReportedRun
    from simulations.user_agents.workload import UserPlan
    from simulations.world.probes import StepEvent


def _names_no_step(fault: Fault) -> bool:
    return fault.kind.startswith(PREFIX) and fault.point in STEP_POINTS and not fault.other


class StepRotation:
    """Executes the runs of one call of `simulate`. `generate` returns a seed's run."""

    def __init__(self, plan: UserPlan, seeds: Sequence[int], generate: Callable[[int], Run]) -> None:
        self._plan = plan
        self._seeds = seeds
        self._generate = generate
        self._steps: list[StepEvent] | None = None
        """Those of the first seed."""
        self.warnings: dict[str, str] = {}
        """By the steps that were hit."""

    def execute(self, run: Run, make: Callable[[Run], ReportedRun]) -> ReportedRun:
        """Execute a seed's run, and return the execution that counts."""
        varied = self._varied(run)
        if varied != run:
            reported = make(varied)
            reported.execute()
            if reported.outcome.kind != "liveness":
                return reported
            self._warn(run, reported)
        reported = make(run)
        reported.execute()
        if self._seeds and run.options.seed == self._seeds[0]:
            self._steps = reported.outcome.steps
        return reported

    def _varied(self, run: Run) -> Run:
        seed = run.options.seed
        if not any(map(_names_no_step, run.faults)) or seed not in self._seeds[1:]:
            return run
        if self._steps is None:  # `SIM_SEED` has selected a later seed
            self._steps = run_plan(self._plan, self._generate(self._seeds[0]))[0].steps
        turn = self._seeds.index(seed)
        return replace(
            run, faults=[self._aimed(fault, turn) if _names_no_step(fault) else fault for fault in run.faults]
        )

    def _aimed(self, fault: Fault, turn: int) -> Fault:
        steps = (step for step in self._steps or () if step.point == fault.point and step.at >= fault.at_ns)
        own = (
            step for step in steps if is_of_target(step, fault.who) and not step.agent.startswith(READER_KIND_PREFIX)
        )
        names = list(dict.fromkeys(step.name for step in own))
        return replace(fault, other=names[turn % len(names)]) if names else fault

    def _warn(self, run: Run, reported: ReportedRun) -> None:
        outcome = reported.outcome
        if outcome.invariant == NEVER_FIRED or not outcome.steps_hit:
            return  # this seed does not reach that step
        fault = next(filter(_names_no_step, run.faults))
        name = outcome.steps_hit[-1]
        self.warnings.setdefault(
            name,
            f"seed {run.options.seed} does not finish if `{describe_chosen(fault)}` hits the step {name}: "
            f"{outcome.text}. To test that, give the Fault step={name!r}, and settle= if the step is in doubt",
        )
