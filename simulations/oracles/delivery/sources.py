"""Checks promise P20 against what the simulated brokers hold and the bank has seen.

I120: in each epoch, the records up to a reader's position are booked or in flight, once and in order, and no others.
I121: a record is paid and emitted once, however often it is read.
I122: every record is booked in the end, and a queue's record at most once in any epoch.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from simulations.oracles.delivery.calls import messages_in
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from protocol.offline.reader import EpochReader


class SourceOracle:
    """`counts` has the number of records of each split. The split named `queue` has no position."""

    def __init__(self, counts: Mapping[str, int], queue: str) -> None:
        self._logs = [split for split in counts if split != queue]
        self._all = {(split, number) for split, count in counts.items() for number in range(count)}
        self.missing = sorted(self._all)
        """The records that the newest epoch has not booked."""
        self._payments: dict[tuple[str, int], set[str]] = {}

    def paid(self, split: str, number: int, token: str) -> None:
        """The bank honours idempotency keys, so only a second key pays twice."""
        self._payments.setdefault((split, number), set()).add(token)

    def check_epoch(self, reader: EpochReader) -> None:
        epoch = reader.manifest.epoch
        states = {agent: reader.state(agent).fields for agent in reader.agents()}
        booked: list[tuple[str, int]] = []
        for agent, state in states.items():
            own = [(split, number) for split, number in state.get("booked", ())]
            booked += own
            for log in self._logs:
                numbers = [number for split, number in own if split == log]
                if numbers != sorted(numbers):
                    raise Violation("I120", f"epoch {epoch}: {agent} has booked split {log} in the order {numbers}")
        present = Counter(booked)
        for message in messages_in(reader):
            if "Deposit" in message.type:
                body = msgspec.msgpack.decode(message.body)
                present.update((item["split"], item["number"]) for item in body.get("items", [body]))
        for log in self._logs:
            position = states.get(f"source.log/{log}", {}).get("position")
            numbers = sorted(number for split, number in present.elements() if split == log)
            if numbers != list(range(0 if position is None else position + 1)):
                raise Violation("I120", f"epoch {epoch} has split {log} at {position}, with the records {numbers}")
        if repeated := [record for record, count in present.items() if count > 1]:
            raise Violation("I122", f"epoch {epoch} has the records {repeated} more than once")
        self.missing = sorted(self._all.difference(booked))

    def check_effects(self, receipts: Iterable[bytes]) -> None:
        """Check payments and outputs, once all records are booked."""
        emitted = Counter(tuple(msgspec.msgpack.decode(payload)) for payload in receipts)
        for record in sorted(self._all):
            payments = len(self._payments.get(record, ()))
            if (payments, emitted[record]) != (1, 1):
                raise Violation("I121", f"record {record} has {payments} payments and {emitted[record]} receipts")
