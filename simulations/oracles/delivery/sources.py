"""Checks promise P20 against what the simulated brokers hold and the bank has seen.

I120: in each epoch, the records up to a reader's position are booked or in flight, once and in order, and no others.
      Only a record that the broker has deleted may be missing, and only the remains of its batch may come late.
I121: a record is paid and emitted once, however often it is read.
I122: every record is booked in the end, and a queue's record at most once in any epoch.
I123: a queue's session has exactly the filters of the code, and its loss is reported.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from simulations.oracles.delivery.calls import messages_in
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from protocol.offline.reader import EpochReader


class SourceOracle:
    """`counts` has the number of records of each split. Record `n` of a log has position ``2n``; `queue` has none."""

    def __init__(self, counts: Mapping[str, int], queue: str) -> None:
        self._logs = [split for split in counts if split != queue]
        self._all = {(split, number) for split, count in counts.items() for number in range(count)}
        self.missing = sorted(self._all)
        """The records that the newest epoch has not booked."""
        self.deleted: set[tuple[str, int]] = set()
        self.damaged: set[tuple[str, int]] = set()
        """Records that no route can read. Each must become a dead letter, and hold up no other."""
        self.filters: set[str] = set()
        """Those of the queue's session."""
        self._session_problem = ""
        self.remains: set[tuple[str, int]] = set()
        """Records that the operator has retried, because their batch had lost others."""
        self._payments: dict[tuple[str, int], set[str]] = {}

    def paid(self, split: str, number: int, token: str) -> None:
        """The bank honours idempotency keys, so only a second key pays twice."""
        self._payments.setdefault((split, number), set()).add(token)

    def subscribed(self, wanted: Sequence[str], *, hides_loss: bool) -> None:
        """A source has subscribed. The driver would take an error here for an outage, so `check_session` raises it."""
        if self.filters != set(wanted):
            self._session_problem = f"the session has the filters {sorted(self.filters)}, and the code {wanted}"
        if hides_loss:
            self._session_problem = "the broker has lost the session, and no alert says so"

    def check_session(self) -> None:
        """Raise `Violation` if a problem of the queue's session was observed."""
        if self._session_problem:
            raise Violation("I123", self._session_problem)

    def check_epoch(self, reader: EpochReader) -> None:
        epoch = reader.manifest.epoch
        states = {agent: reader.state(agent).fields for agent in reader.agents()}
        booked: list[tuple[str, int]] = []
        for agent, state in states.items():
            own = [(split, number) for split, number in state.get("booked", ())]
            booked += own
            for log in self._logs:
                numbers = [number for split, number in own if split == log and (log, number) not in self.remains]
                if numbers != sorted(numbers):
                    raise Violation("I120", f"epoch {epoch}: {agent} has booked split {log} in the order {numbers}")
        present = Counter([*booked, *_waiting_records(reader, self.damaged)])
        for log in self._logs:
            position = states.get(f"source.log/{log}", {}).get("position")
            due = range(0 if position is None else position // 2 + 1)
            numbers = sorted(number for split, number in present.elements() if split == log)
            if numbers != [number for number in due if number in numbers or (log, number) not in self.deleted]:
                raise Violation("I120", f"epoch {epoch} has split {log} at {position}, with the records {numbers}")
        if repeated := [record for record, count in present.items() if count > 1]:
            raise Violation("I122", f"epoch {epoch} has the records {repeated} more than once")
        self.missing = sorted(self._all.difference(booked, self.deleted, self.damaged.intersection(present)))

    def check_effects(self, receipts: Iterable[bytes]) -> None:
        """Check payments and outputs, once all records are booked."""
        emitted = Counter(tuple(msgspec.msgpack.decode(payload)) for payload in receipts)
        for record in sorted(self._all - self.damaged):
            payments = len(self._payments.get(record, ()))
            allowed = {0, 1} if record in self.deleted else {1}
            if not allowed >= {payments, emitted[record]}:
                raise Violation("I121", f"record {record} has {payments} payments and {emitted[record]} receipts")


def _waiting_records(reader: EpochReader, damaged: set[tuple[str, int]]) -> Iterator[tuple[str, int]]:
    """Yield the records that an epoch has in messages, and in the dead letters that are expected."""
    letters = (letter.message for agent in reader.agents() for letter in reader.dead_letters(agent))
    for message in chain(messages_in(reader), letters):
        if "Deposit" in message.type:
            body = msgspec.msgpack.decode(message.body)
            yield from ((item["split"], item["number"]) for item in body.get("items", [body]))
        elif message.type == "source.remains":
            yield from remains_in(message.body)
        elif message.type == "source.unreadable" and unreadable_in(message.body) in damaged:
            yield unreadable_in(message.body)


def unreadable_in(body: bytes) -> tuple[str, int]:
    """Return the record in the body of a `cleancut.streams.routing.Unreadable`."""
    record = msgspec.msgpack.decode(body)["record"]
    return record["split"], int(record["value"])


def remains_in(body: bytes) -> list[tuple[str, int]]:
    """Return the records in the body of a `cleancut.streams.routing.Remains`."""
    return [(record["split"], int(record["value"])) for record in msgspec.msgpack.decode(body)["records"]]
