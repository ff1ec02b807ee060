"""Planted bugs in handovers (`simulations.mutants.catalog`). Worlds with `Options.deploys` find them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def works_on(patcher: Patcher) -> None:
    """A participant asks to leave, and its agents go on."""
    from participant.machine.events import SuspendRequested
    from participant.runtime.cluster.hosting.departure import Departure

    def restless(self: Any, _need_ledger: object) -> None:  # noqa: ANN401 - as the method
        self._scheduler.paused = False
        self._core.feed(SuspendRequested())

    patcher.method(Departure, "_suspend", lambda _: restless)


def leaves_in_flight(patcher: Patcher) -> None:
    """A participant leaves with an epoch in which messages were on their way to it."""
    from coordinator.ledger.handovers import Handovers

    def make(committed: Any) -> Any:  # noqa: ANN401 - the patched method
        def hasty(self: Any, epoch: Any) -> Any:  # noqa: ANN401 - as the method
            for member in epoch.members.values():
                member.in_flight = 0
            return committed(self, epoch)

        return hasty

    patcher.method(Handovers, "committed", make)


def suspended_unlisted(patcher: Patcher) -> None:
    """Later manifests do not name suspended agents."""
    from coordinator.leader import epochs

    def make(request_for: Any) -> Any:  # noqa: ANN401 - the patched function
        return lambda state, record: request_for(msgspec.structs.replace(state, suspended=()), record)

    patcher.method(epochs, "request_for", make)


def suspended_forgotten(patcher: Patcher) -> None:
    """A rollback forgets suspended agents."""
    from coordinator.ledger.handovers import Handovers

    def make(roll_back: Any) -> Any:  # noqa: ANN401 - the patched method
        def forgetful(self: Any, command: Any) -> None:  # noqa: ANN401 - as the method
            self._state.suspended = ()
            roll_back(self, command)

        return forgetful

    patcher.method(Handovers, "roll_back", make)


def held_sent_twice(patcher: Patcher) -> None:
    """A rollback, or a host that resumes other agents, sends on the messages of agents that stay suspended."""
    from participant.runtime.persistence.epochs import sources

    def make(released: Any) -> Any:  # noqa: ANN401 - the patched function
        return lambda snapshot, reader, before, _after: released(snapshot, reader, before, None)

    patcher.method(sources, "_released", make)


def arrival_unlogged(patcher: Patcher) -> None:
    """The log of turns does not say that agents have come."""
    from participant.logs.turns.writer import TurnLogWriter

    patcher.method(TurnLogWriter, "arrived", lambda _: lambda _self, _record: None)
