"""Mutants of rollbacks, which restore all participants from an epoch and start a new incarnation.

Runs with `Options.recovery` catch them. Names such as M_NOFENCE are the same bugs in the model in `tests/model`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("not-handed-over", caught_by="I26", blind=False, recovery=True, faults=("crash",), world=setups.BUSY)
def not_handed_over(patcher: Patcher) -> None:
    """In-flight messages are not restored."""
    from participant.agents.hosting.host import AgentHost

    patcher.method(
        AgentHost,
        "finish_restore",
        lambda come_back: lambda self, cluster, what, _flying, **kwargs: come_back(self, cluster, what, (), **kwargs),
    )


@mutant("handed-over-twice", caught_by="I26", blind=False, recovery=True, faults=("crash",), world=setups.BUSY)
def handed_over_twice(patcher: Patcher) -> None:
    """In-flight messages are restored twice."""
    from participant.agents.hosting.host import AgentHost

    def make(come_back: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, cluster, what, flying, **kwargs: come_back(
            self, cluster, what, [*flying, *flying], **kwargs
        )

    patcher.method(AgentHost, "finish_restore", make)


@mutant("timers-lost", caught_by="I26", blind=False, recovery=True)
def timers_lost(patcher: Patcher) -> None:
    """Timers are not restored."""
    from participant.agents.hosting.host import AgentHost

    def make(load: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, fields, **parts: load(self, fields, **{**parts, "timers": ()})

    patcher.method(AgentHost, "load", make)


@mutant("state-kept", caught_by="I26 I5", blind=False, recovery=True)
def state_kept(patcher: Patcher) -> None:
    """An agent keeps its current state in a rollback."""
    from participant.state.cells import ObjectCell, PlainCell
    from participant.state.keyed_state import KeyedState

    def make(load: Any) -> Any:  # noqa: ANN401 - the patched method
        del load

        def keep(self: Any, segments: Any, removed: Any, allowed: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            """Does not change the state."""

        return keep

    for cell in (PlainCell, ObjectCell, KeyedState):
        patcher.method(cell, "load", make)


@mutant(
    "not-acknowledged-again",
    caught_by="L3",
    blind=False,
    recovery=True,
    faults=("crash", Fault(kind="crash-at", for_ns=SECOND, point="restore.sent", nth=2)),
    world={**setups.SMALL, **setups.SLOW, "nodes": 2, "coordinators": 3, "by_hand": False},
)
def not_acknowledged_again(patcher: Patcher) -> None:
    """A repeated restore command is not acknowledged.

    The model has this bug as M_NOREACK.
    """
    from participant.machine.machine import ParticipantMachine

    def make(ordered: Any) -> Any:  # noqa: ANN401 - the patched method
        def silent(self: Any, message: Any, now: Any, out: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            if not self._gate.repeated(message.incarnation):
                ordered(self, message, now, out)

        return silent

    patcher.method(ParticipantMachine, "_restore_ordered", make)


@mutant("begun-early", caught_by="I28", blind=False, recovery=True)
def begun_early(patcher: Patcher) -> None:
    """An incarnation starts before all members are restored."""
    from coordinator.ledger.rollbacks import Rollbacks

    def make(restored: Any) -> Any:  # noqa: ANN401 - the patched method
        def early(self: Any, command: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            result = restored(self, command)
            record = self._state.rollback
            if result["ok"] and record.state == "restoring":
                record.state = "done"
            return result

        return early

    patcher.method(Rollbacks, "restored", make)


@mutant("not-fenced", caught_by="I23", blind=False, recovery=True)
def not_fenced(patcher: Patcher) -> None:
    """Restore commands are sent before the store is fenced.

    The model has this bug as M_FENCELATE.
    """
    from coordinator.leader.rollbacks import Rollbacks

    def make(begin: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, *arguments: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            begin(self, *arguments)
            self._fences = ()

        return mutated

    patcher.method(Rollbacks, "begin", make)


@mutant(
    "old-incarnation",
    caught_by="I22 I6",
    blind=False,
    recovery=True,
    # The first frames of each stream arrive again after a rollback.
    faults=(Fault(kind="zombies", for_ns=4 * SECOND, rate=1000), *setups.repeated("restore", (2000, 3000))),
    world={**setups.BANK_PAIR, "broker": True},
)
def old_incarnation_taken(patcher: Patcher) -> None:
    """Frames from an older incarnation are accepted.

    The model has this bug as M_NOFENCE.
    """
    from participant.machine.receiver import Receiver

    def make(arrived: Any) -> Any:  # noqa: ANN401 - the patched method
        def lenient(self: Any, header: Any, body: Any, now: Any, out: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            incarnation = self._streams.incarnation
            if header.incarnation < incarnation:
                header = msgspec.structs.replace(header, incarnation=incarnation)
            arrived(self, header, body, now, out)

        return lenient

    patcher.method(Receiver, "frame_arrived", make)


@mutant("back-to-the-base", caught_by="I31", blind=False, recovery=True)
def sealed_passed_over(patcher: Patcher) -> None:
    """A rollback uses the incarnation's starting epoch instead of its newest."""
    from coordinator.ledger.lineage import Lineage

    patcher.method(Lineage, "recovery_epoch", lambda _: property(lambda self: self._state.base))


@mutant(
    "streams-kept",
    caught_by="L2",
    blind=False,
    recovery=True,
    faults=("crash",),
    world={**setups.SMALL, **setups.SLOW, "nodes": 2, "coordinators": 1},
)
def left_as_it_was(patcher: Patcher) -> None:
    """Channel state survives a rollback."""
    from participant.machine.machine import ParticipantMachine

    def make(enter: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, incarnation: Any, newest_epoch: Any, out: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            peers = dict(self._streams.peers)
            topology = self.topology
            enter(self, incarnation, newest_epoch, out)
            if topology is not None:
                self._streams.peers = peers

        return mutated

    patcher.method(ParticipantMachine, "_enter", make)


@mutant("incarnation-in-memory", caught_by="I24", blind=False, recovery=True)
def incarnation_in_memory(patcher: Patcher) -> None:
    """A participant does not persist its new incarnation."""
    from participant.machine.machine import ParticipantMachine

    def make(persist: Any) -> Any:  # noqa: ANN401 - the patched method
        del persist

        def forgetful(self: Any, incarnation: int, now: Any, out: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            self._incarnation_persisted(incarnation, now, out)

        return forgetful

    patcher.method(ParticipantMachine, "_persist", make)


@mutant("any-session", caught_by="I24", blind=False, recovery=True)
def any_session(patcher: Patcher) -> None:
    """A participant executes commands addressed to other sessions.

    The model has this bug as M_NOBOOT.
    """
    from participant.machine.machine import ParticipantMachine
    from protocol.control.messages import Registered, RegisterRefused

    def make(arrived: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, message: Any, now: Any, out: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            if not isinstance(message, Registered | RegisterRefused):
                message = msgspec.structs.replace(message, session=self.session)
            arrived(self, message, now, out)

        return mutated

    patcher.method(ParticipantMachine, "_control_arrived", make)


@mutant("newer-dropped", caught_by="I25", blind=False, recovery=True)
def newer_dropped(patcher: Patcher) -> None:
    """Frames from a newer incarnation are dropped.

    The model has this bug as M_DROPFUTURE.
    """
    from participant.machine.receiver import Receiver

    def make(arrived: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, header: Any, body: Any, now: Any, out: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            if header.incarnation == self._streams.incarnation and self._streams.topology is not None:
                arrived(self, header, body, now, out)

        return mutated

    patcher.method(Receiver, "frame_arrived", make)


@mutant(
    "restored-again",
    caught_by="I27",
    blind=False,
    recovery=True,
    faults=("crash", "cut-control", "crash-leader"),
    world={**setups.SMALL, "store_ns": 100 * MS},
)
def restored_again(patcher: Patcher) -> None:
    """A repeated restore command is executed again."""
    from participant.machine.incarnation import IncarnationGate

    def make(repeated: Any) -> Any:  # noqa: ANN401 - the patched method
        def forgetful(self: Any, incarnation: int) -> bool:  # noqa: ANN401 - mirrors the patched method
            if self.order is not None and self.order.incarnation == incarnation and self.answer is not None:
                self.entered = min(self.entered, incarnation - 1)
                return False
            return bool(repeated(self, incarnation))

        return forgetful

    patcher.method(IncarnationGate, "repeated", make)


@mutant("timers-twice", caught_by="I26", blind=False, recovery=True)
def timers_twice(patcher: Patcher) -> None:
    """Timers are restored twice."""
    from participant.agents.hosting.host import AgentHost

    def make(load: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, fields, **parts: load(
            self, fields, **{**parts, "timers": [timer for timer in parts["timers"] for _ in range(2)]}
        )

    patcher.method(AgentHost, "load", make)


@mutant(
    "timers-by-wall-clock",
    caught_by="I39",
    blind=False,
    recovery=True,
    faults=("clock", "crash"),
    world={**setups.SMALL, "coordinators": 1},
)
def timers_by_wall_clock(patcher: Patcher) -> None:
    """After a rollback, timer ages are computed from two leaders' wall clocks."""
    from coordinator.leader.restoring import Restoring

    patcher.method(Restoring, "_elapsed_ns", lambda _: lambda _self, record, _now: record.elapsed_ns)


@mutant(
    "no-way-further-back",
    caught_by="L8",
    blind=False,
    recovery=True,
    faults=("epoch-spoilt",),
    world={
        **setups.SMALL,
        **setups.SLOW,
        "interval_ns": SECOND,
        "faults_ns": 6 * SECOND,
        "nodes": 2,
        "coordinators": 1,
        "refuse": False,
        "by_hand": False,
    },
)
def no_way_further_back(patcher: Patcher) -> None:
    """An epoch that cannot be restored is tried for ever.

    A rollback to an unreadable epoch is tried again forever.
    """
    from coordinator.leader.restore_points import RestorePoints

    patcher.method(
        RestorePoints, "choose", lambda _: lambda self, _request: self._context.ledger.lineage.recovery_epoch
    )
