"""Mutants of the drivers, which feed events to the state machines and execute their effects."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("unheard-report", caught_by="I12")
def unheard_report(patcher: Patcher) -> None:
    """The uploader reports before the store has answered."""
    from participant.runtime.persistence.epochs.writer import EpochWriter

    def make(upload: Any) -> Any:  # noqa: ANN401 - the patched method
        def eager(self: EpochWriter, part: Any, key: str, data: bytes) -> Any:  # noqa: ANN401 - mirrors the patched method
            upload(self, part, key, data)
            done = asyncio.get_running_loop().create_future()
            done.set_result(None)
            return done

        return eager

    patcher.method(EpochWriter, "_upload", make)


@mutant("snapshot-before-packs", caught_by="I12")
def snapshot_before_packs(patcher: Patcher) -> None:
    """A snapshot is reported before its packs are durable."""
    from participant.runtime.persistence.epochs.writer import EpochWriter

    def make(finish: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: EpochWriter, part: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            part.uploads.clear()
            return finish(self, part)

        return mutated

    patcher.method(EpochWriter, "_finish", make)


@mutant("effects-reversed", caught_by="I1 I22 I6 L1 L2 L3 P1")
def effects_reversed(patcher: Patcher) -> None:
    """A participant executes state machine effects in reverse order."""
    from participant.runtime.lifecycle.driver import Driver

    def make(carry_out: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, effects: carry_out(self, tuple(reversed(effects)))

    patcher.method(Driver, "_carry_out", make)


@mutant("orders-reversed", caught_by="L1 L2 L3")
def orders_reversed(patcher: Patcher) -> None:
    """A coordinator executes state machine effects in reverse order."""
    from coordinator.leader.leader import Leader

    def make(step: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, event, now: tuple(reversed(step(self, event, now)))

    patcher.method(Leader, "step", make)


@mutant("replaced-kept", caught_by="L7")
def replaced_kept(patcher: Patcher) -> None:
    """The coordinator does not close a session's replaced connection."""
    from coordinator.runtime.participants.connections import CLOSE_ORDERED, CLOSE_REPLACED, Connection

    def make(close: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Connection, code: int, reason: str) -> None:
            if code not in {CLOSE_ORDERED, CLOSE_REPLACED}:
                close(self, code, reason)

        return mutated

    patcher.method(Connection, "close", make)


@mutant("store-awaited", caught_by="L1", faults=("store-stuck",), world={**setups.SMALL, "nodes": 2, "coordinators": 1})
def store_awaited(patcher: Patcher) -> None:
    """The leader waits for ever for a store that hangs."""
    from coordinator.runtime.driver import Driver

    def make(in_thread: Any) -> Any:  # noqa: ANN401 - the patched method
        async def patient(self: Driver, work: Any, seconds: Any = None, *, threads: Any = None) -> Any:  # noqa: ANN401 - mirrors the patched method
            return await in_thread(self, work, 1e6, threads=threads)

        return patient

    patcher.method(Driver, "in_thread", make)


@mutant("timer-kept", caught_by="L1 L2 L3")
def timer_kept(patcher: Patcher) -> None:
    """The coordinator's timer is not moved to an earlier deadline."""
    from coordinator.runtime.driver import Driver

    def make(set_timer: Any) -> Any:  # noqa: ANN401 - the patched method
        def lazy(self: Driver, at: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            if self._timer is None:
                set_timer(self, max(at, self._clock.now() + 30_000_000_000))

        return lazy

    patcher.method(Driver, "_set_timer", make)


@mutant(
    "timer-unheard",
    caught_by="L2",
    faults=("lose",),
    world={**setups.SMALL, **setups.SLOW, "nodes": 2, "coordinators": 1, "broker": True},
)
def timer_unheard(patcher: Patcher) -> None:
    """A participant's timer fires without notifying its state machine."""
    from participant.runtime.lifecycle.driver import Driver

    patcher.method(Driver, "_timer_fired", lambda _: lambda self: setattr(self, "_timer", None))


@mutant("failure-unheard", caught_by="I12", faults=("store-fail",), world=setups.SMALL)
def failure_unheard(patcher: Patcher) -> None:
    """An upload that failed counts as done."""
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from protocol.errors import StoreError

    def make(put: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: EpochWriter, key: str, data: bytes) -> None:
            with suppress(StoreError):
                put(self, key, data)

        return mutated

    patcher.method(EpochWriter, "_put_once", make)


@mutant(
    "lost-unsaid",
    caught_by="L7",
    faults=("cut-control",),
    world={**setups.SMALL, **setups.SLOW, "nodes": 2, "coordinators": 1},
)
def lost_unsaid(patcher: Patcher) -> None:
    """Lost connections are not reported to the leader's state machine."""
    from coordinator.runtime.participants.connections import ParticipantHub

    def make(_: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, connection: None

    patcher.method(ParticipantHub, "_forget", make)
