"""Tracks which release each process of the `mixed` workload runs, and completes the rollout at the end.

A process that starts after `Options.change_ns` runs the new release, however its predecessor exited. A recovery worker
runs its host's release. A ``broken`` release, which cannot load agents, is fixed when the fault phase ends. A
``taken-back`` release is reverted to the old one until then.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from protocol.errors import FencedError
from simulations.workloads.mixed.agents import Auditor, BrokenDesk, Cashier, CentsDesk, Desk, Ping
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant import Agent
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

RAISE_THE_VERSION: Final = frozenset({"version", "broken", "taken-back"})
_TAKEN_BACK_NS: Final = 700 * MS
"""Long enough for the process whose end began the deploy to start again."""
_RESPONSE_NS: Final = 20 * SECOND
"""Time in which healthy hosts must respond: several times the duration of a takeover plus a rollback."""
_GRACE_NS: Final = 25 * SECOND
"""A process that has not left by then is killed, as by Kubernetes."""


class Releases:
    """The application releases of one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._change = cluster.options.change
        self._releases: dict[ParticipantProcess, int] = {}
        self.pinged = False

    def _newest(self) -> int:
        """Return the release for a process that starts now: 0 (old), 1 (new) or 2 (the fix for a broken one)."""
        cluster = self._cluster
        if self._change == "broken" and cluster.healing:
            return 2
        if self._change == "taken-back" and cluster.world.now >= cluster.options.change_ns + _TAKEN_BACK_NS:
            return int(cluster.healing)
        return int(bool(self._change) and (cluster.healing or cluster.world.now >= cluster.options.change_ns))

    def starts(self, process: ParticipantProcess) -> None:
        """Assign a release to a new process."""
        self._releases[process] = self._newest() if process.host is None else self._releases[process.host]
        if self._releases[process]:
            self._cluster.probes.hit(f"mixed.new_{self._change}")

    def is_new(self, process: ParticipantProcess) -> bool:
        """Whether a process has changed code."""
        return bool(self._releases[process])

    def audits(self, process: ParticipantProcess) -> bool:
        """Whether this process's desks send messages to the new kind, rather than only hosting it."""
        return self._change == "kind" and self.is_new(process) and "audits" in self._cluster.options.features

    def kinds(self, process: ParticipantProcess | None) -> tuple[type[Agent], ...]:
        """Return the desk and cashier classes of a process. None stands for a process that starts now."""
        release = self._newest() if process is None else self._releases[process]
        if release and self._change in RAISE_THE_VERSION:
            return BrokenDesk if self._change == "broken" and release == 1 else CentsDesk, Cashier
        return Desk, Cashier

    def hosted(self, process: ParticipantProcess) -> tuple[type[Agent], ...]:
        """The classes that a process hosts on demand."""
        kinds = self.kinds(process) if "on-demand" in self._cluster.options.features else ()
        return (*kinds, Auditor) if self._change == "kind" and self.is_new(process) else kinds

    def _processes(self) -> list[ParticipantProcess]:
        return [process for process in self._releases if process.alive and process.host is None]

    def check_healthy_hosts_respond(self) -> None:
        """Check that healthy hosts keep responding while a lost host's agents wait for compatible code.

        Raises:
            LivenessViolation: I31.
        """
        world = self._cluster.world
        end = world.now + _RESPONSE_NS

        def cashiers(process: ParticipantProcess) -> list[str]:
            return [host.id for host in process.hosts if process.alive and isinstance(host.agent, Cashier)]

        def ping(process: ParticipantProcess) -> None:
            # A fenced process is still alive while it shuts down. If this ping is refused, a later one may succeed.
            with suppress(FencedError):
                process.ingest(cashiers(process)[0], Ping())

        # Skip older incarnations: a rollback may wait for compatible code, and a partitioned host may not know of it.
        incarnation = self._cluster.oracles.history.incarnation
        members = [
            process for process in self._processes() if process.member and process.machine.incarnation == incarnation
        ]
        healthy = [process for process in members if not process.deploying and cashiers(process)]
        self.pinged = False
        while not self.pinged and any(process.alive for process in healthy):
            if world.now > end:
                names = [process.name for process in healthy]
                raise LivenessViolation("I31", f"healthy hosts are stalled while waiting for new code: {names}")
            for process in healthy:
                if process.member and cashiers(process):
                    process.enter(ping, process)
            world.run(world.now + SECOND, until=lambda: self.pinged)

    def roll_out(self) -> None:
        """Replace the processes that have older code, one after the other."""
        cluster = self._cluster
        world = self._cluster.world
        for process in self._processes():
            end = world.now + _GRACE_NS
            while process.alive and self._releases[process] != self._newest():
                if world.now > end:
                    process.end("killed after its grace period")
                elif cluster.participant(process.name) is process:
                    cluster.deploy(process.name, 100 * MS)
                world.run(world.now + SECOND // 2)
