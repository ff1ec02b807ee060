"""The traffic of a real cluster, from the counters and sizes in its epochs. No state and no message is read.

Epochs count the items of each channel. They do not tell how long turns take, which message caused which, or what
agents of one participant send to each other.
"""

from __future__ import annotations

import math
from collections import Counter
from itertools import pairwise
from statistics import median
from typing import Final, NamedTuple

from coordinator.cli.display.output import plural
from coordinator.cli.exits import Exit, Failure
from protocol.epochs.manifest import LocalSnapshot, Manifest
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.offline.verify import committed_epochs
from protocol.ports import ObjectStore
from simulations.components.strategies.traffic import (
    MESSAGE_BYTES,
    PARTICIPANTS_MAX,
    TURN_SECONDS,
    Flow,
    Member,
    Traffic,
)

EPOCHS_MAX: Final = 20
_TURNS_PER_MESSAGE: Final = 1.1
"""Some turns start a job and some end one, even at a participant that sends as many messages as it receives."""
_LOAD_MAX: Final = 0.5
_INSTEAD: Final = "choose a busier time with --from EPOCH, or a pattern with --workload"


class Observed(NamedTuple):
    """The traffic and checkpoint interval estimated from the epochs, with caveats for the user."""

    traffic: Traffic
    interval: float
    """Median time from one epoch to the next, in seconds."""
    notes: list[str]


class _Epoch(NamedTuple):
    outline: Manifest
    snapshots: dict[str, LocalSnapshot]


class _Sums:
    """Sums over pairs of epochs."""

    def __init__(self) -> None:
        self.epochs: set[int] = set()
        self.intervals: list[float] = []
        self.seconds = 0.0
        self.messages: Counter[tuple[str, str]] = Counter()
        self.state: dict[str, int] = {}
        self.changed: Counter[str] = Counter()
        self.changes: Counter[str] = Counter()
        self.sampled = 0
        self.sampled_bytes = 0

    def add(self, before: _Epoch, after: _Epoch) -> None:
        old = before.outline
        new = after.outline
        seconds = (new.started_at - old.started_at) / 1e9
        if (old.incarnation, old.topology) != (new.incarnation, new.topology) or seconds <= 0:
            return  # the channels' sequence numbers may have restarted
        self.epochs |= {old.epoch, new.epoch}
        self.seconds += seconds
        self.intervals.append(seconds / (new.epoch - old.epoch))
        for name, snapshot in after.snapshots.items():
            self._add_member(name, before.snapshots.get(name, snapshot), snapshot)

    def _add_member(self, name: str, old: LocalSnapshot, new: LocalSnapshot) -> None:
        sent = {channel.target: channel.sent for channel in old.outgoing}
        for channel in new.outgoing:
            # Markers have sequence numbers too. One followed by a message is miscounted, but only on a busy channel.
            last = channel.last if isinstance(channel.last, int) else channel.sent - (new.epoch - old.epoch)
            self.messages[name, channel.target] += max(0, last - sent.get(channel.target, channel.sent))
        chunks = _state_chunks(new)
        self.state[name] = sum(chunks.values())
        changed = sum(chunks[key] for key in chunks.keys() - _state_chunks(old).keys())
        self.changed[name] += changed
        self.changes[name] += changed > 0
        waiting = [(channel.messages, channel.chunks) for channel in new.incoming if channel.messages]
        for count, refs in waiting + [(agent.mailbox_count, agent.mailbox) for agent in new.agents]:
            self.sampled += count
            self.sampled_bytes += sum(ref.bytes for ref in refs)

    def traffic(self, title: str) -> Traffic:
        indexes = {name: index for index, name in enumerate(sorted(self.state))}
        incoming: Counter[str] = Counter()
        outgoing: Counter[str] = Counter()
        flows = []
        for (source, target), count in sorted(self.messages.items()):
            if target in indexes:
                outgoing[source] += count
                incoming[target] += count
                flows.append(Flow(indexes[source], indexes[target], count / self.seconds))
        members = []
        for name in indexes:
            turns = max(incoming[name], outgoing[name], self.changes[name]) * _TURNS_PER_MESSAGE
            seconds = min(TURN_SECONDS, _LOAD_MAX * self.seconds / max(1, turns))
            change = math.ceil(self.changed[name] / max(1, turns))
            members.append(Member(name, turns / self.seconds, seconds, self.state[name], change))
        size = self.sampled_bytes // self.sampled if self.sampled else MESSAGE_BYTES
        return Traffic(title, tuple(members), tuple(flows), size)


def observe(store: ObjectStore, last: int) -> Observed:
    """Read the newest `EPOCHS_MAX` epochs up to `last`. Two are in memory at a time.

    Raises:
        Failure: They show no traffic, or too many participants.
    """
    numbers = [number for number in committed_epochs(store) if number <= last][-EPOCHS_MAX:]
    sums = _Sums()
    for before, after in pairwise(_read(store, number) for number in numbers):
        sums.add(before, after)
    if not sums.epochs:
        raise Failure(
            Exit.REFUSED,
            f"rates need two epochs with no restart or change of members between them; {store.url} has no such pair "
            f"in the {plural(len(numbers), 'epoch')} up to epoch {last}",
            "take more with `cleancut epoch trigger`, or choose others with --from EPOCH",
        )
    title = f"epochs {min(sums.epochs)} to {max(sums.epochs)}"
    traffic = sums.traffic(title)
    if not 2 <= len(traffic.members) <= PARTICIPANTS_MAX:
        raise Failure(
            Exit.REFUSED,
            f"{title} have {plural(len(traffic.members), 'participant')}; a comparison needs 2 to {PARTICIPANTS_MAX}",
            "describe a cluster with --workload, --participants and --state",
        )
    if not any(flow.rate for flow in traffic.flows):
        raise Failure(Exit.REFUSED, f"in {title} no message went from one participant to another", _INSTEAD)
    notes = []
    if skipped := len(numbers) - 1 - len(sums.intervals):
        notes.append(f"Left out: {plural(skipped, 'interval')} with a restart or a change of members.")
    if not sums.sampled:
        notes.append(f"These epochs hold no message, so a size of {MESSAGE_BYTES} B is assumed.")
    return Observed(traffic, median(sums.intervals), notes)


def _read(store: ObjectStore, number: int) -> _Epoch:
    epoch = StoredEpoch(store, read_outline(store, number))
    return _Epoch(epoch.outline, {name: epoch.snapshot(name) for name, row in epoch.rows.items() if not row.left})


def _state_chunks(snapshot: LocalSnapshot) -> Counter[str]:
    """Return the bytes of agent state for each chunk digest."""
    sizes: Counter[str] = Counter()
    for agent in snapshot.agents:
        for field in agent.fields:
            for segment in field.segments:
                for ref in segment:
                    sizes[ref.digest] += ref.bytes
    return sizes
