"""Swarm testing: generates a run's options and faults from its seed.

5% of the seeds have no faults, and 15% have exactly one kind. In the rest, each kind is enabled with a probability of
1/2, 1/3, 1/6 or 1/12. Those runs also crash a process at a failpoint chosen by the seed number (`forced`), so that a
few hundred consecutive seeds cover every failpoint. Intensities are log-uniform, and some runs set the product's limits
to extreme values. Each kind has its own random stream, so removing one kind leaves the others unchanged.

`Options.elsewhere` means that agents can move to other participants or be renamed. `Options.turns` enables turn logs.

Sources: Groce et al., Swarm Testing, ISSTA 2012; FoundationDB (randomized knobs).

Run options: `elsewhere` (agents move between hosts), `settled` (an operator decides steps in doubt), `refuse` (no
automatic fallback from a corrupt epoch), `namesake` (a second cluster reuses the name), `by_hand` (rollbacks are
manual), `losses` (entire disks are lost), `disk` (the store is on a disk that may fail).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

from participant.snapshots.packing import PIECE_BYTES
from protocol.limits import KIB, PACK_TARGET_BYTES, SEGMENT_TARGET_BYTES
from simulations.faults.blocked_loops import BLOCKED_ONE_OF, add_blocked_loop
from simulations.faults.deploys import with_deploys
from simulations.faults.hosts import FLEET_KINDS
from simulations.faults.injection import DRIVERS_ONLY, KINDS, LOSSES_ONLY, STUCK_AT, TURNS_ONLY
from simulations.faults.operators.requests import ELSEWHERE_ONLY, TAKING_ONLY
from simulations.faults.outages import OUTAGE_KINDS
from simulations.faults.points import OUTSIDE_POINTS, POINTS, RECOVERY_POINTS, SEALED_POINTS, TURN_POINTS
from simulations.options import PATIENT_NS, TOPOLOGIES, WORKLOADS, Fault, Options, Run
from simulations.workloads.capacity import slow_down
from simulations.world.event_queue import MS, SECOND, US
from simulations.world.prng import Prng, log_uniform, stream
from simulations.world.topologies import names_of

if TYPE_CHECKING:
    from collections.abc import Sequence

PER_KIND_MAX: Final = 12
STEP_NS_MAX: Final = 20 * US
"""Maximum `Options.turn_ns` with tiny pieces or segments, because encoding each one takes as long as a turn."""
SHORT_NS: Final = 8 * SECOND
"""Maximum length of the fault phase in small runs."""
HEAVY: Final = (
    "crash-together",
    "disk-lost",
    "local-lost",
    "local-rot",
    "restore",
    "crash-coordinators",
    "split-leader",
    "crash-leader",
    "power-cut",
    "pause-coordinator",
    "leave",
    "crash",
    "takeover",
    "partition",
    "partition-ring",
    "partition-bridge",
    "partition-halves",
    "swizzle",
    "store-rot-sealed",
    "log-install",
    "stop",
    "stop-coordinator",
    "epoch-spoilt",
    "twin",
    "gone",
    "give-up",
    "rename",
)
"""Fault kinds that disrupt the cluster for seconds. A run has few, because a cluster that is down tests nothing."""
HEAVY_MAX: Final = 3
UNASKED_NS: Final = 10 * SECOND
"""A fault phase this long lets a leader abandon a sealed epoch without an operator's request."""
LIKELIHOODS: Final = (
    "disk-fsync",
    "duplicate",
    "log-late",
    "log-lose",
    "log-refuse",
    "log-silent",
    "log-twice",
    "lose",
    "queued-orders",
    "reorder",
    "log-stale",
    "store-busy",
    "store-fail",
    "store-hang",
    "store-lose-delete",
    "store-unheard",
    "zombies",
)
BROKER_ONLY: Final = ("duplicate", "reorder", "lose")
STREAM_ONLY: Final = ("half-open",)
GROUP_ONLY: Final = ("depose", "split-leader", "log-install", "log-stale")
FOUR_ONLY: Final = ("partition-ring",)
"""Fault kinds that need four participants: in a ring of three, all are neighbours."""
DISK_ONLY: Final = ("disk-fsync", "disk-died", "power-cut")
RECOVERABLE: Final = ("bank", "bank", "ring", "pipeline")
"""Workloads without external effects, which a rollback could not revert."""
OUTSIDE_ONE_OF: Final = 8
"""One in this many runs with recovery has external services. Those take several times longer."""
TURNS_ONE_OF: Final = 8
"""One in this many runs with recovery has turn logs."""
RECOVERING_ONLY: Final = ("epoch-spoilt", "queued-orders", "twin")
"""Fault kinds that need recovery."""
SPOILING: Final = (
    "store-rot",
    "store-rot-manifest",
    "store-rot-read",
    "store-rot-upload",
)
"""Fault kinds that may leave no intact epoch to restore."""
CALLS_ONE_OF: Final = 30
CUSTOMERS_ONE_OF: Final = 40
FAILING_ONE_OF: Final = 30
"""One in this many runs has failing handlers."""
DEPLOYS_ONE_OF: Final = 20
"""One in this many runs has deploys."""
FORK_ONE_OF: Final = 8
"""One in this many runs with recovery has a fork, unless agents can move or turns are logged."""
LOSSES_ONE_OF: Final = 4
NAMESAKE_ONE_OF: Final = 6
"""One in this many `orders` runs sets `Options.namesake`, unless agents can move or turns are logged."""
ELSEWHERE_WORKLOADS: Final = ("bank", "ring", "pipeline", "orders", "failing", "calls", "customers", "guests")
"""Workloads whose agents can be taken over by other participants."""
ELSEWHERE_ONE_OF: Final = 3
"""In one in this many runs with recovery, agents can move."""
_CLOCK_NS_MAX: Final = 3600 * SECOND
_ABORT_AT: Final = (
    "",
    "order.sent",
    "reports.before_propose",
    "cut.before_assemble",
    "cut.assembled",
    "seal.before_propose",
    "seal.before_propose",
    "seal.before_propose",
    "seal.applied",
    "manifest.after_put",
)
"""Leader failpoints at which an operator aborts an epoch; "" means at a random time."""


def generate_options(seed: int, workload: str | None = None) -> Options:
    """Generate the options of a run. `workload` overrides the random choice."""
    random = stream(seed, "options")
    options = Options(
        seed=seed,
        nodes=random.pick((2, 3, 3, 4, 4, 5, 6)),
        coordinators=random.pick((1, 3, 3, 3, 3, 5)),
        workload=random.pick(WORKLOADS),
        topology=random.pick(TOPOLOGIES),
        broker=random.chance(1, 3),
        latency_ns=log_uniform(random, 50 * US, 20 * MS),
        jitter_ns=log_uniform(random, 10 * US, 40 * MS),
        store_ns=log_uniform(random, MS, 100 * MS),
        turn_ns=log_uniform(random, US, 2 * MS),
        slice_steps=random.pick((1, 2, 8, 64)),
        tick_ns=log_uniform(random, 50 * MS, 1600 * MS),
        burst=random.pick((1, 2, 3, 8)),
        interval_ns=log_uniform(random, 300 * MS, 3 * SECOND),
        pause_ns=random.pick((0, 0, 100 * MS)),
        deadline_ns=log_uniform(random, SECOND, 8 * SECOND),
        max_concurrent=random.pick((1, 1, 1, 2, 3)),
        lease_ns=random.pick((1500 * MS, 3 * SECOND, 3 * SECOND)),
        faults_ns=log_uniform(random, 4 * SECOND, 20 * SECOND),
        deep=random.chance(1, 2),
        disk=random.chance(1, 3),
    )
    if options.max_concurrent > 1:
        # Short intervals, so that epochs really overlap.
        options.interval_ns = max(150 * MS, log_uniform(random, 50 * MS, 400 * MS))
    if random.chance(1, 12):
        options.recording_bytes_max = random.pick((64, 1024))
    markers = stream(seed, "markers")
    if markers.chance(3, 4):
        options.markers = "in-use"
    elif markers.chance(2, 3):
        options.markers = "mixed"
    else:
        options.markers = "all"
    _choose_limits(options, stream(seed, "knobs"))
    _choose_size(options, stream(seed, "size"))
    # A slow request takes up to 30 times as long. With a shorter deadline, ten epochs in a row may abort by chance.
    options.deadline_ns = max(options.deadline_ns, 30 * options.store_ns)
    options.workload = workload or options.workload
    fit_workload(options)
    slow_down(options)
    return options


def for_recovery(options: Options, *, elsewhere: bool | None = None, outside: bool = False) -> None:
    """Enable recovery in a run.

    Args:
        options: The options to modify.
        elsewhere: Whether agents can move. None lets the seed decide.
        outside: If true, half of the runs use the `orders` workload, which has external services.
    """
    options.recovery = True
    options.by_hand = bool(stream(options.seed, "by hand").chance(1, 6))
    options.listens = not options.broker and bool(stream(options.seed, "listens").chance(1, 2))
    random = stream(options.seed, "recovery")
    workload = options.workload if options.workload in RECOVERABLE else random.pick(RECOVERABLE)
    if outside and random.chance(1, 2):
        workload = "orders"
    if workload != options.workload:
        options.workload = workload
        fit_workload(options)
    _choose_mobility(options, stream(options.seed, "elsewhere"), elsewhere)
    if random.chance(3, 4):
        # This way most faults are preceded by an epoch with many messages in flight.
        options.interval_ns = min(options.interval_ns, SECOND)
        options.tick_ns = min(options.tick_ns, 300 * MS)
        options.burst = max(options.burst, 3)


def for_turns(options: Options) -> None:
    """Enable turn logs, from which crashed participants resume."""
    options.turns = True
    options.by_hand = False
    options.settled = False
    # Every loop iteration writes to disk, so keep the load low.
    options.nodes, options.burst = min(options.nodes, 4), min(options.burst, 3)
    options.tick_ns, options.store_ns = max(options.tick_ns, 200 * MS), min(options.store_ns, 20 * MS)


def _choose_mobility(options: Options, random: Prng, wanted: bool | None) -> None:  # noqa: FBT001 - private
    """Decide whether agents can move or be renamed, and whether a rollback may fall back to an older epoch."""
    options.refuse = bool(random.chance(1, 8))
    drawn = bool(random.chance(1, ELSEWHERE_ONE_OF))
    if options.workload not in ELSEWHERE_WORKLOADS or not (drawn if wanted is None else wanted):
        return
    options.elsewhere = True
    options.topology = "mesh"  # wherever agents go, they reach the others
    # One channel may have to carry the messages of agents that were on several hosts.
    options.window_bytes = max(options.window_bytes, 5000)
    options.faults_ns = max(options.faults_ns, 9 * SECOND)
    if random.chance(2, 3):
        options.takeover_ns = log_uniform(random, 300 * MS, 5 * SECOND)
        options.spares = random.pick((0, 0, 1, 2, options.nodes))
        if stream(options.seed, "patient").chance(1, 4):
            options.takeover_ns = PATIENT_NS


def fit_workload(options: Options) -> None:
    """Adjust the options so that their workload can make progress."""
    random = stream(options.seed, f"fit:{options.workload}")
    if options.workload == "growth":
        # Several chunks and packs for each part, but not so many that an epoch misses its deadline.
        options.segment_bytes = random.pick((512, 1024, 4096, SEGMENT_TARGET_BYTES))
        options.piece_bytes = random.pick((1024, 4096, PIECE_BYTES))
        options.pack_bytes = random.pick((16 * KIB, 16 * KIB, PACK_TARGET_BYTES))
        options.interval_ns = max(options.interval_ns, 400 * MS)
        options.deadline_ns = max(options.deadline_ns, 4 * SECOND)
        if random.chance(1, 3):
            # Many epochs with few changes, so that overlays are merged before the field is rewritten.
            options.burst = 1
            options.tick_ns = 700 * MS
            options.interval_ns = 400 * MS
            options.faults_ns = max(options.faults_ns, 14 * SECOND)
    elif options.workload == "orders":
        # Each agent has much to do, so there are few.
        options.nodes, options.coordinators = min(options.nodes, 3), min(options.coordinators, 3)
        options.tick_ns = max(options.tick_ns, 300 * MS)
        options.interval_ns = max(options.interval_ns, 300 * MS)
        options.faults_ns = min(options.faults_ns, 8 * SECOND)
        options.settled = bool(stream(options.seed, "settled").chance(1, 2))
    elif options.workload in {"failing", "calls", "customers", "guests"}:
        if options.workload != "failing":
            options.topology = "mesh"  # an answer needs a channel back
        options.nodes, options.coordinators = min(options.nodes, 3), min(options.coordinators, 3)
        options.interval_ns = max(options.interval_ns, 300 * MS)
        options.faults_ns = min(options.faults_ns, 8 * SECOND)
    elif options.workload == "hot-spot":
        options.topology = random.pick(("star", "star", options.topology))
    if options.workload in {"orders", "customers", "guests"} and options.piece_bytes < 64:
        # Their state grows to thousands of pieces. With one pack per piece, no epoch would meet its deadline.
        options.pack_bytes = max(options.pack_bytes, 200)


def _choose_limits(options: Options, random: Prng) -> None:
    """Set some sizes and times of the product to extreme values."""
    often = random.pick((0, 0, 1, 3))  # probability in sixths; half of the runs keep the production values
    if random.chance(often, 6):
        options.frame_bytes = random.pick((1, 1, 64, 700))
    if random.chance(often, 6):
        options.reorder_bytes = random.pick((1, 500))
    if random.chance(often, 6):
        options.parked_bytes = random.pick((1, 500))
    if random.chance(often, 6):
        options.resend_ns = log_uniform(random, 5 * MS, 100 * MS)
        options.resend_ns_max = log_uniform(random, options.resend_ns, SECOND)
    if random.chance(often, 6):
        options.segment_bytes = random.pick((1, 30, 300))
        options.turn_ns = min(options.turn_ns, STEP_NS_MAX)
    if random.chance(often, 6):
        options.piece_bytes = random.pick((1, 7, 64))
        options.turn_ns = min(options.turn_ns, STEP_NS_MAX)
    if random.chance(often, 6):
        options.pack_bytes = random.pick((1, 200, 2000))
        # A local snapshot may have hundreds of packs, and the writer uploads only a few at a time.
        options.store_ns = min(options.store_ns, 3 * MS)
        options.deadline_ns = max(options.deadline_ns, 4 * SECOND)
    if random.chance(often, 6) and options.latency_ns + options.jitter_ns < 10 * MS and options.burst <= 3:
        # One frame at a time, only if a round trip is short enough. Agents then send less if necessary (`slow_down`).
        options.window_bytes = random.pick((1, 300, 5000))


def _choose_size(options: Options, random: Prng) -> None:
    """Make half of the runs small, with a short, dense fault phase. That is enough to find most bugs."""
    if random.chance(1, 2):
        options.nodes = min(options.nodes, random.pick((2, 3, 3)))
        options.coordinators = min(options.coordinators, 3)
        options.faults_ns = log_uniform(random, 3 * SECOND, SHORT_NS)


def generate_faults(options: Options, kinds: Sequence[str] | None = None, *, force: bool = True) -> list[Fault]:
    """Generate the fault schedule of a run.

    Args:
        options: The run's options, including its seed.
        kinds: The fault kinds to use. None chooses them as the module docstring describes.
        force: Whether to add the seed's forced crash in runs with several kinds.
    """
    chooser = stream(options.seed, "swarm")
    percentile = chooser.below(100)
    special = (*DRIVERS_ONLY, *ELSEWHERE_ONLY, *TURNS_ONLY, *LOSSES_ONLY, "ask", "block-loop", "fork")
    available = [kind for kind in sorted(KINDS) if kind not in special and _applies(kind, options)]
    if kinds is not None:
        enabled = list(kinds)
    elif percentile < 5:
        enabled = []
    elif percentile < 20:
        enabled = [chooser.pick(available)]
    else:
        density = chooser.pick((2, 3, 6, 12))
        enabled = [kind for kind in available if chooser.chance(1, density)]
        enabled += [kind for kind in DRIVERS_ONLY if chooser.chance(1, 3)]
    points = points_of(options)
    faults: list[Fault] = (
        forced(options, points[options.seed % len(points)]) if force and kinds is None and percentile >= 20 else []
    )
    if options.recovery and kinds is None and percentile >= 20:
        random = stream(options.seed, "deaths")
        at = random.between(options.faults_ns // 3, options.faults_ns)
        faults.append(
            Fault(
                kind="crash", at_ns=at, for_ns=log_uniform(random, 20 * MS, SECOND), who=random.pick(names_of(options))
            )
        )
        if random.chance(1, 2):
            faults.append(Fault(kind="queued-orders", at_ns=SECOND // 2, for_ns=options.faults_ns, rate=1000))
    if options.turns and kinds is None and percentile >= 5:
        random = stream(options.seed, "turns")
        enabled += [kind for kind in TURNS_ONLY if random.chance(1, 3)]
        for _ in range(random.between(1, 4)):
            at = random.between(SECOND, options.faults_ns)
            restart_ns = log_uniform(random, 20 * MS, 2 * SECOND)
            faults.append(Fault(kind="crash", at_ns=at, for_ns=restart_ns, who=random.pick(names_of(options))))
            point = random.pick((*OUTSIDE_POINTS[:5], *TURN_POINTS))
            nth = 1 if point == "turns.before_replay" else log_uniform(random, 1, 60)
            faults.append(Fault(kind="crash-at", at_ns=SECOND // 2, for_ns=restart_ns, point=point, nth=nth))
    if options.recovery and not (options.elsewhere or options.turns) and kinds is None:
        random = stream(options.seed, "fork")
        # A fork does no steps, so the jobs of `failing` would never end there.
        if options.workload != "failing" and random.chance(1, 2 if options.workload == "orders" else FORK_ONE_OF):
            faults.append(Fault(kind="fork", at_ns=random.between(options.faults_ns // 2, options.faults_ns - 1)))
    if options.losses and kinds is None:
        enabled += LOSSES_ONLY
    if options.elsewhere and kinds is None and percentile >= 20:
        enabled += _operators_kinds(options)
    for kind in enabled:
        if not _applies(kind, options):
            continue
        random = stream(options.seed, f"faults:{kind}")
        faults += [
            _generate_fault(kind, options, random)
            for _ in range(log_uniform(random, 1, HEAVY_MAX if kind in HEAVY else PER_KIND_MAX))
        ]
    return sorted(faults, key=lambda fault: (fault.at_ns, fault.kind))


def _operators_kinds(options: Options) -> list[str]:
    """Choose at least one kind of operator action."""
    random = stream(options.seed, "operator's kinds")
    available = [kind for kind in ELSEWHERE_ONLY if _applies(kind, options)]
    if options.takeover_ns:
        available.remove("give-up")  # agents that are taken over are not abandoned
    if options.workload == "orders":
        available.remove("swap")  # it would be ambiguous which agent a customer's order is for
    chosen = random.pick(available)
    return [kind for kind in available if kind == chosen or random.chance(1, 3)]


def points_of(options: Options) -> tuple[str, ...]:
    """Return the failpoints at which this run can crash a process. Repeated ones are chosen more often."""
    if not options.recovery:
        return (*POINTS, *SEALED_POINTS)
    if options.turns:
        logs = (*TURN_POINTS, *OUTSIDE_POINTS[:5])
        return (*POINTS, *SEALED_POINTS, *RECOVERY_POINTS, *logs, *logs)
    outside = OUTSIDE_POINTS if options.workload == "orders" else ()
    return (*POINTS, *SEALED_POINTS, *RECOVERY_POINTS, *RECOVERY_POINTS, *outside, *outside)


def _applies(kind: str, options: Options) -> bool:
    """Whether this fault kind applies to a run with these options."""
    return not (
        (options.recovery and kind in SPOILING)
        or (not options.recovery and kind in RECOVERING_ONLY)
        or (not options.turns and kind in TURNS_ONLY)
        or (not options.losses and kind in LOSSES_ONLY)
        or (not options.deploys and kind == "deploy")
        or kind in FLEET_KINDS  # `simulations.faults.fleet` draws them
        or kind in OUTAGE_KINDS
        or (options.workload in {"orders", "failing", "calls"} and kind == "leave")
        or (kind in ELSEWHERE_ONLY and not options.elsewhere)
        or (kind in TAKING_ONLY and not options.takeover_ns)
        or (kind == "gone" and options.takeover_ns >= PATIENT_NS)
        or (options.broker and kind in STREAM_ONLY)
        or (not options.broker and kind in BROKER_ONLY)
        or (not options.disk and kind in DISK_ONLY)
        or (options.coordinators == 1 and kind in GROUP_ONLY)
        or (options.nodes < 4 and kind in FOUR_ONLY)
    )


def forced(options: Options, point: str) -> list[Fault]:
    """Return a crash at this failpoint, armed early in the run, and the faults needed to reach the failpoint.

    ``abort.*`` failpoints need an operator to abort an epoch. Those in `SEALED_POINTS` need a damaged sealed epoch.
    """
    random = stream(options.seed, "forced")
    at = random.between(SECOND // 4, max(SECOND // 2, options.faults_ns // 6))
    crash = Fault(kind="crash-at", at_ns=at, for_ns=log_uniform(random, 20 * MS, 4 * SECOND), point=point)
    if point.startswith("abort"):
        asked = [Fault(kind="abort", at_ns=at, point="order.sent", nth=nth) for nth in (1, 7, 19)]
        return [crash, *asked, *(Fault(kind="abort", at_ns=at, point="seal.before_propose", nth=nth) for nth in (1, 2))]
    if point in SEALED_POINTS:
        operator = "operator" if options.faults_ns < UNASKED_NS or random.chance(1, 2) else ""
        return [
            crash,
            Fault(kind="store-rot-sealed", at_ns=at, for_ns=log_uniform(random, 20 * MS, SECOND), other=operator),
        ]
    if not point.startswith(("journal.", "file.", "rollback.", "fence.", "restored.applied")):
        crash.nth = log_uniform(random, 1, 4)
    return [crash]


def generate_swarm_run(
    seed: int,
    *,
    recovery: bool | None = None,
    workload: str | None = None,
    turns: bool | None = None,
    elsewhere: bool | None = None,
    deploys: bool | None = None,
) -> Run:
    """Generate a run: its options and faults. The seed decides each argument that is None.

    Args:
        seed: Determines all random choices.
        workload: The workload's name.
        turns: Whether turns are logged. Implies recovery. Chosen randomly only if nothing else is specified.
        recovery: Whether lost participants are recovered by rollbacks. Some such runs have external services.
        elsewhere: Whether agents can move or be renamed, in a run with recovery.
        deploys: Whether participants restart gracefully. Implies recovery. Chosen randomly only if nothing else is
            specified.
    """
    policy: Literal["periodic", "event", "adaptive"] = "periodic"
    collects = bucket = False
    if deploys is None and (recovery, workload, turns, elsewhere) == (None, None, None, None):
        collects = bool(stream(seed, "collects").chance(1, 2))
        bucket = bool(stream(seed, "bucket").chance(1, 3))
        policies = stream(seed, "policy")
        if policies.chance(1, 4):
            policy = "event" if policies.chance(1, 2) else "adaptive"
        deploys = bool(stream(seed, "has deploys").chance(1, DEPLOYS_ONE_OF))
        random = stream(seed, "has failures")
        failing = random.chance(1, FAILING_ONE_OF)
        if failing or stream(seed, "has calls").chance(1, CALLS_ONE_OF):
            recovery = True
            workload = "failing" if failing else "calls"
            turns = bool(random.chance(1, 2))
            deploys = bool(random.chance(1, 5))
        elif stream(seed, "has customers").chance(1, CUSTOMERS_ONE_OF):
            workload = "guests" if stream(seed, "has guests").chance(1, 2) else "customers"
            deploys = True
    if deploys or (deploys is None and workload in {"customers", "guests"}):  # their worlds hand shards over
        turns = bool(stream(seed, "deploys with turns").chance(1, 2)) if turns is None else turns
        recovery = deploys = True
    options = generate_options(seed)
    options.policy, options.collects, options.bucket = policy, collects, bucket and not options.disk
    recovers = recovery or turns or (recovery is None and stream(seed, "recovers").chance(1, 3))
    if recovers and recovery is None and workload is None and turns is None:
        if stream(seed, "outside").chance(1, OUTSIDE_ONE_OF):
            workload = "orders"
        else:
            turns = bool(stream(seed, "logs turns").chance(1, TURNS_ONE_OF))
    if recovers:
        outside = bool(turns or deploys) or workload not in (None, *WORKLOADS)
        for_recovery(options, elsewhere=elsewhere, outside=outside)
    if workload is not None:
        options.workload = workload
        fit_workload(options)
        if workload not in ELSEWHERE_WORKLOADS:
            options.elsewhere = False
            options.takeover_ns = 0
            options.spares = 0
        elif recovers and elsewhere and not options.elsewhere:
            _choose_mobility(options, stream(seed, "elsewhere"), elsewhere)
    if turns:
        for_turns(options)
    if options.workload == "orders" and not (options.elsewhere or options.turns):
        options.losses = bool(stream(seed, "losses").chance(1, LOSSES_ONE_OF))
        options.namesake = bool(stream(seed, "namesake").chance(1, NAMESAKE_ONE_OF))
    slow_down(options)  # the options changed above may have reduced the capacity
    run = Run(options=options, faults=generate_faults(options))
    if deploys:
        options.deploys = True
        options.namesake = False
        run.faults = with_deploys(options, run.faults)
    if recovery is None and run.faults and stream(seed, "blocked").chance(1, BLOCKED_ONE_OF):
        add_blocked_loop(run)
    return run


def _choose_goal(fault: Fault, options: Options, random: Prng, who: str) -> None:
    fault.rate = random.below(1000)
    fault.at_ns = random.between(options.faults_ns // 5, options.faults_ns)
    if fault.kind in {"gone", "rename", "give-up"}:
        fault.who = who
        fault.for_ns = log_uniform(random, 100 * MS, 2 * SECOND)
        if fault.kind == "give-up":
            fault.for_ns += 2 * options.lease_ns + random.below(6 * SECOND)
        if fault.kind == "gone" and random.chance(1, 4):
            fault.who = ""
    elif fault.kind != "grow" and random.chance(1, 3):
        # In the middle of a rollback.
        fault.point = random.pick(RECOVERY_POINTS)
        fault.nth = log_uniform(random, 1, 8)


def _generate_fault(kind: str, options: Options, random: Prng) -> Fault:  # noqa: C901 - a flat match
    names = names_of(options)
    coordinators = [f"c{number + 1}" for number in range(options.coordinators)]
    who = random.pick(names)
    other = random.pick([name for name in names if name != who])
    fault = Fault(kind=kind, at_ns=random.between(SECOND // 2, options.faults_ns))
    fault.for_ns = log_uniform(random, 20 * MS, 8 * SECOND)
    fault.rate = log_uniform(random, 5, 500)
    match kind:
        case "takeover":
            # Early and short, so that the effects come when all are members again.
            fault.who = who
            fault.at_ns = random.between(SECOND // 2, max(SECOND, options.faults_ns // 3))
            fault.for_ns = log_uniform(random, 20 * MS, SECOND)
        case "store-rot-upload" | "store-rot-manifest" | "store-rot-read":
            fault.for_ns = log_uniform(random, 500 * MS, 10 * SECOND)
            fault.rate = log_uniform(random, 10, 400)
        case "store-stale-list":
            fault.rate = random.below(2)
        case "partition-halves":
            fault.other = random.pick(("", "out"))
        case "abort":
            fault.point = random.pick(_ABORT_AT)
            fault.nth = log_uniform(random, 1, 6)
            fault.at_ns = random.between(SECOND // 2, max(SECOND, options.faults_ns // 2))
        case "queued-orders":
            fault.for_ns = log_uniform(random, SECOND, 20 * SECOND)
            fault.rate = random.pick((300, 1000))
        case _ if kind in LIKELIHOODS:
            fault.for_ns = log_uniform(random, 500 * MS, 10 * SECOND)
            fault.rate = log_uniform(random, 20, 600)
        case "store-rot-sealed":
            fault.other, fault.nth = random.pick(("", "operator", "asleep")), log_uniform(random, 1, 6)
            fault.for_ns = log_uniform(
                random, *((SECOND, 12 * SECOND) if fault.other == "asleep" else (20 * MS, 2 * SECOND))
            )
        case "epoch-spoilt":
            fault.who = who
            fault.at_ns = random.between(options.faults_ns // 2, options.faults_ns)
        case "twin":
            # Usually long enough for its successor to have begun.
            fault.who = who
            fault.for_ns = options.lease_ns + random.below(6 * SECOND)
        case "crash" | "pause" | "block-loop" | "leave" | "deploy" | "cut-control":
            fault.who = who
        case _ if kind in ELSEWHERE_ONLY:
            _choose_goal(fault, options, random, who)
        case "cut" | "half-open" | "block" | "replay" | "forge":
            fault.who = who
            fault.other = other
        case "slow":
            fault.who = who
            fault.other = other
            fault.rate = log_uniform(random, 10, 2000)
        case "partition":
            fault.who, fault.other = who, random.pick(("", "out"))
        case "block-control":
            fault.who, fault.other = who, random.pick(("", *coordinators))
        case "crash-coordinator" | "isolate-coordinator" | "log-install":
            fault.who = random.pick(coordinators)
        case "pause-coordinator":
            fault.who = random.pick(("", *coordinators))
        case "crash-at":
            fault.point = random.pick(points_of(options))
            fault.nth = log_uniform(random, 1, 20)
        case "split-leader":
            fault.for_ns = log_uniform(random, SECOND, 8 * SECOND)
        case "local-lost" | "local-rot" | "local-fails":
            fault.who, fault.rate = who, random.below(4)
            fault.for_ns = log_uniform(random, 20 * MS, 2 * SECOND)
        case "disk-lost":
            fault.who = who
            fault.for_ns = log_uniform(random, 20 * MS, 2 * SECOND)
            fault.rate = stream(fault.for_ns, "older copy").below(2)
        case "crash-together":
            fault.for_ns = log_uniform(random, 20 * MS, SECOND)
        case "stop" | "half-open-control" | "stranger":
            fault.who = who
        case "stop-coordinator":
            fault.who = random.pick(("", *coordinators))
        case "store-stuck":
            fault.who = random.pick(("", *names, *coordinators))
            fault.for_ns = log_uniform(random, 500 * MS, 10 * SECOND)
            if random.chance(1, 2):
                fault.who, fault.point, fault.nth = "", random.pick(STUCK_AT), log_uniform(random, 1, 8)
        case "disk-died":
            fault.rate = log_uniform(random, 5, 80)
        case "log-lag":
            fault.rate = log_uniform(random, 10, 3000)
        case "store-down":
            fault.who = random.pick(("", *names, *coordinators))
        case "clock":
            # The wall clock of a participant counts only where turns are logged.
            fault.who = random.pick((*coordinators, *names) if options.turns else coordinators)
            fault.rate = random.below(2)
            fault.for_ns = log_uniform(random, SECOND, _CLOCK_NS_MAX)
        case _:
            pass  # the defaults fit
    return fault


def generate_rota(seed: int) -> Run:
    """Generate a `rota` run with the options of `guests`, in which agents sleep and processes are replaced."""
    run = generate_swarm_run(seed, workload="guests")
    run.options.workload = "rota"
    return run
