"""The oracle of task handles: a wait never returns early (I95), and a paused or cancelled task starts no step (I96).

It finds a task's messages in the simulator's own record of channels and agents, and recognizes them by the name that
the workload puts into each body. So it relies neither on epochs nor on the product's propagation of tokens.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

import msgspec

from participant.agents.hosting.host import decode_envelope
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.control.tasks import TaskStatus
    from protocol.envelope import Envelope
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess


class TaskOracle:
    """The tasks of one run. Violations are collected, because the product would catch them inside a handler."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.expected: dict[str, int] = {}
        """Task -> the number of steps that it has when it runs to its end."""
        self.stopped: dict[str, object] = {}
        """Tasks whose pause or cancellation all members have acknowledged -> an identity of that request."""
        self.may_be_cancelled: set[str] = set()
        self.last_step_epoch = 0
        """The newest epoch of its participant when the latest step returned."""
        self._steps: defaultdict[str, set[int]] = defaultdict(set)
        self._finished: set[tuple[str, int]] = set()
        self._violations: list[Violation] = []

    def turn_started(self, task: str, incarnation: int) -> None:
        """Check a handler that starts for a task."""
        if (task, incarnation) in self._finished:
            self.fail("I95", f"a turn of {task} starts after a wait for it has returned")

    def step_started(self, task: str, number: int, stopped_by: object) -> None:
        """Check a step. `stopped_by` is the task's entry in `stopped` when its handler asked for the step."""
        is_new = number not in self._steps[task]
        self._steps[task].add(number)
        if is_new and stopped_by is not None and self.stopped.get(task) is stopped_by:
            self.fail("I96", f"step {number} of {task} starts while the task is paused or cancelled")

    def wait_returned(self, status: TaskStatus, incarnation: int) -> None:
        """Check the result of a wait in this incarnation."""
        task = status.token
        self._finished.add((task, incarnation))
        self._cluster.probes.hit("task.ended_on_epoch" if status.epoch else "task.ended_locally")
        for place, message in (*self._messages(incarnation), *self._in_flight_at(status.epoch)):
            body = msgspec.msgpack.decode(message.body) if message.version else None
            if isinstance(body, dict) and body.get("task") == task:
                self.fail("I95", f"a wait for {task} has returned, and one of its messages is {place}")
        if status.state == "cancelled" and task in self.may_be_cancelled:
            return
        if status.state != "done" or len(self._steps[task]) != self.expected[task]:
            self.fail("I95", f"{task} is {status.state} after {len(self._steps[task])} of {self.expected[task]} steps")

    def _messages(self, incarnation: int) -> Iterator[tuple[str, Envelope]]:
        truth = self._cluster.truth
        for stream in truth.streams.values():
            if stream.incarnation == incarnation:
                yield from ((f"in channel {stream}", decode_envelope(data)) for data in stream.sent[stream.delivered :])
        processes = [
            process
            for process in self._cluster.processes.values()
            if process.member and process.truth.incarnation == incarnation and not process.truth.superseded
        ]
        for process in processes:
            yield from ((f"held at {process.name}", decode_envelope(data)) for _, data in process.truth.unrouted)
            for host in process.truth.sleep.hosts():
                if _has_moved(host.id, process, processes):
                    continue
                yield from ((f"in the mailbox of {host.id}", message) for message, _ in host.unhandled())
                yield from ((f"in a timer of {host.id}", timer[2]) for timer in host.timers)

    def _in_flight_at(self, epoch: int) -> Iterator[tuple[str, Envelope]]:
        """The channel state of an epoch. A crash would bring it back, even if it has been handled by now."""
        cuts = [cut for (_, number), cut in self._cluster.truth.cuts.items() if number == epoch]
        received = {stream: count for cut in cuts for stream, count in cut.received.items()}
        for stream, sent in (entry for cut in cuts for entry in cut.sent.items()):
            for data in stream.sent[received.get(stream, sent) : sent]:
                yield f"in channel {stream} in epoch {epoch}", decode_envelope(data)

    def fail(self, invariant: str, text: str) -> None:
        """Record a violation."""
        self._violations.append(Violation(invariant, text))

    def raise_deferred(self) -> None:
        """Raise the first violation, if there is one."""
        if self._violations:
            raise self._violations[0]


def _has_moved(agent: str, process: ParticipantProcess, processes: list[ParticipantProcess]) -> bool:
    """Whether another process has taken an agent over, so that the copy at `process` is obsolete.

    The simulator retains the memory of a process that has left. Its messages count until their agent has a new host,
    because a wait must not return while they are suspended.
    """
    return any(
        other.truth.version > process.truth.version and other.machine.router.is_here(agent) for other in processes
    )
