"""Selects the steps that the picture of a failing run of users' agents shows."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from simulations.faults.chosen import STEP_POINTS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from simulations.commands.pictures.recorder import Recorder
    from simulations.run import Outcome
    from simulations.world.probes import StepEvent

_STARTED, _RETURNED, _RECORDED = STEP_POINTS
VERBS: Final = {_STARTED: "starts", _RETURNED: "returns", _RECORDED: "is recorded"}
_EVENTS_MAX: Final = 24
_NOTES_MAX: Final = 6


def steps_concerned(recorder: Recorder, outcome: Outcome) -> list[StepEvent]:
    """Return the events of the steps that a fault has hit or interrupted, or else of the agents that the failure names.

    If there are none of either, these are the last steps before the failure.
    """
    probes = recorder.cluster.probes
    if outcome.ok or recorder.cluster.options.workload != "user":
        return []
    counts = Counter((step.agent, step.name, step.point) for step in probes.steps)
    interrupted = {
        (agent, name) for agent, name, _ in counts if counts[agent, name, _STARTED] > counts[agent, name, _RECORDED]
    }
    suspects = {(step.agent, step.name) for step in probes.steps_hit} or interrupted
    steps = [step for step in probes.steps if (step.agent, step.name) in suspects]
    if probes.steps_hit:
        first = max(0, steps.index(probes.steps_hit[0]) - 2)
        return steps[first : first + _EVENTS_MAX]
    named = [step for step in probes.steps if step.agent in outcome.text]
    return (steps or named or probes.steps)[-_EVENTS_MAX:]


def describe_steps(steps: Sequence[StepEvent], hit: Sequence[StepEvent]) -> list[str]:
    """Return one sentence for each step name of each agent and participant."""
    groups: dict[tuple[str, str, str], list[StepEvent]] = {}
    for step in steps:
        groups.setdefault((step.agent, step.name, step.participant), []).append(step)
    lines = []
    for (agent, name, participant), events in list(groups.items())[:_NOTES_MAX]:
        counts = Counter(step.point for step in events)
        line = f"{agent}: {name} on {participant}: {counts[_STARTED]} started, {counts[_RETURNED]} returned"
        faults = "".join(f"; a fault fires as it {VERBS[step.point]}" for step in hit if step in events)
        lines.append(f"{line}, {counts[_RECORDED]} recorded{faults}.")
    return lines
