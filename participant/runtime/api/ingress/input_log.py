"""Logs external input, feeds it to the participant's state machine in order, and acknowledges it once it is durable.

An input *enters* when it is fed to the state machine. Its *position* is its record number, and its `token` is the
sender's idempotency key. Each epoch records a position, and a rollback replays the input after it.

`InputLog` owns the order in which input enters. `InputRecords` keeps the log's index, `Receipts` recognizes duplicates,
and `Compactor` deletes old input.

::

    inputs = InputLog(folder, log, cluster=..., participant=..., deliver=...)
    await inputs.open()                             # reads the log
    ticket = inputs.hold(epoch=6, position=9)       # in the step in which an incarnation is entered
    await inputs.restore(writer_id, ticket, newest_epoch=7)  # what came after the cut enters again
    await inputs.add(target, type, version, body, token=...)

If turns are logged, input enters immediately, because everything that its turn sends waits for a later record of the
same log. Otherwise sends do not wait, so input enters only once it is durable.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.agents.hosting.host import decode_envelope
from participant.agents.messaging.messages import encode_envelope, too_long
from participant.logs.inputs import (
    NO_RELAY,
    InputDigests,
    InputRecord,
    InputsMissing,
    JoinRecord,
    MarkRecord,
    RelayProgress,
    TokensRecord,
    check_token,
    decode_records,
    digests_as_sent,
    encode_record,
    inputs_of,
    token_hash,
    token_message_id,
)
from participant.runtime.api.ingress.input_compaction import Compactor
from participant.runtime.api.ingress.input_receipts import Receipts
from participant.runtime.api.ingress.input_records import InputRecords
from participant.runtime.base.part import Part
from participant.state.encoding.message_id import PrintedId
from protocol.calls import CANCEL_TYPE, SIGNAL
from protocol.control.alerts import Alert
from protocol.envelope import OUTSIDE, Envelope
from protocol.errors import FencedError, Overloaded, RecoveryError, Refused, StoreError
from protocol.headers import BY_NEWER_INPUT, Headers
from protocol.ids import AgentId, ClusterIdentity, MessageId
from protocol.json_struct import pydantic_serializer
from protocol.limits import INPUT_LOG_BYTES_MAX, MESSAGE_BYTES_MAX, MIB
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from participant.agents.mailbox.cancelling import CancelTarget
    from participant.logs.later_input import InputFilter
    from participant.machine.events import Delivery
    from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
    from participant.runtime.persistence.disk.log import Log
    from protocol.restore.ancestry import Ancestry, LeftOut
    from protocol.restore.plan import LaterInputs

log = logging.getLogger("cleancut.participant.inputs")

WAITING_BYTES_MAX: Final = MESSAGE_BYTES_MAX + 16 * MIB
"""Limit for the bytes of inputs that wait for the disk."""
REPLAYED_AT_ONCE: Final = 256
"""Replay yields to the event loop after this many inputs."""


class Taken(NamedTuple):
    """The receipt for an accepted input."""

    id: MessageId
    """Id of the input's message."""
    position: int
    """Position in the input log; 0: it is in no log."""
    duplicate: bool
    """True if the idempotency key was seen before, so the input was not delivered again."""

    @property
    def dead_letter(self) -> str:
        """For a duplicate whose original is a local agent's dead letter: why it failed and how to retry it."""
        return ""

    def __iter__(self) -> Iterator[Any]:
        """Yield the fields. FastAPI iterates over a tuple, and would fail to decode the plain id as UTF-8."""
        return iter((PrintedId(self.id), self.position, self.duplicate))

    @classmethod
    def __get_pydantic_core_schema__(cls, source: object, handler: Any) -> Any:  # noqa: ANN401 - pydantic's types
        """Have pydantic write the id in hex, too."""
        from pydantic_core import core_schema

        serializer = core_schema.plain_serializer_function_ser_schema(
            lambda taken: (taken.id.hex(), taken.position, taken.duplicate), when_used="json"
        )
        return core_schema.no_info_after_validator_function(
            lambda taken: taken, handler(source), serialization=serializer
        )

    @property
    def __pydantic_serializer__(self) -> object:
        """See `pydantic_serializer`."""
        return pydantic_serializer(self)


def _as_dict(taken: Taken) -> dict[str, Any]:
    """Return the fields with the id as plain bytes, because encoders such as msgspec refuse a subclass."""
    return {name: getattr(taken, name) for name in taken._fields}


Taken._asdict = _as_dict  # type: ignore[method-assign,assignment]  # a NamedTuple's body may not define it


class DeadLetterReceipt(Taken):
    """An input that is a dead letter. `Taken` has no field for that, since callers unpack its three."""

    dead_letter: str = ""

    def __repr__(self) -> str:
        return f"{repr(Taken(*self))[:-1]}, dead_letter={self.dead_letter!r})"


class InputLog(Part):
    """The input log of one participant.

    Args:
        folder: The participant's own folder, for the summary.
        log: The participant's log. `restore` takes it over.
        cluster: The cluster's name.
        identity: Returns the cluster's identity, once the participant is a member.
        participant: The participant's id.
        deliver: Gives a message to the machine. Called on the event loop with the message, and the incarnation in which
            it was taken (0: not known). Meanwhile `position` is the position of this message.
        new_message_id: Makes the id of the message for an input without a token.
        received_digest: Looks up a received input's digest by its message id (`KeyTable.digest`).
        replaces_receipt: Whether the key table will recognize an input for as long as its receipt would.
        digests: Computes the digests by which a repeated input is recognised.
        failed: Called once when nothing can be written any more.
        bytes_max: Limit for the size of the log.
        allow_lost: Let a restore proceed even if input that it should replay is missing.
        relays: The participant declares no agents (`participant.runtime.api.ingress.input_gate`).
        turns_logged: Input enters before it is durable.
        wall_seconds: Returns the seconds since 1970.
        keep_seconds: The setting ``keep_tokens``.
    """

    def __init__(
        self,
        folder: LocalFolder,
        log: Log,
        *,
        cluster: str,
        identity: Callable[[], ClusterIdentity],
        participant: str,
        deliver: Callable[[Delivery, int], None],
        new_message_id: Callable[[], MessageId],
        received_digest: Callable[[MessageId], bytes | None],
        replaces_receipt: Callable[[MessageId], bool] = lambda _: False,
        digests: InputDigests = digests_as_sent,
        failed: Callable[[StoreError | FencedError], None],
        bytes_max: int = INPUT_LOG_BYTES_MAX,
        allow_lost: bool = False,
        relays: bool = False,
        turns_logged: bool = False,
        wall_seconds: Callable[[], int] = lambda: 0,
        keep_seconds: float | None = None,
    ) -> None:
        self._wall_seconds = wall_seconds
        self._is_new_member = False
        self._cluster = identity
        self._participant = participant
        self._name = cluster
        self._log = log.inputs
        self._log.on_durable = self._durable
        self._log.on_failure = failed
        self._turns_logged = turns_logged
        self._records = InputRecords(folder, self._log, bytes_max)
        self._receipts = Receipts(
            self._records, received_digest=received_digest, replaces_receipt=replaces_receipt, keep_seconds=keep_seconds
        )
        self._compactor = Compactor(self._records, self._receipts, relays=relays)
        self.begun = False
        """Whether this process has written to the log."""
        self.lost = ""
        """A description of any acknowledged input that was found to be lost."""
        self._deliver = deliver
        self._new_message_id = new_message_id
        self._digests = digests
        self.allow_lost = allow_lost
        self._relays = relays
        self._waiting: deque[tuple[int, InputRecord, Delivery]] = deque()
        """Inputs that were written, and have not entered. They may not be durable yet."""
        self._sizes: deque[tuple[int, int]] = deque()
        """Position and bytes of the inputs that are not durable yet."""
        self._waiting_bytes = 0
        self._before_delivery: dict[int, Callable[[], None]] = {}
        """Callbacks to run just before a cancellation enters, by position."""
        self._paused = True
        """No input enters, because older input may have to enter first."""
        self._entering = False
        """True from `hold` until all older input has entered again."""
        self._writable = asyncio.Event()
        """Set when the log is ours in this incarnation, so that records can be written."""
        self._open = asyncio.Event()
        """Set when all older input has entered, so that new input can be taken."""
        self._ticket = 0
        self._left_out: tuple[LeftOut, ...] = ()
        self._input_filter: InputFilter | None = None
        self.position = 0
        """Position of the newest input that has entered."""
        self._resumed = False
        """Whether a turn log was replayed. If so, the join record exists, unless a crash prevented writing it."""
        self._membership_from = 0
        """Position after which the input of this membership entered."""
        self._cuts: dict[int, int] = {}
        self._cut_records: dict[int, int] = {}
        """Epoch -> number of the record that has its cut."""
        self._epochs_fail = False
        """While set, cuts are logged only after upload, so a store outage cannot evict older cuts from the index."""
        self._closed = False
        self._counts = dict.fromkeys(("taken", "duplicates", "replayed", "refused"), 0)

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether the log has input that must still enter."""
        return not self._closed and (self._entering or (not self._paused and bool(self._waiting)))

    @property
    def cancellations_pending(self) -> bool:
        """Whether a cancellation is still to be replayed. No turn may start until then, as it may be the target."""
        return self._entering and self.position < self._records.index.last_order

    @property
    def record_count(self) -> int:
        """The number of records in the log."""
        return self._records.count

    @property
    def size(self) -> int:
        """Bytes that `open` would read."""
        return self._log.extent.size

    @property
    def durable(self) -> int:
        """Number of the last record that is durable."""
        return self._log.durable

    @property
    def newest_cut(self) -> int:
        """The newest epoch whose cut the log has; 0: none."""
        return self._records.index.newest_cut

    async def open(self) -> None:
        """Read the log.

        Raises:
            CorruptLog: The log has damage that no crash can cause.
            StoreError: The log belongs to somebody else, or cannot be read.
        """
        await self._log.log.open()
        await self._catch_up()

    async def take_over(self, writer_id: WriterId | None = None) -> None:
        """Read what the previous writer appended since `open`. If `writer_id` is given, fence that writer first.

        A supervisor may start this process while the previous one is still acknowledging input.

        Raises:
            CorruptLog: As `open`.
            StoreError: As `open`.
            FencedError: A newer process of this participant has the log.
        """
        await (self._log.log.open() if writer_id is None else self._log.log.begin(writer_id))
        await self._catch_up()

    async def _catch_up(self) -> None:
        if not self.begun and not self._closed and await self._records.catch_up():
            self._receipts.note_recovered()

    def halt(self) -> None:
        """Let nothing enter until `restore`. The agents are halted, so input would belong to neither incarnation."""
        self._paused = True
        self._entering = False
        self._writable.clear()
        self._open.clear()
        self._ticket += 1

    def hold(
        self,
        *,
        epoch: int | None,
        position: int | None = None,
        began: int | None = None,
        ancestry: Ancestry | None = None,
    ) -> int:
        """Let nothing enter until `restore`, and set the position from which the agents begin.

        Call this in the same step in which the machine enters the incarnation, since a cut may follow directly and
        record the position.

        Args:
            epoch: The epoch of the rollback; 0: the start of the cluster. None: there was no rollback, and this is a
                new member.
            position: Position in this participant's local snapshot of that epoch; None: the epoch does not have this
                participant.
            began: Only after a replay of the turn log: where this membership began. An earlier process may have
                died before it had written that into this log.
            ancestry: The incarnation's ancestry; None: not known.

        Returns:
            A ticket for `restore`. It invalidates earlier tickets, which aborts any restore in progress.
        """
        self.halt()
        self._cuts.clear()
        self._cut_records.clear()
        self._records.index.enter(self._stored_identity())
        self.position = (
            self.replay_position(epoch, position, ancestry) if began is None or position is None else position
        )
        self._resumed = began is not None
        self._is_new_member = position is None
        self._left_out = () if ancestry is None else ancestry.left_out
        self._input_filter = None
        self._membership_from = self.position if began is None else began
        self._entering = True
        return self._ticket

    def replay_position(self, epoch: int | None, position: int | None, ancestry: Ancestry | None) -> int:
        """The position after which to replay, for agents not recovered from a turn log. See `hold` for arguments."""
        if position is None or (epoch is not None and self._records.index.began_after(epoch)):
            return self._begins_at(epoch, ancestry)
        return position

    def _stored_identity(self) -> str:
        identity = self._cluster()
        return "" if identity == self._name else identity

    def _begins_at(self, epoch: int | None, ancestry: Ancestry | None) -> int:
        """Position after which input enters, if the epoch does not have this participant."""
        end = self._log.next - 1
        since = end if ancestry is None else self._records.index.position_since(ancestry, end)
        # Records of older versions do not name the incarnation, so they can only be compared with the rollback's epoch.
        return since if epoch is None else min(since, self._records.index.position_at(epoch, end))

    async def check(self, *, epoch: int, position: int | None, ancestry: Ancestry | None) -> None:
        """Check before a restore that the log has all input that must enter again.

        Raises:
            InputsMissing: Some input is missing, and `allow_lost` is off.
        """
        missing = self.missing(epoch, position, ancestry)
        if missing is not None and not self.allow_lost:
            raise missing
        if missing is None and self.lacks_input(epoch, position):
            log.warning(
                "%s no longer reaches back to epoch %d, so the restore may skip input. Send that input again",
                self._log.where,
                epoch,
            )

    def lacks_input(self, epoch: int, position: int | None) -> bool:
        """Whether a restore would fail for lack of input, or could skip some. See `hold` for arguments."""
        # The record of where a membership began is deleted with its input, so a later process cannot name the loss.
        if position is None and self._log.extent.first > 1 and not self._records.index.reaches(epoch):
            return True
        return self.missing(epoch, position) is not None

    def missing(self, epoch: int, position: int | None, ancestry: Ancestry | None = None) -> InputsMissing | None:
        """Return the input that a restore would have to replay and the log lacks. See `hold` for arguments."""
        if position is None:
            position = self._begins_at(epoch, ancestry)
        first = self._log.extent.first
        if first > position + 1:
            return InputsMissing(self._log.where, wanted=position + 1, first=first)
        return None

    def alerts(self) -> Iterable[Alert]:
        """Report the savepoints that lose their later input, unless a restore may do without it."""
        return () if self.allow_lost else self._compactor.alerts()

    async def later(self, epoch: int, rules: Sequence[LeftOut]) -> LaterInputs:
        """The input that came after an epoch, for the preview of a restore. Raises `StoreError`."""
        from participant.logs.later_input import later_inputs

        return await asyncio.to_thread(later_inputs, self._records.read, epoch, rules, self._participant)

    async def restore(self, writer_id: WriterId, ticket: int, *, newest_epoch: int = 0) -> int:
        """Replay the input after the position set by `hold`, then accept new input.

        Fresh agents get no replay, unless rollbacks undid this participant's earlier memberships while it was down.
        The idempotency keys of input that is missing from the log are forgotten. `check` detects that in advance.

        Args:
            writer_id: This process, in the new incarnation.
            ticket: The ticket from `hold`.
            newest_epoch: The highest epoch that was ever started.

        Returns:
            How many inputs entered again.

        Raises:
            RecoveryError: The ticket is void.
            FencedError: A newer process of this participant has the folder.
            StoreError: The disk does not work.
        """
        try:
            return await self._restore(writer_id, ticket, newest_epoch)
        finally:
            self._entered(ticket)

    def _entered(self, ticket: int) -> None:
        if ticket == self._ticket:
            self._entering = False

    async def _restore(self, writer_id: WriterId, ticket: int, newest_epoch: int) -> int:
        await self._begin(writer_id, ticket)
        position = self.position
        first = self._log.extent.first
        if position >= self._log.next:
            # The disk was lost, or is an older copy. Positions that were used before must not be used again.
            lost = f"the log ends at {self._log.next - 1} and the epoch holds inputs up to {position}"
            self.lost = self.lost or f"{lost}: any input that was acknowledged after it is lost"
            log.warning("%s: %s: any input that was acknowledged after it is lost", self._log.where, lost)
            carried = self._records.index.carried(self._log.next)
            self._log.reset_with([encode_record(carried)], first=position + 1)
            await self._log.wait_durable(position + 1)
            self._check_ticket(ticket)
        elif first > position + 1:
            log.warning("%s", InputsMissing(self._log.where, wanted=position + 1, first=first))
            self.lost = f"the restore continued without the inputs from {position + 1} to {first - 1}"
            skipped = TokensRecord((), lost=(position + 1, first))
            self._records.append(skipped)
            self.position = first - 1
        if not (self._resumed and self._records.index.joined_from(self._membership_from, writer_id.incarnation)):
            if (self._is_new_member or self._resumed) and not self._relays:
                await self._receipts.reload(lambda: self._check_ticket(ticket))
            if self._relays and not 0 <= self.passed.position <= self.position:
                # After the join record below, only this record shows the next process what is still to be relayed.
                self.note_passed(RelayProgress(self.position, self.passed.waiting))
            # If a rollback undoes this incarnation and goes to an epoch without this participant, its input begins at
            # this record.
            record = JoinRecord(newest_epoch, self._membership_from, writer_id.incarnation, self._stored_identity())
            number = self._records.append(record)
            await self._log.wait_durable(number)
            self._check_ticket(ticket)
        await self._reappend_undelivered(first, ticket)
        self._writable.set()
        if self._left_out:
            await self._build_input_filter(ticket)
        count = await self._replay(ticket)
        self._open_for_input(ticket)
        return count

    async def _build_input_filter(self, ticket: int) -> None:
        from participant.logs.later_input import InputFilter, cuts_in

        oldest = self._records.index.taken_in(self.position + 1)
        epochs = {rule.epoch for rule in self._left_out if not rule.named and rule.incarnation > oldest}
        cuts = await asyncio.to_thread(cuts_in, self._records.read, epochs)
        self._check_ticket(ticket)
        self._input_filter = InputFilter(self._left_out, cuts, self._participant)

    async def _reappend_undelivered(self, first: int, ticket: int) -> None:
        """Re-append input that an earlier relaying process may not have delivered, so that it is replayed."""
        passed = self.passed
        end = self.position
        if passed != NO_RELAY and (passed.waiting or passed.position < end):
            waiting = set(passed.waiting)
            written = set[bytes]()
            after = first - 1 if waiting else max(passed.position, first - 1)
            batches = self._log.read(after)
            to_resend = []
            while (batch := await asyncio.to_thread(next, batches, None)) is not None:
                for number, record in inputs_of(batch.first, decode_records(bytes(batch.body), self._log.where)):
                    message = decode_envelope(record.envelope).id
                    if (number > passed.position or message in waiting) and message not in written:
                        written.add(message)
                        if number <= end:
                            to_resend.append(record)
            self._check_ticket(ticket)
            for record in to_resend:
                self._log.append(encode_record(InputRecord(b"", record.digest, record.envelope)))
            if gone := len(waiting - written):
                log.warning("%s: %d inputs that waited for a host were dropped to free space", self._log.where, gone)
        self.note_passed(RelayProgress(end) if self._relays else NO_RELAY)
        if self.passed != passed:
            await self._log.wait_durable(self._log.next - 1)
            self._check_ticket(ticket)

    @property
    def passed(self) -> RelayProgress:
        """The latest recorded relay progress."""
        return self._records.index.passed

    @property
    def takes_input(self) -> bool:
        """Whether all older input has entered, and records can be written."""
        return not self._paused and self._log.log.failure is None

    def note_passed(self, passed: RelayProgress) -> None:
        """Record how much input has reached its hosts. Losing this record in a crash only causes more resends."""
        if passed != self.passed:
            record = TokensRecord((), passed=passed)
            self._records.append(record)

    async def _begin(self, writer_id: WriterId, ticket: int) -> None:
        """Wait for the disk, then write as this process in the new incarnation."""
        self._check_ticket(ticket)
        await self._compactor.wait()
        await self._log.wait_durable()
        self._check_ticket(ticket)
        await self.take_over(writer_id)
        self._check_ticket(ticket)
        self._records.index.enter(self._stored_identity())
        self.begun = True
        # Inputs that were written and have not entered are in the log, so they enter from there.
        self._waiting.clear()

    def _check_ticket(self, ticket: int) -> None:
        if self._ticket != ticket or self._closed:
            raise RecoveryError(f"{self._participant}: a newer incarnation has superseded this restore")

    async def _replay(self, ticket: int) -> int:
        position = self.position
        end = self._log.next - 1
        if position >= end:
            return 0
        # Read batch by batch, since all inputs together may be as large as the log.
        batches = self._log.read(position)
        count = 0
        while (batch := await asyncio.to_thread(next, batches, None)) is not None:
            self._check_ticket(ticket)
            records = decode_records(bytes(batch.body), self._log.where)
            for number, record in inputs_of(batch.first, records):
                if position < number <= end:
                    self._enter(number, record, (decode_envelope(record.envelope), record.envelope))
                    count += 1
                    if count % REPLAYED_AT_ONCE == 0:
                        await asyncio.sleep(0)
                        self._check_ticket(ticket)
        self._check_ticket(ticket)
        self._counts["replayed"] += count
        return count

    def _open_for_input(self, ticket: int) -> None:
        self._check_ticket(ticket)
        self._paused = False
        self._open.set()
        self._admit_waiting()

    def stop(self) -> None:
        """Take no more input, and let none enter, because the participant ends."""
        self._closed = True
        self._compactor.stop()
        self._paused = True
        self._writable.set()
        self._open.set()

    async def close(self) -> None:
        """Take no more input, and wait until writing has ended."""
        self.stop()
        await self._compactor.wait()
        await self._log.wait_settled()

    # --- input --------------------------------------------------------------------------------------------------------

    async def add(
        self,
        target: AgentId,
        type_name: str,
        version: int,
        body: bytes,
        *,
        token: str = "",
        cancels: Callable[[], list[CancelTarget]] | None = None,
        headers: Headers = (),
    ) -> Taken:
        """Take an input. When this returns, the input is durable and has entered.

        Args:
            target: An agent anywhere in the cluster.
            type_name: Registered name of the message's type.
            version: Registered version.
            body: Encoded message.
            token: The idempotency key, or "".
            cancels: Returns the messages that this input cancels, or raises. Not called for a duplicate.
            headers: A duplicate's headers are ignored.

        Raises:
            Refused: ``token-conflict``: the token came before with something else. ``ended``: the log was closed
                meanwhile.
            Overloaded: The log is full, or the disk is too slow.
            LimitExceeded: The message or the token is too long.
            StoreError: The input cannot be written. The participant ends.
        """
        if token:
            check_token(token)
        if self._closed or not self._open.is_set():
            await self._wait_open()
        hashed = token_hash(self._cluster(), token) if token else b""
        identity = token_message_id(hashed) if hashed else None
        now = self._wall_seconds() if token else 0
        seen_before = identity is not None and self._receipts.is_known(hashed, identity, now)
        digests = (self._digests if token else digests_as_sent)(target, type_name, version, body, old=seen_before)
        if identity is not None and seen_before:
            known = self._receipts.original(hashed, identity, digests)
            if known is not None:
                # The original may still be in flight to the disk, and a duplicate acknowledges it too.
                await self._log.wait_durable(known.position)
                self._counts["duplicates"] += 1
                return Taken(identity, known.position, duplicate=True)
        identity = identity or self._new_message_id()
        taken_in = self._records.index.taken_in(self._log.next)
        envelope = Envelope(identity, OUTSIDE, target, type_name, version, body, taken_in, token=token, headers=headers)
        data = encode_envelope(envelope)
        if len(data) > MESSAGE_BYTES_MAX:
            raise too_long(type_name, len(data))
        self._check_capacity(len(data))
        if cancels is not None and (named := cancels()):
            self._append_cancellation(target, named, BY_NEWER_INPUT)
        number = self._append(InputRecord(hashed, digests[0], data, now), envelope)
        self._admit_waiting()
        await self._log.wait_durable(number)
        self._counts["taken"] += 1
        return Taken(identity, number, duplicate=False)

    async def add_cancellation(
        self,
        target: AgentId,
        cancels: Callable[[], list[CancelTarget]],
        before_delivery: Callable[[], None],
        by: Headers = (),
    ) -> None:
        """Log a cancellation. `cancels` is called once the log is writable."""
        await self._wait_open()
        if named := cancels():
            self._check_capacity(0)
            number = self._append_cancellation(target, named, by)
            self._before_delivery[number] = before_delivery
            try:
                self._admit_waiting()
                await self._log.wait_durable(number)
            finally:
                del self._before_delivery[number]

    def pending_for(self, target: AgentId) -> list[Envelope]:
        """The inputs for an agent that have not entered."""
        return [message for _, _, (message, _) in self._waiting if message.target == target]

    async def _wait_open(self) -> None:
        await self._open.wait()
        if self._closed:
            raise Refused("ended", f"{self._participant} has ended")

    def _append_cancellation(self, target: AgentId, named: list[CancelTarget], by: Headers) -> int:
        cancellation = Envelope(
            self._new_message_id(), OUTSIDE, target, CANCEL_TYPE, SIGNAL, encode_record(named), headers=by
        )
        return self._append(InputRecord(b"", b"", encode_envelope(cancellation)), cancellation)

    def _append(self, record: InputRecord, message: Envelope) -> int:
        number = self._records.append(record)
        self._waiting.append((number, record, (message, record.envelope)))
        self._sizes.append((number, len(record.envelope)))
        self._waiting_bytes += len(record.envelope)
        return number

    def _check_capacity(self, size: int) -> None:
        used = self._log.extent.size + self._waiting_bytes
        if self._waiting_bytes + size > WAITING_BYTES_MAX:
            self._counts["refused"] += 1
            raise Overloaded(f"{self._waiting_bytes} bytes of input are waiting for the disk of {self._participant}")
        if used + size > self._records.bytes_max:
            self._counts["refused"] += 1
            self._compactor.start(full=True)
            raise Overloaded(
                f"the input log of {self._participant} holds {used} bytes that no committed epoch has; the limit is "
                f"{self._records.bytes_max}: see why no epoch commits"
            )

    def _durable(self, number: int) -> None:
        while self._sizes and self._sizes[0][0] <= number:
            self._waiting_bytes -= self._sizes.popleft()[1]
        if not self._paused:
            fp("input.durable")
            self._admit_waiting()

    def _admit_waiting(self) -> None:
        waiting = self._waiting
        while waiting and not self._paused and (self._turns_logged or waiting[0][0] <= self._log.durable):
            self._enter(*waiting.popleft())

    def _enter(self, position: int, record: InputRecord, delivery: Delivery) -> None:
        self.position = position
        if position in self._before_delivery:
            self._before_delivery[position]()
        if self._input_filter is not None:
            delivery = self._input_filter.marked(position, delivery)
        self._deliver(delivery, self._records.index.taken_in(position))
        if record.token:
            self._receipts.entered(position, record.token, MessageId(delivery[0].id))

    # --- epochs -------------------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        """The local state is being frozen for this epoch. Its local snapshot has the current `position`."""
        self._cuts[epoch] = self.position
        if self._writable.is_set() and self._log.log.failure is None and not (self._closed or self._epochs_fail):
            self._append_cut(epoch)  # now, so that the disk works while the epoch is uploaded

    def _append_cut(self, epoch: int) -> None:
        record = TokensRecord((), (epoch, self._cuts[epoch]))
        self._cut_records[epoch] = self._records.append(record)

    async def wait_cut_durable(self, epoch: int) -> None:
        """Wait until the log says which inputs an epoch holds. The participant reports its part only after that.

        After a rollback, input that came after the cut must be replayed. A participant that is in the epoch finds the
        position of the cut there. One that is down at the rollback finds it in its own log when it comes back, even if
        the epoch was deleted meanwhile.

        Raises:
            RecoveryError: The epoch has ended.
            StoreError: The log cannot be written.
            FencedError: A newer process of this participant has the folder.
        """
        await self._writable.wait()
        if epoch not in self._cuts or self._closed:
            raise RecoveryError(f"cannot save the input log's position: epoch {epoch} is over")
        if self._log.log.failure is not None:
            raise self._log.log.failure
        if epoch not in self._cut_records:
            self._append_cut(epoch)
        await self._log.wait_durable(self._cut_records[epoch])

    def dropped(self, epoch: int) -> None:
        """The epoch has ended without being committed."""
        self._epochs_fail = True
        self._cut_records.pop(epoch, None)
        self._cuts.pop(epoch, None)

    def position_of(self, epoch: int) -> int | None:
        """Return the position at the cut of a recently committed epoch, if it is known."""
        return self._records.index.position_of(epoch)

    def retain(self, savepoints: Iterable[int], horizon: int | None = None) -> None:
        """Set the savepoints and the oldest kept epoch. Input that came after them is kept while there is room."""
        self._records.index.keep(savepoints, horizon)

    def committed(self, epoch: int) -> None:
        """The epoch is committed. Input that it holds can be deleted when room is needed."""
        self._cut_records.pop(epoch, None)
        self._epochs_fail = False
        position = self._cuts.pop(epoch, None)
        if position is None or self._log.log.failure is not None or not self._open.is_set() or self._closed:
            return
        record = MarkRecord(epoch, position)
        self._records.index.apply(self._log.append(encode_record(record), start=False), record)
        self._log.log.start(sync=False)  # Nothing waits for this record, and a sync would delay the next input.
        self._compactor.start_if_due()

    def statistics(self) -> dict[str, int]:
        """Counts since the start, and what is held now."""
        return {
            **{f"inputs_{name}": value for name, value in self._counts.items()},
            "inputs_log_bytes": self.size,
            "inputs_tokens": self._records.index.tokens,
            "inputs_syncs": self._log.log.syncs,
        }
