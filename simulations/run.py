"""Executes one simulated run, which has three phases in virtual time.

* Faults: they are injected for `Options.faults_ns`. Oracles check safety, but not liveness.
* Healed: all faults have ended. All participants must rejoin, open epochs must end and new ones must commit (invariants
  L1 to L3).
* Quiescent: agents start no new work and all messages are delivered. Then one more epoch is checked.

Run option: `namesake` (a second cluster reuses the name).
"""

from __future__ import annotations

import gc
import traceback
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TextIO

import msgspec

from simulations.cluster.cluster import SimulatedCluster
from simulations.cluster.driver_checks import check_no_leaks, check_scrub_repairs
from simulations.components.edges.log_reader import read_beside_writer
from simulations.components.edges.transports import carry_frames
from simulations.faults.chosen import fails_step
from simulations.faults.failing_steps import failing_steps
from simulations.faults.injection import Injector
from simulations.faults.operators.forking import options_of_fork, run_fork
from simulations.oracles.liveness import (
    must_commit_under_load,
    require_all_members,
    require_commits,
    require_ends,
    require_quiet,
)
from simulations.oracles.policies import require_no_epochs
from simulations.oracles.refusals import require_answers
from simulations.oracles.stored.corruption import check_corruption
from simulations.workloads.catalog import workload_of
from simulations.world.event_queue import StepsExhausted
from simulations.world.probes import StepEvent
from simulations.world.trace import Trace
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from simulations.commands.pictures.recorder import Recorder
    from simulations.faults.operators.forking import Forked
    from simulations.options import Run
    from simulations.workloads.catalog import MakeWorkload

SAFETY: Final = "safety"
LIVENESS: Final = "liveness"
CRASH: Final = "crash"
NAMESAKE: Final = 1 << 40
"""The seed bit that is flipped for a second cluster with the same name."""
COLLECT_EVERY: Final = 1_000_000
"""Garbage collection threshold in new containers: a few hundred megabytes, which most runs never reach."""


@dataclass(kw_only=True)
class Outcome:
    """The outcome of a run."""

    seed: int
    kind: str = ""
    """`safety`, `liveness`, `crash` (an unexpected exception), or "" if the run passed."""
    invariant: str = ""
    text: str = ""
    digest: str = ""
    """Digest over all events."""
    events: int = 0
    """Events of the protocol: messages sent, messages delivered, and everything else that was traced."""
    virtual_ns: int = 0
    commits: int = 0
    aborts: int = 0
    recorded: int = 0
    """In-flight messages in the checked manifests."""
    probes: dict[str, int] = field(default_factory=dict)
    fired: dict[str, int] = field(default_factory=dict)
    steps_hit: list[str] = field(default_factory=list)
    """The names of the steps at which chosen faults have fired."""
    steps: list[StepEvent] = field(default_factory=list)
    """If a chosen fault has fired at a step: the events of all steps."""
    last: list[str] = field(default_factory=list)
    """The last trace lines of a failed run."""

    @property
    def ok(self) -> bool:
        """Whether no invariant was broken."""
        return not self.kind


def run(
    spec: Run,
    *,
    trace_file: TextIO | None = None,
    recorder: Recorder | None = None,
    make_workload: MakeWorkload = workload_of,
) -> Outcome:
    """Execute a run. Failures are reported in the outcome and never raised.

    Args:
        spec: Options and faults.
        trace_file: Receives one line per event.
        recorder: Records events for a diagram, instead of `trace_file`.
        make_workload: Makes the workload from options and targets. Default: the one that the options name.
    """
    with deferred_gc():
        return _run(spec, Trace(trace_file) if recorder is None else recorder, recorder, make_workload)


def _run(spec: Run, trace: Trace, recorder: Recorder | None, make_workload: MakeWorkload) -> Outcome:
    outcome = Outcome(seed=spec.options.seed)
    cluster: SimulatedCluster | None = None
    injector: Injector | None = None
    try:
        with _with_mutant(spec.options.mutant):
            cluster = SimulatedCluster(spec.options, trace, make_workload)
            with cluster.patched_environment():
                if recorder is not None:
                    recorder.attach(cluster)
                injector = Injector(cluster)
                with failing_steps(injector.chosen) if any(map(fails_step, spec.faults)) else nullcontext():
                    _phases(cluster, injector, spec)
            for forked in cluster.forks:
                _run_fork(spec, forked, cluster, trace, make_workload)
            if spec.options.namesake:
                _run_namesake(spec, cluster, trace, make_workload)
            if spec.options.reader:
                read_beside_writer(spec.options.seed, trace, cluster.probes)
            if spec.options.transports:
                carry_frames(spec.options.seed, trace, cluster.probes, broker=spec.options.broker)
    except Violation as violation:
        outcome.kind = violation.kind
        outcome.invariant = violation.invariant
        outcome.text = violation.text
    except StepsExhausted as error:
        outcome.kind, outcome.invariant, outcome.text = LIVENESS, "L9", str(error)
    except Exception as error:  # noqa: BLE001 - whatever the product raises is a finding
        frames = traceback.extract_tb(error.__traceback__)[-4:]
        where = " < ".join(
            f"{frame.filename.rsplit('/', 2)[-1]}:{frame.lineno} {frame.name}" for frame in reversed(frames)
        )
        outcome.kind, outcome.invariant = CRASH, type(error).__name__
        outcome.text = f"{type(error).__name__}: {error} at {where}"
    if cluster is not None and injector is not None:
        _fill(outcome, cluster, injector)
    outcome.digest = trace.digest()
    if not outcome.ok:
        outcome.last = list(trace.last())
    if cluster is not None:
        cluster.workload.close()  # last, because tasks that are cancelled here are no part of the run
    return outcome


def _with_mutant(name: str) -> AbstractContextManager[None]:
    if not name:
        return nullcontext()
    # Imported on demand: mutants reach into private code all over Cleancut, and users' tests must not depend on them.
    from simulations.mutants.catalog import mutant_enabled

    return mutant_enabled(name)


def _run_fork(spec: Run, forked: Forked, original: SimulatedCluster, trace: Trace, make_workload: MakeWorkload) -> None:
    options = options_of_fork(spec.options)
    trace.note(original.world.now, "fork", "Begins", options, b"%d" % forked.fork.epoch)
    cluster = SimulatedCluster(options, trace, make_workload, forked)
    cluster.workload.names = original.workload.names
    try:
        with cluster.patched_environment():
            run_fork(cluster)
    finally:
        for name, count in cluster.probes.hits.items():
            if name.startswith("fork."):
                original.probes.hits[name] = original.probes.hits.get(name, 0) + count
        cluster.workload.close()


def _run_namesake(spec: Run, first: SimulatedCluster, trace: Trace, make_workload: MakeWorkload) -> None:
    """Run a second, fault-free cluster with the same name, idempotency keys and bank, to detect id collisions."""
    options = msgspec.structs.replace(
        options_of_fork(spec.options), seed=spec.options.seed ^ NAMESAKE, losses=False, namesake=False
    )
    spec = msgspec.structs.replace(spec, options=options, faults=[])
    trace.note(first.world.now, "namesake", "Begins", options)
    cluster = SimulatedCluster(spec.options, trace, make_workload)
    cluster.workload.share_services_with(first.workload)
    try:
        with cluster.patched_environment():
            _phases(cluster, Injector(cluster), spec)
            first.probes.hit("namesake.run")
    finally:
        cluster.workload.close()


@contextmanager
def deferred_gc() -> Iterator[None]:
    """Defer Python's garbage collection until after a run, which keeps almost all of its objects alive anyway.

    Only a very large run triggers a collection earlier. The final one scans just the young generations, and so skips
    the imported modules.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(COLLECT_EVERY, 20, 100)
    try:
        yield
    finally:
        gc.collect(1)
        gc.set_threshold(*thresholds)


def _phases(cluster: SimulatedCluster, injector: Injector, spec: Run) -> None:
    cluster.boot()
    injector.inject(spec.faults)
    cluster.world.run(spec.options.faults_ns)
    injector.chosen.finish()
    cluster.heal()
    cluster.workload.healed(cluster)
    require_all_members(cluster)
    if cluster.workload.brief:
        cluster.workload.check_liveness(cluster)
        return
    require_ends(cluster)
    if must_commit_under_load(cluster):
        # A workload that becomes idle needs only one commit here, because another is required below.
        require_commits(cluster, 1 if cluster.workload.becomes_idle else 2)
    if cluster.api is not None:
        cluster.api.check_requests_complete()
    cluster.workload.check_liveness(cluster)
    cluster.workload.switch.on = False
    if cluster.workload.becomes_idle:
        # A participant may be declared lost after the faults end. It must rejoin before its messages can arrive.
        require_all_members(cluster)
        require_quiet(cluster)
        require_commits(cluster, 1)
        if spec.options.policy != "periodic":
            require_no_epochs(cluster)
    require_answers(cluster)
    if cluster.api is not None:
        cluster.api.monitor.check_views()
    cluster.oracles.collection.check_end()
    if spec.options.history:
        cluster.oracles.turns.check_end()
    check_no_leaks(cluster)
    check_corruption(cluster)
    cluster.oracles.history.check_replicas()
    cluster.oracles.history.check_abandoned()
    cluster.workload.check_final_state(cluster)
    if spec.options.offline:
        # Imported here, because few runs need the tools, and they load the library for encryption.
        from simulations.oracles.stored.offline import check_offline

        check_offline(cluster)
    check_scrub_repairs(cluster)


def _fill(outcome: Outcome, cluster: SimulatedCluster, injector: Injector) -> None:
    truth = cluster.truth
    history = cluster.oracles.history
    outcome.events = truth.sends + truth.deliveries + cluster.trace.count
    outcome.virtual_ns = cluster.world.now
    outcome.commits = history.commits
    outcome.aborts = history.aborts
    outcome.recorded = cluster.oracles.recorded_messages
    if outcome.recorded:
        cluster.probes.hit("cut.message_in_flight")
    outcome.probes = dict(sorted(cluster.probes.hits.items()))
    outcome.fired = dict(sorted(injector.fired.items()))
    outcome.steps_hit = [step.name for step in cluster.probes.steps_hit]
    outcome.steps = cluster.probes.steps if outcome.steps_hit else []
