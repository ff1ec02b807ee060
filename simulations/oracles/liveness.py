"""Checks liveness after all faults have ended: open epochs end (L1), new ones commit (L2), everyone rejoins (L3).

Each time limit adds up the possible delays: a lease to detect a lost member, an epoch deadline, two intervals,
reconnects and the existing backlog. The limits are generous, since something that never happens exceeds any limit.

Run option: `elsewhere` (agents move between hosts).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.limits import ROLLBACK_PAUSE_NS, ROLLBACK_PAUSE_NS_MAX
from simulations.oracles.policies import require_saved
from simulations.workloads.capacity import LOAD_MAX, captured_ns, drained_ns, load
from simulations.world.event_queue import SECOND
from simulations.world.names import first_of
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.cluster import SimulatedCluster


RECORDING_ENOUGH: Final = 64 * 1024
"""With a recording limit below this, epochs may abort while agents are busy."""


def _holds_within(cluster: SimulatedCluster, bound: int, until: Callable[[], bool]) -> bool:
    """Run the simulation until the condition holds or `bound` nanoseconds pass, and return whether it holds.

    A log fault fires at the log's next write, which may come after the fault phase and may kill the process. The time
    limit then restarts from that write, extended by the backoff of the next rollback.
    """
    world = cluster.world
    end = world.now + bound
    while pending := cluster.pending_log_faults():
        if not world.run(end, until=lambda left=pending: until() or cluster.pending_log_faults() < left):  # type: ignore[misc]
            return False
        if until():
            return True
        cluster.probes.hit("liveness.late_log_fault")
        end = max(end, world.now + _rollback_pause(cluster) + bound)
    return world.run(end, until=until)


def _rollback_pause(cluster: SimulatedCluster) -> int:
    """Return the rollback backoff, which doubles with each repeated rollback to the same epoch."""
    epochs = [start.epoch for start in cluster.placements.begun.values()]
    repeats = len(epochs) - len(set(epochs))
    return min(ROLLBACK_PAUSE_NS << (repeats - 1), ROLLBACK_PAUSE_NS_MAX) if repeats else 0


def require_all_members(cluster: SimulatedCluster) -> None:
    """L3: all participants become members of one topology, in which all their agents have a host.

    Raises:
        LivenessViolation: The time limit passed, or an agent has no host.
    """
    options = cluster.options
    bound = 20 * SECOND + 4 * options.lease_ns + 4 * options.deadline_ns
    if options.recovery:
        bound += 60 * SECOND
    if not _holds_within(cluster, bound, cluster.all_members):
        corrupted = cluster.probes.hits.get("fault.epoch-spoilt")
        raise LivenessViolation(
            "L8" if corrupted else "L3",
            f"not all are members {bound / 1e9:.0f} s after the last fault: {_describe(cluster)}",
        )
    if options.elsewhere:
        _require_hosted(cluster)


def _require_hosted(cluster: SimulatedCluster) -> None:
    """L3: every agent that a member's program declares has a host, whether an epoch has it or not."""
    hosted = {host.id for process in cluster.processes.values() if process.member for host in process.hosts}
    names = cluster.workload.names
    left = cluster.placements.have_left()
    for name in sorted(cluster.processes):
        if not cluster.processes[name].member or name in cluster.spares:
            continue
        for original in (first_of(agent.id) for agent in cluster.workload.agents(name)):
            # Skip agents that left with their host, were abandoned, or were renamed by an operator.
            if (
                original in left
                or cluster.placements.was_abandoned(original)
                or names.declared(original) != names.now(original)
            ):
                continue
            if names.now(original) not in hosted:
                raise LivenessViolation(
                    "L3", f"{names.now(original)} runs nowhere, and {name} is there, which declares it"
                )


def require_ends(cluster: SimulatedCluster) -> None:
    """L1: every epoch that is open now ends.

    Raises:
        LivenessViolation: An epoch is still open at the time limit.
    """
    history = cluster.oracles.history
    newest = max(history.states, default=0)
    bound = 2 * cluster.options.deadline_ns + 10 * SECOND

    def ended() -> bool:
        return all(state in ("committed", "aborted") for number, state in history.states.items() if number <= newest)

    if not _holds_within(cluster, bound, ended):
        open_epochs = [
            f"{number} is {state}" for number, state in history.states.items() if state in ("started", "sealed")
        ]
        raise LivenessViolation("L1", f"epoch {', '.join(open_epochs)} after {bound / 1e9:.0f} s: {_describe(cluster)}")


def require_commits(cluster: SimulatedCluster, count: int) -> None:
    """L2: epochs that start from now on commit, each within two intervals and the time of an epoch.

    A marker waits behind earlier messages, also those that were kept while a participant was away. This time is added.

    Raises:
        LivenessViolation: Too few epochs committed within the time limit.
    """
    history = cluster.oracles.history
    options = cluster.options
    newest = max(history.states, default=0)
    before = history.commits
    per_epoch_ns = 2 * options.interval_ns + options.pause_ns + options.deadline_ns + 5 * SECOND
    bound = (count + 1) * per_epoch_ns + drained_ns(options, _queued(cluster))
    if options.policy != "periodic":
        require_saved(cluster, count, bound)
        return

    def committed() -> bool:
        if history.commits - before < count:
            return False  # the condition is checked after each event
        return sum(number > newest and state == "committed" for number, state in history.states.items()) >= count

    if not _holds_within(cluster, bound, committed):
        recent = [f"{number} {state}" for number, state in list(history.states.items())[-4:]]
        raise LivenessViolation(
            "L2", f"no new epoch commits in a healed cluster; newest: {recent}; {_describe(cluster)}"
        )


def _backlog(cluster: SimulatedCluster) -> int:
    return sum(len(host.unhandled()) for process in cluster.processes.values() for host in process.hosts)


def require_quiet(cluster: SimulatedCluster) -> None:
    """Require all in-flight messages to be delivered once agents stop creating work.

    Raises:
        LivenessViolation: Messages remain and the backlog is not shrinking.
    """
    bound = 180 * SECOND
    backlog = _backlog(cluster)
    while not _holds_within(cluster, bound, cluster.idle):
        # With a slow disk, a long mailbox takes minutes. It must get shorter.
        before = backlog
        backlog = _backlog(cluster)
        if backlog < before:
            continue
        busy = {
            name: (process.machine.outgoing_bytes, process.scheduler.busy)
            for name, process in sorted(cluster.processes.items())
        }
        raise LivenessViolation("L2", f"messages do not arrive in a healed cluster; (bytes out, busy): {busy}")
    for process in cluster.processes.values():
        for stream in process.truth.incoming.values():
            if stream.delivered != len(stream.sent):
                raise LivenessViolation("I6", f"{stream}: {stream.delivered} of {len(stream.sent)} messages arrived")


def must_commit_under_load(cluster: SimulatedCluster) -> bool:
    """Whether epochs must commit under load, and not only once the agents are idle.

    They need not if agents send more than the channels can carry or an epoch may record (I33), or if the backlog is too
    large to encode before the deadline.
    """
    options = cluster.options
    if options.recording_bytes_max < RECORDING_ENOUGH or load(options) > LOAD_MAX:
        return False
    waiting = 0
    for process in cluster.processes.values():
        behind = sum(len(stream.sent) - stream.delivered for stream in process.truth.incoming.values())
        waiting = max(waiting, behind + max((len(host.unhandled()) for host in process.hosts), default=0))
    return captured_ns(options, waiting) <= options.deadline_ns // 2


def _queued(cluster: SimulatedCluster) -> int:
    """Messages that the busiest channel still has to deliver, from the ground truth."""
    streams = (stream for process in cluster.processes.values() for stream in process.truth.incoming.values())
    return max((len(stream.sent) - stream.delivered for stream in streams), default=0)


def _describe(cluster: SimulatedCluster) -> str:
    leader = cluster.log.leader
    if leader is None or not leader.alive:
        return "there is no leader"
    waits = leader.machine.waits_for(leader.now) if leader.machine.leading else "it has not begun to lead"  # type: ignore[arg-type]
    members = {member.id: member.session for member in leader.ledger.state.topology.members}
    processes = {
        name: (process.machine.session, process.alive, process.ended, process.dialer.line is not None)
        for name, process in sorted(cluster.processes.items())
    }
    return (
        f"leader {leader.name}: {waits or 'nothing holds it back'}; members {members}; "
        f"(session, alive, ended, connected) {processes}"
    )
