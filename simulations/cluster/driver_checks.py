"""Checks that drivers leak no resources (property L7) and repair damaged objects (L11).

In an idle cluster a driver's connections, tasks and threads must be bounded, whatever faults happened before.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.oracles.stored.corruption import require_healed
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from coordinator.runtime.participants.connections import ParticipantHub
    from simulations.cluster.cluster import SimulatedCluster

PARTICIPANT_TASKS_MAX: Final = 12
"""Enough for the main program, the control connection's writer and heartbeat, and an open epoch with its uploads."""
_BOUND_NS: Final = 90 * SECOND


def check_one_connection(name: str, hub: ParticipantHub) -> None:
    """Check that each session has at most one active connection. Otherwise its messages could arrive twice.

    Raises:
        Violation: L7.
    """
    seen: dict[int, int] = {}
    for connection in hub._connections.values():  # noqa: SLF001 - an oracle looks at what the driver has
        if connection.session and connection.closing is None:
            if connection.session in seen:
                raise Violation(
                    "L7",
                    f"{name} keeps connections {seen[connection.session]} and {connection.id} of session "
                    f"{connection.session}",
                )
            seen[connection.session] = connection.id


def check_no_leaks(cluster: SimulatedCluster) -> None:
    """Run until the drivers' connections, requests, threads and tasks drop to idle levels.

    Raises:
        LivenessViolation: A resource has leaked (L7).
    """
    if not cluster.world.run(cluster.world.now + _BOUND_NS, until=lambda: not _describe_leak(cluster)):
        raise LivenessViolation("L7", f"left behind in a quiet cluster: {_describe_leak(cluster)}")


def check_scrub_repairs(cluster: SimulatedCluster) -> None:
    """In runs with frequent scrubs, check that drivers repair stored objects. This damages the store, so call it last.

    Raises:
        LivenessViolation: The damage is not repaired (L11).
    """
    # The store has the only copy of a sleeping agent. Epochs need not commit while agents are never idle.
    if cluster.limits.quick_scrub and cluster.workload.becomes_idle and cluster.workload.idle_after is None:
        require_healed(cluster)


def _describe_leak(cluster: SimulatedCluster) -> str:
    """Describe the first leaked resource, or return "" if there is none."""
    leader = cluster.log.leader
    for coordinator in cluster.coordinators():
        driver = coordinator.driver
        limit = len(cluster.participants) if coordinator is leader else 0
        if driver.hub.open_count > limit:
            return (
                f"{coordinator.name} has {driver.hub.open_count} connections, {driver.hub.bound_count} with a session"
            )
        if driver._requests:  # noqa: SLF001 - as above
            return f"{coordinator.name} has requests without an answer: {list(driver._requests)}"  # noqa: SLF001 - as above
        busy = driver.store_threads_busy - cluster.lost_threads.get((coordinator.name, coordinator.number), 0)
        if busy > 2:  # one open epoch needs two
            return f"{coordinator.name} has {busy} threads in the store"
    if not cluster.workload.becomes_idle:
        return ""  # its handlers may have any number of tasks
    agents = sum(len(process.truth.sleep.hosts()) for process in cluster.processes.values())
    for name in cluster.participants:
        participant = cluster.participant(name)
        tasks = participant.loop.tasks() if participant is not None else []
        # The scheduler keeps idle tasks for turns: at most one for each agent that it has ever run.
        turns = sum(task.get_name() == "agent turns" for task in tasks)
        if len(tasks) - min(turns, agents) > PARTICIPANT_TASKS_MAX:
            return f"{name} has {len(tasks)} tasks: {[task.get_name() for task in tasks]}"
    return ""
