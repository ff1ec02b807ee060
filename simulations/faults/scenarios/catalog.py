"""Named scenarios: failures known from other systems, reproduced as runs that must pass.

A scenario is a list of runs (`simulations.options.Run`) and a scenario-specific check
(`simulations.faults.scenarios.checks`), which runs at the end of each fault phase. The usual oracles apply as well.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from simulations.cluster.cluster import SimulatedCluster
from simulations.faults.injection import Injector
from simulations.faults.points import POINTS, SEALED_POINTS
from simulations.faults.scenarios import checks
from simulations.faults.scenarios.long_call import long_call_plan
from simulations.options import Fault, Options, Run
from simulations.oracles.liveness import require_all_members, require_commits, require_ends, require_quiet
from simulations.oracles.stored.corruption import check_corruption
from simulations.run import deferred_gc
from simulations.workloads.catalog import workload_of
from simulations.world.event_queue import MS, SECOND, US
from simulations.world.trace import Trace

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.user_agents.workload import UserPlan


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """One scenario."""

    what: str
    """What happens, and what the cluster must do."""
    runs: tuple[Run, ...]
    check: Callable[[SimulatedCluster, Injector], None]
    """Checks the cluster after a run. Raises `Violation`."""
    plan: Callable[[], UserPlan] | None = None
    """Makes the scenario's own agents; None: the options name a workload."""


def play(scenario: Scenario) -> None:
    """Execute all runs of a scenario.

    Raises:
        Violation: An oracle or the check has found a violation.
    """
    for run in scenario.runs:
        plan = scenario.plan() if scenario.plan is not None else None
        if plan is not None:
            plan.begin_run(run)
        cluster = SimulatedCluster(run.options, Trace(), workload_of if plan is None else plan.workload)
        injector = Injector(cluster)
        try:
            with deferred_gc(), cluster.patched_environment():
                _play(scenario, run, cluster, injector)
        finally:
            cluster.workload.close()
            if plan is not None:
                plan.end_run()


def _play(scenario: Scenario, run: Run, cluster: SimulatedCluster, injector: Injector) -> None:
    cluster.boot()
    injector.inject(run.faults)
    cluster.world.run(run.options.faults_ns)
    scenario.check(cluster, injector)
    cluster.heal()
    require_all_members(cluster)
    require_ends(cluster)
    if scenario.check is not checks.recording_limit:
        require_commits(cluster, 2)
    cluster.workload.switch.on = False
    if cluster.workload.becomes_idle:
        require_quiet(cluster)
        require_commits(cluster, 1)
    check_corruption(cluster)
    cluster.workload.check_final_state(cluster)


def _options(seed: int, **changes: object) -> Options:
    options = Options(seed=seed, nodes=4, faults_ns=10 * SECOND, tick_ns=400 * MS)
    for name, value in changes.items():
        setattr(options, name, value)
    return options


SCENARIOS: Final[dict[str, Scenario]] = {
    "D1": Scenario(
        what="A participant falls silent: the epoch aborts at its deadline and names it; the next ones commit.",
        runs=(
            Run(
                options=_options(1, nodes=8, deadline_ns=2 * SECOND, lease_ns=8 * SECOND, interval_ns=500 * MS),
                faults=[Fault(kind="pause", at_ns=3 * SECOND, for_ns=3 * SECOND, who="p3")],
            ),
        ),
        check=checks.silent,
    ),
    "D2": Scenario(
        what="A handler awaits a ten-minute call: epochs still commit, and record its message as in progress.",
        runs=(
            Run(
                options=_options(
                    2, nodes=3, workload="user", deadline_ns=5 * SECOND, interval_ns=SECOND, faults_ns=15 * SECOND
                ),
                faults=[],
            ),
        ),
        check=checks.long_call,
        plan=long_call_plan,
    ),
    "D3": Scenario(
        what="Consumers are slower than producers: an epoch still finishes in less than a second.",
        runs=(
            Run(
                options=_options(
                    3,
                    nodes=3,
                    workload="pipeline",
                    turn_ns=2 * MS,
                    burst=40,
                    tick_ns=100 * MS,
                    interval_ns=400 * MS,
                    faults_ns=4 * SECOND,
                ),
                faults=[],
            ),
        ),
        check=checks.slow_consumer,
    ),
    "D3-limit": Scenario(
        what="Overload on slow links with a small recording limit: epochs abort naming the limit; memory is bounded.",
        runs=(
            Run(
                options=_options(
                    31,
                    workload="pipeline",
                    burst=40,
                    tick_ns=100 * MS,
                    latency_ns=300 * MS,
                    jitter_ns=200 * MS,
                    faults_ns=8 * SECOND,
                    recording_bytes_max=2000,
                ),
                faults=[],
            ),
        ),
        check=checks.recording_limit,
    ),
    "D6": Scenario(
        what="The leader pauses while finishing an epoch and resumes after a failover: each epoch has one manifest.",
        runs=tuple(
            Run(
                options=_options(60 + index, nodes=2, faults_ns=20 * SECOND, store_ns=60 * MS),
                faults=[Fault(kind="pause-coordinator", at_ns=3 * SECOND, for_ns=14 * SECOND, point=point, nth=1)],
            )
            for index, point in enumerate(
                (
                    "cut.before_assemble",
                    "cut.assembled",
                    "seal.before_propose",
                    "seal.applied",
                    "manifest.before_put",
                    "manifest.after_put",
                    "commit.before_propose",
                )
            )
        ),
        check=checks.sleeping_leader,
    ),
    "D7": Scenario(
        what="A process crashes at each failpoint in turn: every epoch commits or aborts, and none is partial.",
        runs=tuple(
            Run(
                options=_options(
                    70 + index,
                    nodes=3,
                    # A journal is rewritten only after some dozen entries.
                    faults_ns=(12 if "rewrite" in point or "rename" in point else 6) * SECOND,
                    deadline_ns=2 * SECOND,
                    interval_ns=400 * MS,
                    # An abort needs a reason.
                    recording_bytes_max=64 if point.startswith("abort") else 1 << 20,
                    latency_ns=5 * MS if point.startswith("abort") else MS,
                    tick_ns=(40 if point.startswith("abort") else 400) * MS,
                    disk=index % 2 == 0,
                ),
                faults=[
                    Fault(kind="crash-at", at_ns=2 * SECOND, for_ns=SECOND, point=point, nth=2),
                    # A vote happens only in an election.
                    *([Fault(kind="depose", at_ns=4 * SECOND)] if "vote" in point else []),
                ],
            )
            for index, point in enumerate(POINTS)
        ),
        check=checks.leader_dies,
    ),
    "D14": Scenario(
        what="Participants leave, crash and rejoin: each epoch keeps the members it started with, and none stalls.",
        runs=(
            Run(
                options=_options(14, interval_ns=300 * MS, lease_ns=1500 * MS, store_ns=40 * MS, faults_ns=14 * SECOND),
                faults=[
                    Fault(kind="leave", at_ns=2 * SECOND, who="p2", point="order.sent"),
                    Fault(kind="crash", at_ns=5 * SECOND, for_ns=200 * MS, who="p3", point="order.sent"),
                    Fault(kind="leave", at_ns=8 * SECOND, who="p1"),
                ],
            ),
        ),
        check=checks.membership_changes,
    ),
    "D15": Scenario(
        what="Wall clocks jump an hour back and forth in the middle of epochs: numbers grow, durations stay right.",
        runs=(
            Run(
                options=_options(15, coordinators=1, interval_ns=700 * MS, store_ns=30 * MS, turn_ns=20 * US),
                faults=[
                    Fault(kind="clock", at_ns=3 * SECOND, for_ns=3600 * SECOND, rate=1, who="c1"),
                    Fault(kind="clock", at_ns=6 * SECOND, for_ns=3600 * SECOND, who="c1"),
                    *(Fault(kind="trigger", at_ns=at * SECOND + at * 37 * MS) for at in range(2, 9)),
                ],
            ),
        ),
        check=checks.clock_jumps,
    ),
    "rot": Scenario(
        what="Uploads are corrupted before they are read: those epochs abort in time, and later ones are not delayed.",
        runs=(
            Run(
                options=_options(90, interval_ns=400 * MS),
                faults=[Fault(kind="store-rot-upload", at_ns=3 * SECOND, for_ns=3 * SECOND, rate=500)],
            ),
            Run(
                options=_options(91, interval_ns=400 * MS, disk=True),
                faults=[Fault(kind="store-rot-upload", at_ns=3 * SECOND, for_ns=3 * SECOND, rate=500)],
            ),
        ),
        check=checks.rotten_uploads,
    ),
    "sealed": Scenario(
        what="The leader dies between seal and manifest, and the epoch is damaged: it is abandoned; later ones commit.",
        runs=tuple(
            Run(
                options=_options(95 + index, nodes=2, interval_ns=400 * MS, disk=disk, faults_ns=14 * SECOND),
                faults=[
                    Fault(kind="store-rot-sealed", at_ns=3 * SECOND, for_ns=SECOND, other=operator),
                    *([Fault(kind="crash-at", at_ns=3 * SECOND, for_ns=SECOND, point=point)] if point else []),
                ],
            )
            for index, (operator, disk, point) in enumerate(
                (
                    ("", False, ""),
                    ("operator", True, ""),
                    *(("operator", False, point) for point in SEALED_POINTS),
                )
            )
        ),
        check=checks.abandoned_epoch,
    ),
    "sealed-asleep": Scenario(
        what="A paused leader resumes after its sealed epoch was abandoned: the store rejects its manifest.",
        runs=tuple(
            Run(
                options=_options(105 + index, nodes=2, interval_ns=400 * MS, disk=disk, faults_ns=24 * SECOND),
                faults=[Fault(kind="store-rot-sealed", at_ns=3 * SECOND, for_ns=14 * SECOND, other="asleep")],
            )
            for index, disk in enumerate((False, True))
        ),
        check=checks.abandoned_with_paused_leader,
    ),
    "sealed-awake": Scenario(
        what="A paused leader stores its manifest before its successor abandons the epoch: the epoch commits.",
        runs=(
            Run(
                options=_options(107, interval_ns=400 * MS, faults_ns=16 * SECOND),
                faults=[Fault(kind="store-rot-sealed", at_ns=3 * SECOND, for_ns=4500 * MS, other="asleep")],
            ),
        ),
        check=checks.found_stored,
    ),
}
"""All scenarios by name."""
