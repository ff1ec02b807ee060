"""Generates the runs of `--workload mixed`: small clusters with random turn features, often with a code change.

Each feature is enabled in only some runs, so that a bug which one feature triggers early does not mask the others.
"""

from __future__ import annotations

from typing import Final

from simulations.faults.fleet import generate_fleet
from simulations.faults.replay import generate_replay
from simulations.options import CHANGES, FEATURES, LIMITS, Fault, Options, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_ONE_OF: Final = {"outages": 10, "limits": 10, "task-factory": 10, "reads": 8, "inner": 4}
"""Feature -> it is enabled in one in this many runs. The default is one in two."""
_FLEET_KINDS: Final = (
    "crash",
    "crash-leader",
    "cut-off",
    "database-down",
    "database-unheard",
    "vanish",
    "vanish-standing-in",
)
_POINTS: Final = ("effect.claimed", "effect.called", "effect.before_record", "effect.recorded")
_BEGUN_NS: Final = 1500 * MS
"""Faults start after this time, when all hosts have joined. Agents that never started are not taken over, so their
callers would legitimately wait forever."""


def generate_mixed(seed: int, *, changes: bool = True) -> Run:
    """Generate a database-backed fleet, or two participants with local disks. `changes=False` disables code changes."""
    random = stream(seed, "mixed worlds")
    change = random.pick(("", "", "", "", "version", "version", *CHANGES[:-1]))
    if change == "version" and stream(seed, "mixed deploys").chance(1, 2):
        change = "taken-back"
    change = change if changes else ""
    # The product cannot detect that a step's `name=` was removed, so after a rollback it guarantees only a warning.
    may_roll_back = change != "step"
    if random.chance(3, 5) and may_roll_back:
        fleet = generate_fleet(seed)
        options = fleet.options
        faults = [fault for fault in fleet.faults if fault.kind in _FLEET_KINDS]
        options.spares = min(options.spares, 1)
    else:
        options = generate_replay(seed, "cancels").options
        faults = []
        options.turns |= not may_roll_back
    _make_small(options)
    options.features = [feature for feature in FEATURES[:-2] if random.chance(1, _ONE_OF.get(feature, 2))]
    if stream(seed, "mixed background").chance(1, 3):
        options.features.append("background")
    if change in {"kind", "broken"} and "on-demand" not in options.features:
        options.features.append("on-demand")
    for fault in faults:
        fault.at_ns = _BEGUN_NS + fault.at_ns % (options.faults_ns - _BEGUN_NS)
    kinds = ("crash", "crash", "crash", "stop", "deploy", "crash-at", *(("restore",) if may_roll_back else ()))
    restarts = []
    for _ in range(random.between(2, 3) if options.database else random.between(3, 5)):
        at = random.between(_BEGUN_NS, options.faults_ns)
        restart_ns = log_uniform(random, 20 * MS, 600 * MS)
        kind = random.pick(kinds)
        who = random.pick(names_of(options))
        point = random.pick(_POINTS)
        who, point = ("", point) if kind == "crash-at" else (who, "")
        restarts.append(Fault(kind=kind, at_ns=at, for_ns=restart_ns, who=who, point=point))
    if change:
        first = min(restarts, key=lambda fault: fault.at_ns)
        # In a third of these runs the code changes during startup, so that a canary runs from the beginning.
        options.change, options.change_ns = change, random.pick((first.at_ns, first.at_ns, 150 * MS))
    if change in {"function", "step"}:
        # A script would hold the turn before the renamed step, and a recorded call behind it would fail the turn.
        options.scripts = "none"
    else:
        options.features.append("calls")
    return Run(options=options, faults=sorted((*faults, *restarts), key=lambda fault: (fault.at_ns, fault.kind)))


def _make_small(options: Options) -> None:
    """Reset the protocol limits to their defaults. Other workloads stress those; this one spends its time on turns."""
    defaults = Options(seed=0)
    for name in (*LIMITS, "max_concurrent", "policy", "by_hand", "refuse", "disk", "collects"):
        setattr(options, name, getattr(defaults, name))
    options.workload = "mixed"
    options.coordinators = 1
    options.faults_ns = 5 * SECOND
    options.deploys = options.leases = True
    options.interval_ns, options.turn_ns = max(options.interval_ns, 1500 * MS), min(options.turn_ns, 100_000)
