"""Recognizes input that is sent again with the same idempotency key (`token`).

Duplicates are recognized by the *key table* at the agent's host. For input that is not in the local key table, the
log's index keeps a *receipt*: the hashed key, a digest of the input, and its position.

A receipt is *redundant* once the key table has its input, and is then dropped from memory. It stays in the log, from
which a later membership without that key table reads it again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from participant.logs.inputs import InputIndex, TokenEntry, check_same, encode_record, token_message_id
from participant.logs.segment import CorruptLog
from protocol.ids import MessageId

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.api.ingress.input_records import InputRecords

log = logging.getLogger("cleancut.participant.inputs")

RECENT_RECEIPTS: Final = 1_024
"""Receipts that stay although the key table has them, so that a prompt retry learns the original's position."""
_CHECKED_AT_ONCE: Final = 256
"""The search for redundant receipts yields to the event loop after this many."""


class Receipts:
    """Looks up the receipts of one input log, and decides which stay in memory. `InputLog` documents the arguments."""

    def __init__(
        self,
        records: InputRecords,
        *,
        received_digest: Callable[[MessageId], bytes | None],
        replaces_receipt: Callable[[MessageId], bool],
        keep_seconds: float | None,
    ) -> None:
        self._records = records
        self._log = records.log
        self._received_digest = received_digest
        self._table_replaces_receipt = replaces_receipt
        self._keep_seconds = keep_seconds
        self._first_input_at = 0
        self._redundant: deque[tuple[int, bytes]] = deque()
        """Position and token of the receipts whose inputs are in the key table, oldest first."""
        self._recovered: list[bytes] = []
        """Tokens of the receipts that were read from the log, and may be redundant too."""

    def is_known(self, token: bytes, identity: MessageId, now: int) -> bool:
        """Whether a receipt or the key table has the input with this hashed token and message id."""
        return self._has_receipt(token, now) or self._received_digest(identity) is not None

    def original(self, token: bytes, identity: MessageId, digests: tuple[bytes, ...]) -> TokenEntry | None:
        """Return the receipt of the input that this one repeats. Raises `Refused` if that had other content."""
        if receipt := self._records.index.look_up(token, *digests):
            return receipt
        digest = self._received_digest(identity)
        if digest is None:
            return None
        check_same(digest, *digests)
        return TokenEntry(digests[0], 0)

    def _has_receipt(self, token: bytes, now: int) -> bool:
        """Whether a token has a receipt that has not expired. After that, only its agent's key table can tell."""
        self._first_input_at = self._first_input_at or now
        receipt = self._records.index.receipt(token)
        if receipt is None:
            return False
        age = now - (receipt.at or self._first_input_at)  # older data formats have no time
        if self._keep_seconds is not None and age >= self._keep_seconds and receipt.position <= self._log.durable:
            self._records.index.discard(token)
            return False
        return True

    def entered(self, position: int, token: bytes, identity: MessageId) -> None:
        """An input has entered, so the key table may have made its receipt redundant."""
        if self._table_replaces_receipt(identity):
            self._redundant.append((position, token))
            if len(self._redundant) > RECENT_RECEIPTS + RECENT_RECEIPTS // 4:
                self._drop_redundant()

    def _drop_redundant(self) -> None:
        # Keep a receipt until its record is durable: a duplicate must wait for that before it is acknowledged.
        redundant = self._redundant
        self._records.lacks_receipts = True
        while len(redundant) > RECENT_RECEIPTS and redundant[0][0] <= self._log.durable:
            position, token = redundant.popleft()
            receipt = self._records.index.receipt(token)
            if receipt is not None and receipt.position == position:
                self._records.index.discard(token)

    def note_recovered(self) -> None:
        """The index was read from the log, so any of its receipts may be redundant."""
        self._recovered = self._records.index.hashes()[:-RECENT_RECEIPTS]

    async def drop_recovered(self) -> None:
        """Drop the redundant receipts among those that were read from the log."""
        while self._recovered:
            token = self._recovered.pop()
            receipt = self._records.index.receipt(token)
            if (
                receipt
                and receipt.position <= self._log.durable
                and self._table_replaces_receipt(token_message_id(token))
            ):
                self._records.index.discard(token)
                self._records.lacks_receipts = True
            if len(self._recovered) % _CHECKED_AT_ONCE == 0:
                await asyncio.sleep(0)

    async def reload(self, check_current: Callable[[], None]) -> None:
        """Restore the receipts that the key table of an earlier membership had replaced.

        `check_current` is called after each wait, and raises if a newer restore has begun.
        """
        logged = await self._logged_receipts(self._log.next, self._records.index.deletable())
        check_current()
        if logged is not None:
            self._records.index.add_receipts(logged)
            self._redundant.clear()
            self.note_recovered()
            self._records.lacks_receipts = False
            await self._records.discard_summary()  # it lacks them too
            check_current()

    async def carry_over(self, before: int) -> None:
        """Make the receipts of the records below `before` durable in a new record."""
        carried = self._records.index.carried(before)
        if (logged := await self._logged_receipts(before, before)) is not None:
            logged.apply(before, carried)
            carried = await asyncio.to_thread(logged.carried, before)
        if carried.tokens:
            await self._log.wait_durable(self._log.append(encode_record(carried)))

    async def _logged_receipts(self, end: int, old_before: int) -> InputIndex | None:
        """Read the receipts of the records below `end`, or return None if the index has all that are needed."""
        if not self._records.lacks_receipts or self._keep_seconds is not None:  # with that setting, only age counts
            return None
        records = takewhile(lambda item: item[0] < end, self._records.read())
        try:
            return await asyncio.to_thread(self._records.index.read_receipts, records, old_before)
        except CorruptLog as error:
            # No replay needs these records, so their damage must not prevent a start or their deletion.
            log.warning("%s. Its old tokens are recognized only while their agents' hosts keep them", error)
            return None
