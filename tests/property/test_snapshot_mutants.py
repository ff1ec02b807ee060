"""Machines that break one rule each. The recorded or the random schedules must find that, so those tests can fail."""

from __future__ import annotations

from itertools import cycle
from random import Random
from typing import TYPE_CHECKING

import pytest

from protocol.channels.items import encode_marker_item
from protocol.errors import SnapshotError
from protocol.snapshot.chandy_lamport import (
    ChannelClosed,
    Effect,
    LocalPartComplete,
    MarkerReceived,
    RecordState,
    SendMarkers,
    SnapshotMachine,
)
from tests.conformance import schedule_runner
from tests.conformance.cos418_runner import OTHERS, Cos418World, read_snap, recorded_draws
from tests.property.snapshot_schedules import RepeatingWorld, Schedule, check_epochs, play
from tests.support.fakes.snapshot_world import NOW, Process, World, channel

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from protocol.ids import ChannelId
    from protocol.snapshot.chandy_lamport import _Part, _Recording


# --- machines that break a rule -------------------------------------------------------------------------------------


def last_of(recording: _Recording | None) -> int:
    return max(recording.next - 1, 0) if recording else 0


class ClosesAllAtSecondMarker(SnapshotMachine):
    """Holds itself complete at the second marker."""

    def _close(self, part: _Part, channel: ChannelId, closed_at: int) -> list[Effect]:
        effects: list[Effect] = []
        for other in [channel, *part.open]:
            if other in part.open:
                last = closed_at if other == channel else last_of(part.open[other])
                effects += super()._close(part, other, last)
        return effects


class CountsMarkers(SnapshotMachine):
    """Completes when as many markers came as there are channels, whichever channels they came on."""

    def step(self, event, now):
        counted = self.__dict__.setdefault("counted", {})
        effects = super().step(event, now)
        if isinstance(event, MarkerReceived):
            counted[event.epoch] = counted.get(event.epoch, 0) + 1
            part = self._parts.get(event.epoch)
            if part is not None and counted[event.epoch] >= len(part.incoming):
                more: list[Effect] = []
                for other in list(part.open):
                    more += self._close(part, other, last_of(part.open[other]))
                return (*effects, *more)
        return effects


class RecordsForTheNewestEpochOnly(SnapshotMachine):
    def _record(self, recordings: Sequence[_Recording], first: int, items: Sequence[bytes]) -> list[Effect]:
        return super()._record([max(recordings, key=lambda recording: recording.part.epoch)], first, items)


class LeavesTheFirstChannelOpen(SnapshotMachine):
    def _begin(self, epoch, incoming, outgoing, *, first, closed_at):
        return super()._begin(epoch, incoming, outgoing, first=None, closed_at=closed_at)


class SendsNoMarkersAfterAMarker(SnapshotMachine):
    """Only who is ordered sends markers."""

    def _begin(self, epoch, incoming, outgoing, *, first, closed_at):
        return super()._begin(epoch, incoming, () if first else outgoing, first=first, closed_at=closed_at)


class RecordsAfterTheMarkerToo(SnapshotMachine):
    """Keeps recording a closed channel until all are closed."""

    def _marker_received(self, event: MarkerReceived) -> tuple[Effect, ...]:
        part = self._parts.get(event.epoch)
        if part is not None and event.channel in part.open and len(part.open) > 1:
            self.__dict__.setdefault("late", {}).setdefault(event.epoch, []).append(event.channel)
            recording = part.open[event.channel]
            if recording and recording.next:
                recording.next += 1
            return ()
        effects = list(super()._marker_received(event))
        if part is not None:
            for late in self.__dict__.get("late", {}).pop(event.epoch, []):
                effects += self._close(part, late, last_of(part.open[late]))
        return tuple(effects)


class BeginsAgainAtEachMarker(SnapshotMachine):
    """Records and marks a second time when a marker comes twice."""

    def step(self, event, now):
        effects = super().step(event, now)
        if isinstance(event, MarkerReceived) and not effects:
            return (RecordState(epoch=event.epoch), SendMarkers(epoch=event.epoch, channels=self._outgoing))
        return effects


class ForgetsTheOthersMarkers(SnapshotMachine):
    """Leaves the markers of other epochs out of a recording: the numbers have gaps."""

    def _record(self, recordings: Sequence[_Recording], first: int, items: Sequence[bytes]) -> list[Effect]:
        if items[0][0] == encode_marker_item(1)[0]:
            for recording in recordings:
                recording.next = first + 1
            return []
        return super()._record(recordings, first, items)


class KeepsReferencesToTheLastItemOnly(SnapshotMachine):
    """Loses all but the last recorded item of a channel."""

    def _record(self, recordings: Sequence[_Recording], first: int, items: Sequence[bytes]) -> list[Effect]:
        for recording in recordings:
            recording.items.clear()
        return super()._record(recordings, first, items)


# --- drivers that break a rule --------------------------------------------------------------------------------------


class MarkerOvertakes(World):
    """Markers go out by themselves, messages wait in a buffer: a marker is put before messages that were
    sent earlier.
    """

    def send(self, source: str, target: str, payload: bytes, amount: int = 0) -> None:
        held = self.__dict__.setdefault("held", {})
        c = channel(source, target)
        if self.queues[c]:
            held.setdefault(c, []).append(payload)
            self.processes[source].state -= amount
            self.log.append(("send", c, payload, amount))
        else:
            super().send(source, target, payload, amount)

    def deliver(self, c: ChannelId, *, amount: int = 0) -> tuple[str, bytes | int]:
        what = super().deliver(c, amount=amount)
        held = self.__dict__.get("held", {})
        if held.get(c):
            self.put(c, schedule_item(held[c].pop(0)))
        return what


class RecordsLate(World):
    """Takes the state after the next delivery instead of in the step: a record that is a task of its own."""

    def carry_out(self, process: Process, effect: Effect) -> None:
        super().carry_out(process, effect)
        if isinstance(effect, RecordState):
            self.__dict__.setdefault("late", {})[process.name] = effect.epoch

    def deliver(self, c: ChannelId, *, amount: int = 0) -> tuple[str, bytes | int]:
        late = self.__dict__.setdefault("late", {}).pop(c.target, None)
        what = super().deliver(c, amount=amount)
        if late is not None and what[0] == "message":
            self.processes[c.target].cuts[late].state += amount
        return what


class MarkersLate(World):
    """Sends the markers at the next delivery: a message slips in between record and marker."""

    def carry_out(self, process: Process, effect: Effect) -> None:
        if isinstance(effect, SendMarkers):
            self.__dict__.setdefault("late", []).append((process, effect))
        else:
            super().carry_out(process, effect)

    def deliver(self, c: ChannelId, *, amount: int = 0) -> tuple[str, bytes | int]:
        self.flush()
        return super().deliver(c, amount=amount)

    def flush(self) -> None:
        late = self.__dict__.get("late", [])
        while late:
            process, effect = late.pop(0)
            super().carry_out(process, effect)


def schedule_item(payload: bytes) -> bytes:
    return b"\x01" + len(payload).to_bytes(4, "big") + payload


# --- oracles --------------------------------------------------------------------------------------------------------

REFUSALS = (AssertionError, SnapshotError, KeyError, IndexError)
"""How a wrong machine shows: a check fails, a driver's number is refused, or there is nothing where something
must be.
"""


def recorded_schedules_refuse(machine: Callable[..., SnapshotMachine], world_type: type[World] = World) -> bool:
    for case in schedule_runner.OURS:
        try:
            schedule_runner.run(case, machine, world_type)
        except REFUSALS:
            return True
    return False


def cos418_refuses(machine: Callable[..., SnapshotMachine]) -> bool:
    for case, (top, expected) in OTHERS.items():
        world = Cos418World(top, cycle(recorded_draws()), machine=machine)
        try:
            world.run(f"{case}.events")
            for name in expected:
                snap = read_snap(name)
                assert world.snap(snap.id + 1) == snap
        except REFUSALS:
            return True
    return False


def random_schedules(count: int = 80) -> list[Schedule]:
    """The same ones each time."""
    found = []
    for seed in range(count):
        random = Random(seed)
        names = "abcde"[: random.randint(2, 5)]
        pairs = [channel(s, t) for s in names for t in names if s != t]
        channels = tuple(sorted(random.sample(pairs, random.randint(1, len(pairs)))))
        found.append(
            Schedule(
                participants=names,
                channels=channels,
                epochs=random.randint(1, 3),
                start_everywhere=bool(seed % 2),
                choices=tuple(random.randrange(10_000) for _ in range(120)),
            )
        )
    return found


def oracle_refuses(machine: Callable[..., SnapshotMachine], world_type: type[World] = World) -> bool:
    for schedule in random_schedules():
        try:
            check_epochs(play(schedule, machine=machine, world_type=world_type, repeat_commands=True), schedule.epochs)
        except REFUSALS:
            return True
    return False


def cut_check_refuses(machine: Callable[..., SnapshotMachine], world_type: type[World] = World) -> bool:
    """The product's own checker, on parts that claim to be complete."""
    for schedule in random_schedules():
        try:
            world = play(schedule, machine=machine, world_type=world_type)
        except REFUSALS:
            continue
        for epoch in range(1, schedule.epochs + 1):
            if world.complete(epoch) and world.violation(epoch) is not None:
                return True
    return False


MUTANTS = [
    ClosesAllAtSecondMarker,
    RecordsForTheNewestEpochOnly,
    LeavesTheFirstChannelOpen,
    SendsNoMarkersAfterAMarker,
    RecordsAfterTheMarkerToo,
    ForgetsTheOthersMarkers,
    KeepsReferencesToTheLastItemOnly,
]
DRIVERS = [MarkerOvertakes, RecordsLate, MarkersLate]


def test_the_correct_machine_passes_all_oracles():
    assert not recorded_schedules_refuse(SnapshotMachine)
    assert not oracle_refuses(SnapshotMachine)
    assert not oracle_refuses(SnapshotMachine, RepeatingWorld)
    assert not cut_check_refuses(SnapshotMachine)


@pytest.mark.parametrize("mutant", [m for m in MUTANTS if m is not ForgetsTheOthersMarkers])
def test_recorded_schedules_catch_each_mutant_machine(mutant: type[SnapshotMachine]):
    assert recorded_schedules_refuse(mutant)


@pytest.mark.parametrize("mutant", [m for m in MUTANTS if m is not ForgetsTheOthersMarkers])
def test_random_schedules_catch_each_mutant_machine(mutant: type[SnapshotMachine]):
    assert oracle_refuses(mutant)


def test_cut_check_refuses_a_recording_without_the_other_epochs_markers():
    """The messages are all there: only numbers and digest tell."""
    assert not recorded_schedules_refuse(ForgetsTheOthersMarkers)
    assert cut_check_refuses(ForgetsTheOthersMarkers)


@pytest.mark.parametrize("mutant", [CountsMarkers, BeginsAgainAtEachMarker])
def test_repeated_markers_catch_mutants_that_count_or_restart(mutant: type[SnapshotMachine]):
    """On a channel that repeats nothing they pass: it takes the repetition to tell."""
    assert oracle_refuses(mutant, RepeatingWorld)
    if mutant is CountsMarkers:
        assert not recorded_schedules_refuse(mutant)


@pytest.mark.parametrize("driver", DRIVERS)
def test_recorded_and_random_schedules_catch_each_mutant_driver(driver: type[World]):
    assert recorded_schedules_refuse(SnapshotMachine, driver)
    assert oracle_refuses(SnapshotMachine, driver)


def test_cos418_alone_misses_some_mutants():
    """Why the recorded schedules are there: two wrong machines pass all cases of the assignment."""
    assert not cos418_refuses(SnapshotMachine)
    assert cos418_refuses(LeavesTheFirstChannelOpen)
    assert not cos418_refuses(RecordsForTheNewestEpochOnly)
    assert not cos418_refuses(ClosesAllAtSecondMarker)


def test_mutants_differ_from_the_correct_machine():
    """A mutant whose override is never reached would make the tests above worthless."""
    incoming = tuple(channel(name, "q") for name in "abc")
    for mutant in (ClosesAllAtSecondMarker, CountsMarkers):
        machine = mutant("q")
        machine._incoming = incoming
        effects: list[Effect] = []
        for place in (1, 2, 3)[: 2 if mutant is ClosesAllAtSecondMarker else 3]:
            source = incoming[min(place, 2) - 1]
            effects += machine.step(MarkerReceived(channel=source, epoch=1, number=place), NOW)
        assert any(isinstance(effect, LocalPartComplete) for effect in effects)
        assert sum(isinstance(effect, ChannelClosed) for effect in effects) == 3
