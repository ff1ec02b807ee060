"""Checks the `event` and `adaptive` policies: every change reaches an epoch, and an idle cluster takes none (L10)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster


def all_is_saved(cluster: SimulatedCluster) -> bool:
    """Whether the newest committed epoch has each agent's state and mailbox as they are now."""
    epoch = cluster.oracles.history.committed
    forms = cluster.workload.forms
    for process in cluster.processes.values():
        cut = cluster.truth.cuts.get((process.machine.session, epoch))
        if cut is None or any(
            cut.states.get(host.id) != forms.at_cut(host)
            or cut.mailboxes[host.id] != [data for _, data in host.unhandled()]
            for host in process.hosts
        ):
            return False
    return True


def require_saved(cluster: SimulatedCluster, commits: int, bound_ns: int) -> None:
    """Require epochs to continue until `commits` new ones have committed or the newest holds everything.

    Raises:
        LivenessViolation: They stop earlier.
    """
    history = cluster.oracles.history
    world = cluster.world
    newest = max(history.states, default=0)
    deadline = world.now + bound_ns
    while sum(state == "committed" for number, state in history.states.items() if number > newest) < commits:
        if all_is_saved(cluster):
            return
        if world.now > deadline:
            raise LivenessViolation("L10", f"agents have changed since epoch {history.committed}, and none follows")
        world.run(world.now + SECOND // 4)


def require_no_epochs(cluster: SimulatedCluster) -> None:
    """Require epochs to stop once no turns run.

    A few may still commit: those already open, one that saves the last turns, and one that was requested.

    Raises:
        LivenessViolation: Epochs continue, or they stop before everything is saved.
    """
    history = cluster.oracles.history
    world = cluster.world
    options = cluster.options

    def work() -> list[tuple[int, int]]:
        return [(process.machine.session, process.scheduler.executor.turns) for process in cluster.processes.values()]

    before = work()
    commits = history.commits
    while history.commits <= commits + 2 + options.max_concurrent:
        states = dict(history.states)
        world.run(world.now + 2 * options.interval_ns + options.pause_ns + SECOND)
        if work() != before:
            return
        if states == history.states and history.committed == max(states):
            if not all_is_saved(cluster):
                raise LivenessViolation("L10", f"agents have changed since epoch {history.committed}, the last one")
            cluster.probes.hit("policy.idle")
            return
    raise LivenessViolation("L10", f"{history.commits - commits} epochs are committed while no turn runs")
