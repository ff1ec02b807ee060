"""Checks that effect leases fence an agent's former host (invariant I46).

A new host resolves a step in doubt by asking the bank whether the charge happened, and acts on the answer. After that,
no former host may start a charge for the agent. With effect ledgers on local disks, only the lease prevents this. The
check does not need an actual double charge, which would take a rare race.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from participant.state.fields import TURN_CONTEXT
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.agents.context import Context
    from simulations.cluster.participant import ParticipantProcess


class FormerHosts:
    """Watches the requests that steps send to the bank. Its methods are called inside of the steps."""

    def __init__(self) -> None:
        self._asked: dict[str, tuple[int, str]] = {}
        """Agent -> the newest incarnation in which the bank was asked about a step of it, and by whom."""

    def asks(self, process: ParticipantProcess) -> None:
        """Record that a resolver queries the bank."""
        agent = _agent()
        self._asked[agent] = max(self._asked.get(agent, (0, "")), (int(process.machine.incarnation), process.name))

    def charges(self, process: ParticipantProcess, order: str) -> None:
        """Check an outgoing non-repeatable charge. Fails the event loop, since raising would only fail the step."""
        incarnation, host = self._asked.get(_agent(), (0, ""))
        if process.machine.incarnation < incarnation and process.name != host:
            process.loop.fail(
                Violation(
                    "I46",
                    f"{process.name} charges {order} for {_agent()} in incarnation {process.machine.incarnation}, "
                    f"after {host} has asked the bank about that agent in incarnation {incarnation}",
                )
            )


class FormerWriters:
    """Like `FormerHosts`, for logs in a database, where agents move without a new incarnation."""

    def __init__(self) -> None:
        self._asked: dict[str, ParticipantProcess] = {}
        """Step id -> the process that last queried the bank about it."""

    def asks(self, process: ParticipantProcess, token: str) -> None:
        """Record that a resolver queries the bank."""
        self._asked[token] = process

    def charges(self, process: ParticipantProcess, token: str) -> None:
        """Check that a replaced process does not charge after its successor has queried the bank."""
        other = self._asked.get(token, process)
        writer = process.cluster.disk_of(process.name).owner
        if other is not process and writer is not None and writer.session > process.truth.session:
            text = (
                f"{process.name} has been replaced, and charges {token} after {other.name} has asked the bank about it"
            )
            process.loop.fail(Violation("I46", text))


def _agent() -> str:
    return cast("Context", TURN_CONTEXT.get()).self_id
