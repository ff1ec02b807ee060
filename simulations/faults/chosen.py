"""Injects the faults that a user has chosen (`cleancut.testing.Fault`).

A chosen fault names its target by role, so it is resolved when it fires, into faults of `simulations.faults.injection`.
It fires at the first opportunity from its start time on: when its target is running and its moment, if any, has come.
At the moment of a step, `Fault.other` may name the step, which must then be one of the target.
The fault phase lasts until every chosen fault has fired and ended. One that never fires fails the run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.ids import AgentId
from simulations.faults.outages import OUTAGE_KINDS
from simulations.options import LEADER, Fault
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.probes import StepEvent
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.cluster import SimulatedCluster

PREFIX: Final = "chosen-"
"""Distinguishes a chosen fault's kind from the simulator's own kinds, in a run and its replay file."""
STEP_FAILURES: Final = ("step-error", "step-timeout")
"""The kinds that fail a step instead of a process (`simulations.faults.failing_steps`)."""
CHOSEN_KINDS: Final = (
    "crash",
    "freeze",
    "partition",
    "leader-change",
    "store-down",
    "database-down",
    *OUTAGE_KINDS,
    "deploy",
    *STEP_FAILURES,
)
MOMENTS: Final = {
    "epoch-started": "start.applied",
    "markers-sent": "local.encoded",
    "snapshot-stored": "snapshot.after_put",
    "epoch-sealed": "seal.applied",
    "epoch-committed": "commit.applied",
    "step-started": "effect.claimed",
    "step-returned": "effect.called",
    "step-recorded": "effect.recorded",
    "rollback-started": "rollback.applied",
    "rollback-loaded": "restore.loaded",
}
"""Public name -> failpoint."""
STEP_POINTS: Final = tuple(point for moment, point in MOMENTS.items() if moment.startswith("step-"))
NEVER_FIRED: Final = "the rule that every chosen fault fires"
WAIT_NS: Final = 30 * SECOND
"""How long a run waits for the next chosen fault: enough for an election, a lease expiry and a rollback."""
_BACKLOG_NS: Final = 600 * SECOND
"""How long it waits at most while agents reach new steps, since the target may be queued behind them."""
_POLL_NS: Final = 10 * MS


def describe_chosen(fault: Fault) -> str:
    """Format a chosen fault in the user's terms."""
    words = [fault.kind.removeprefix(PREFIX), fault.who]
    if fault.at_ns or not fault.point:
        words.append(f"at {fault.at_ns / SECOND:g}s")
    words += [f"when {moment}" for moment, point in MOMENTS.items() if point == fault.point]
    if fault.other:
        words.append(f"of {fault.other}")
    return " ".join(filter(None, words))


def is_of_target(step: StepEvent, target: str) -> bool:
    """Whether a step is one of a fault's target: an agent or a participant. The leader stands for all."""
    return target in {"", LEADER, step.agent, step.participant}


def fails_step(fault: Fault) -> bool:
    """Whether a fault is one of `STEP_FAILURES`."""
    return fault.kind.removeprefix(PREFIX) in STEP_FAILURES


def _is_aimed_at(fault: Fault, step: StepEvent) -> bool:
    # An adapter names a step such as "tool charge".
    return is_of_target(step, fault.who) and fault.other in {step.name, step.name.rpartition(" ")[2]}


class ChosenFaults:
    """The chosen faults of one run.

    Args:
        cluster: The cluster of the run.
        start: Applies one of the simulator's faults, and says whether it took effect.
        count: Counts a kind of fault that has fired without `start`.
    """

    def __init__(self, cluster: SimulatedCluster, start: Callable[[Fault], bool], count: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._start = start
        self._count = count
        self._random = stream(cluster.options.seed, "chosen faults")
        self._pending: list[Fault] = []
        self._busy_until = 0
        self._step_outages: list[tuple[Fault, int]] = []
        """The failures of steps that have fired, each with the time at which it ends."""

    def schedule(self, fault: Fault) -> None:
        """Wait for the fault's time, and then for its moment or its target."""
        self._pending.append(fault)
        self._busy_until = max(self._busy_until, fault.at_ns)
        if not fails_step(fault):
            self._cluster.world.at(fault.at_ns, self._random, self._arm if fault.point else self._attempt, fault)

    def fire_at_step(self, point: str, agent: str, name: str) -> tuple[Fault, int] | None:
        """Return the fault that fails a running step at this point, if any, and how many nanoseconds it still lasts."""
        cluster = self._cluster
        assert cluster.acting is not None, "a process runs the step"
        now = cluster.world.now
        step = StepEvent(cluster.acting.now, cluster.acting.name, point, agent, name)

        def applies(fault: Fault) -> bool:
            return fault.point == point and _is_aimed_at(fault, step)

        for fault, ends_at in self._step_outages:
            if now < ends_at and applies(fault):
                return fault, ends_at - now
        for fault in filter(fails_step, self._pending):
            if now >= fault.at_ns and applies(fault):
                self._begin_step_outage(fault, step)
                return fault, fault.for_ns
        return None

    def _begin_step_outage(self, fault: Fault, step: StepEvent) -> None:
        probes = self._cluster.probes
        self._pending.remove(fault)
        self._step_outages.append((fault, self._cluster.world.now + fault.for_ns))
        self._note_fired(fault)
        self._count(fault.kind.removeprefix(PREFIX))
        # Pictures look the hit up among the steps' events. A start has one already, but a failed return gets none.
        same = [event for event in probes.steps if event._replace(at=step.at) == step]
        if same and step.point == MOMENTS["step-started"]:
            step = same[-1]
        else:
            probes.steps.append(step)
        probes.steps_hit.append(step)

    def finish(self) -> None:
        """Extend the fault phase until all chosen faults have fired and ended.

        Raises:
            LivenessViolation: One of them never fired.
        """
        world = self._cluster.world
        while self._pending:
            busy_until = self._busy_until
            steps_reached = self._steps_reached()
            world.run(max(world.now, busy_until) + WAIT_NS, until=lambda: not self._pending)
            has_backlog = self._steps_reached() > steps_reached and world.now < busy_until + _BACKLOG_NS
            if self._pending and self._busy_until == busy_until and not has_backlog:
                raise LivenessViolation(NEVER_FIRED, "; ".join(map(self._why_pending, self._pending)))
        if self._busy_until > world.now:
            world.run(self._busy_until)

    def _steps_reached(self) -> int:
        return len({(step.agent, step.name) for step in self._cluster.probes.steps})

    def _why_pending(self, fault: Fault) -> str:
        names = sorted({step.name for step in self._cluster.probes.steps if is_of_target(step, fault.who)})
        if fault.other and names:
            cause = f"no such step came, and the target's steps were {', '.join(names)}"
        elif fault.point:
            cause = (
                "its moment did not come (a step needs a handler that runs one on the target, a rollback needs a crash)"
            )
        elif fault.kind == f"{PREFIX}deploy":
            cause = "a participant did not leave and rejoin"
        else:
            cause = "its target was not running"
        options = "`step`, `at` or `when`" if fault.other else "`at` or `when`"
        waited = f"The run waited until {self._cluster.world.now // SECOND}s"
        return f"`{describe_chosen(fault)}` never happened: {cause}; change its target, {options}. {waited}"

    def _arm(self, fault: Fault) -> None:
        self._cluster.probes.arm(fault.point, 1, lambda process: self._on_moment(fault, process))

    def _on_moment(self, fault: Fault, process: str) -> None:
        cluster = self._cluster
        target = self._resolve(fault.who)
        same_role = (target in cluster.participants) == (process in cluster.participants)
        step = cluster.probes.steps[-1] if fault.point in STEP_POINTS else None
        is_other_host = bool(target) and same_role and target != process
        is_other_step = step is not None and bool(fault.other) and not _is_aimed_at(fault, step)
        if is_other_host or is_other_step:
            self._arm(fault)
        elif target == process and fault.kind == f"{PREFIX}crash":
            self._attempt(fault, step)
        else:
            # Only a crash of the process itself may interrupt the event that passes the failpoint.
            cluster.world.at(cluster.world.now, self._random, self._attempt, fault, step)

    def _attempt(self, fault: Fault, step: StepEvent | None = None) -> None:
        cluster = self._cluster
        target = self._resolve(fault.who)
        parts = [] if target is None else self._expand(fault, target)
        started = [part for part in parts if self._start(part)]
        if not started:
            if fault.point:
                self._arm(fault)
            else:
                cluster.world.after(_POLL_NS, self._random, self._attempt, fault)
            return
        self._note_fired(fault)
        if step is not None:
            cluster.probes.steps_hit.append(step)
        if fault.kind == f"{PREFIX}deploy" and not fault.who:
            self._continue_deploy(fault, cluster.participants[1:])
        else:
            self._pending.remove(fault)

    def _note_fired(self, fault: Fault) -> None:
        now = self._cluster.world.now
        self._cluster.trace.note(now, "scenario", "ChosenFault", fault)
        self._busy_until = max(self._busy_until, now + fault.for_ns)

    def _continue_deploy(self, fault: Fault, remaining: list[str]) -> None:
        """Restart the next participant once the previous one has rejoined."""
        cluster = self._cluster
        if cluster.all_members():
            if not remaining:
                self._pending.remove(fault)
                return
            if self._start(Fault(kind="deploy", who=remaining[0], for_ns=fault.for_ns)):
                self._note_fired(fault)
                remaining = remaining[1:]
        cluster.world.after(_POLL_NS, self._random, self._continue_deploy, fault, remaining)

    def _resolve(self, target: str) -> str | None:
        """Return the name of the target's process, "" for the whole cluster, or None if it is not running."""
        cluster = self._cluster
        if not target:
            return ""
        if target == LEADER:
            leader = cluster.log.leader
            return leader.name if leader is not None and leader.alive else None
        if target not in cluster.participants:
            # The participants' own view is used, because there may be no leader to ask.
            known = [process.machine.topology for process in cluster.processes.values() if process.machine.topology]
            if not known:
                return None
            target = max(known, key=lambda topology: topology.version).host_of(AgentId(target)) or ""
        return target if cluster.participant(target) is not None else None

    def _expand(self, fault: Fault, target: str) -> list[Fault]:
        """Translate a chosen fault into the simulator's own."""
        cluster = self._cluster
        on_leader = fault.who == LEADER

        def part(kind: str, who: str = target, other: str = "") -> Fault:
            return Fault(kind=kind, at_ns=cluster.world.now, for_ns=fault.for_ns, who=who, other=other)

        match fault.kind.removeprefix(PREFIX):
            case "crash" if on_leader:
                return [part("crash-coordinator")]
            case "freeze":
                return [part("pause-coordinator" if on_leader else "pause")]
            case "partition" if on_leader:
                links = [part("block-control", name, target) for name in cluster.participants]
                return [part("isolate-coordinator"), *links]
            case "partition":
                return [part("partition"), part("block-control")]
            case "leader-change":
                return [part("depose")]
            case "deploy":
                return [part("deploy", target or cluster.participants[0])]
            case kind:
                return [part(kind)]
