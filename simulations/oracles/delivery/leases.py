"""I46: once a new host has asked the bank about a step of an agent, no former host begins a charge for that agent.

The new host acts on the bank's answer. With effect ledgers on own disks, nothing but the lease keeps a former host from
making that answer wrong. This judge needs no order to be charged twice, which takes a rare race.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from participant.state.fields import TURN_CONTEXT
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.agents.context import Context
    from simulations.cluster.participant import ParticipantLife


class FormerHosts:
    """Watches the requests that steps send to the bank. Its methods are called inside of the steps."""

    def __init__(self) -> None:
        self._asked: dict[str, tuple[int, str]] = {}
        """Agent -> the newest incarnation in which the bank was asked about a step of it, and by whom."""

    def asks(self, life: ParticipantLife) -> None:
        """A resolver is called."""
        agent = _agent()
        self._asked[agent] = max(self._asked.get(agent, (0, "")), (int(life.machine.incarnation), life.name))

    def charges(self, life: ParticipantLife, order: str) -> None:
        """A charge that must not be repeated leaves. A violation ends the run: raised here, it would only fail the step."""
        incarnation, host = self._asked.get(_agent(), (0, ""))
        if life.machine.incarnation < incarnation and life.name != host:
            life.loop.fail(
                Violation(
                    "I46",
                    f"{life.name} charges {order} for {_agent()} in incarnation {life.machine.incarnation}, "
                    f"after {host} has asked the bank about that agent in incarnation {incarnation}",
                )
            )


class FormerWriters:
    """The same where the logs are in a database, so that agents move without a new incarnation."""

    def __init__(self) -> None:
        self._asked: dict[str, ParticipantLife] = {}
        """Token -> who has last asked the bank about it."""

    def asks(self, life: ParticipantLife, token: str) -> None:
        """A resolver is called."""
        self._asked[token] = life

    def charges(self, life: ParticipantLife, token: str) -> None:
        """As `FormerHosts.charges`."""
        other, writer = self._asked.get(token, life), life.cluster.disk_of(life.name).owner
        if other is not life and writer is not None and writer.session > life.ghost.session:
            text = f"{life.name} has been replaced, and charges {token} after {other.name} has asked the bank about it"
            life.loop.fail(Violation("I46", text))


def _agent() -> str:
    return cast("Context", TURN_CONTEXT.get()).self_id
