"""Mutants of handovers, in which a departing participant's agents are suspended and then resumed elsewhere.

Runs with `Options.deploys` catch them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.world.event_queue import SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("works-on", caught_by="I40", deploys=True)
def works_on(patcher: Patcher) -> None:
    """Agents keep running after their participant has asked to leave."""
    from participant.machine.events import SuspendRequested
    from participant.runtime.cluster.hosting.departure import Departure

    def restless(self: Any, _need_ledger: object) -> None:  # noqa: ANN401 - mirrors the patched method
        self._scheduler.paused = False
        self._core.feed(SuspendRequested())

    patcher.method(Departure, "_suspend", lambda _: restless)


@mutant("leaves-in-flight", caught_by="I40", deploys=True)
def leaves_in_flight(patcher: Patcher) -> None:
    """A participant leaves while messages are in flight to it."""
    from coordinator.ledger.handovers import Handovers

    def make(committed: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, epoch: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            for member in epoch.members.values():
                member.in_flight = 0
            return committed(self, epoch)

        return mutated

    patcher.method(Handovers, "committed", make)


@mutant("suspended-unlisted", caught_by="I40", deploys=True)
def suspended_unlisted(patcher: Patcher) -> None:
    """Later manifests omit suspended agents."""
    from coordinator.leader import epochs

    def make(request_for: Any) -> Any:  # noqa: ANN401 - the patched function
        return lambda state, record: request_for(msgspec.structs.replace(state, suspended=()), record)

    patcher.method(epochs, "request_for", make)


@mutant("suspended-forgotten", caught_by="I35", deploys=True)
def suspended_forgotten(patcher: Patcher) -> None:
    """A rollback forgets suspended agents."""
    from coordinator.ledger.handovers import Handovers

    def make(roll_back: Any) -> Any:  # noqa: ANN401 - the patched method
        def forgetful(self: Any, command: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            self._state.suspended = ()
            roll_back(self, command)

        return forgetful

    patcher.method(Handovers, "roll_back", make)


@mutant("held-sent-twice", caught_by="I35 I40", **setups.SHARDS)
def held_sent_twice(patcher: Patcher) -> None:
    """Messages of agents that stay suspended are sent.

    A rollback, or a host that resumes other agents, sends on the messages of agents that stay suspended.
    """
    from participant.runtime.persistence.epochs import sources

    def make(released: Any) -> Any:  # noqa: ANN401 - the patched function
        return lambda snapshot, reader, before, _after: released(snapshot, reader, before, None)

    patcher.method(sources, "_released", make)


@mutant(
    "arrival-unlogged",
    caught_by="I31",
    deploys=True,
    turns=True,
    # p2 crashes after it has received the agents of p1.
    faults=(
        *setups.repeated("deploy", (1500,), for_ms=3000, who="p1"),
        *setups.repeated("crash", (2000, 2600), who="p2"),
    ),
    workload="customers",
    world={**setups.PAIR, "interval_ns": 3 * SECOND},
)
def arrival_unlogged(patcher: Patcher) -> None:
    """The turn log does not record the arrival of agents."""
    from participant.logs.turns.writer import TurnLogWriter

    patcher.method(TurnLogWriter, "arrived", lambda _: lambda _self, _record: None)
