"""Gives a running turn the messages that wait behind it. `participant.agents.workflows.receipts` has the rules.

For the sequencer, a ``receive`` is a durable sleep that a message can end. The message is only *reserved* then, and is
consumed when the sequencer delivers that outcome. So a ``receive`` that loses a race, or is cancelled by a timeout,
leaves its message in the mailbox.
"""

from __future__ import annotations

import asyncio
from functools import lru_cache, partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

from participant.agents.mailbox.cancelling import mark_of, why_left_out
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.messaging.requests import Request, is_request_type
from participant.agents.replay.binding import Sort
from participant.agents.steps.rules import IN_STEP
from participant.agents.workflows.receipts import Receipt, Receipts, refusal_entry
from participant.legacy.edits.edited_waits import FOREVER
from participant.runtime.execution.replay.patches import missing_patches
from participant.runtime.execution.replay.pending import PendingResult
from participant.state.dropped_fields import check_result
from participant.state.strict import StrictError
from protocol.errors import LimitExceeded, describe, is_changed_call
from protocol.limits import CALL_SECONDS, CALLS_PER_TURN_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator, Sequence

    from participant.agents.messaging.message_types import MessageType
    from participant.agents.versions.policy import Mismatch
    from participant.legacy.edits.wait_guard import WaitGuard
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.exchanges import Exchanges
    from participant.state.encoding.schema import Schema
    from participant.state.encoding.unknown_fields import UnknownField
    from protocol.calls import LetterCause
    from protocol.envelope import Envelope

_OWED_NS: Final = CALL_SECONDS * 1_000_000_000
"""How long a replay waits for a message that a rollback has taken back, as it does for the reply to a call."""


class _Types:
    """The message types of one ``receive``, with their subclasses and former names."""

    def __init__(self, classes: tuple[type, ...]) -> None:
        self._classes = classes
        self._registry = MessageRegistry(classes)
        self.name = " | ".join(sorted(self._registry.type_of(cls).name for cls in classes))

    def _find(self, message: Envelope) -> MessageType | None:
        version = abs(message.version)
        exact = self._registry.find(message.type, version)
        return exact or self._registry.generic_among(self._classes, message.type, version)

    def accepts(self, message: Envelope) -> bool:
        return self._find(message) is not None

    def type_of(self, message: Envelope) -> MessageType:
        return self._find(message) or self._registry.type_of(self._classes[0])


_types_of: Final = lru_cache(1024)(_Types)


class Receiver:
    """The ``receive`` calls of one run. `early` has the messages that came before the turn, oldest first."""

    def __init__(self, run: HandlerRun, exchanges: Exchanges, early: Sequence[Envelope]) -> None:
        self._run = run
        self._exchanges = exchanges
        self._context = context = run.context
        self._host = context.host
        journal = context.host.journals.get(context.turn_id, {})
        self._receipts = Receipts(journal.values(), run.history, run.records.code_version)
        self._holds = exchanges.holds
        self._versions = exchanges.holds.versions
        self._early = self._receipts.still_waiting(early)
        self._reserved: dict[str, bytes] = {}
        self._filters: dict[str, Callable[[Any], object]] = {}
        """The ``where`` of each open slot that has one."""
        self._decoded: dict[tuple[bytes, str], object] = {}
        """The messages that a filter has seen, by id and types, so that each is decoded once for all filters."""
        self._unanswered: dict[int, tuple[object, Envelope]] = {}
        """The requests to which this run may still reply, by the ``id`` of what ``receive`` has returned."""
        self._held_waits = 0
        self._count = 0
        self._last_timeout = "", (0, 0)
        """The slot that timed out last, and `_activity` at that time."""
        self.waits: dict[asyncio.Future[None], str] = {}
        """Each pending wait, with the name of its types."""

    @property
    def _guard(self) -> WaitGuard:
        assert self._run.workflow is not None, "only a workflow has a receiver"
        return self._run.workflow.guard

    def receive(
        self, classes: tuple[type, ...], timeout_ns: int | None, where: Callable[[Any], object] | None
    ) -> Coroutine[Any, Any, Any]:
        """Start a ``receive``. The result is the decoded message, or None after the timeout."""
        types = _types_of(classes)
        self._count += 1
        if self._count > CALLS_PER_TURN_MAX:
            raise LimitExceeded(
                f"workflow {self._host.id}: more than {CALLS_PER_TURN_MAX} calls of receive. Each wake-up replays "
                "them all, so begin a new round now and then with `return ctx.continue_as_new(...)`"
            )
        lane = self._context.current_lane()
        series = f"receive {types.name}"
        line = None
        if self._run.exact is not None:
            line = self._run.exact.request(Sort.RECEIVE, f"ctx.receive({types.name})", None, (timeout_ns or 0) / 1e9)
        number = lane.count(series)
        while self._guard.passes_over(("sleep", lane.name, number, series.encode())):
            number = lane.count(series)
        operation = self._run.matching.begin_other(("sleep", lane.name, number, series.encode()))
        slot = f"{lane.name} {types.name} {number}"
        if where is not None:
            self._filters[slot] = where
        work: Work = partial(self._wait, operation, slot, types, timeout_ns)
        if line is not None and self._run.exact is not None:
            work = self._run.exact.in_order(line, operation, work)
        return PendingResult(self._context, self._receive(operation, slot, types, work), "ctx.receive(...)")

    async def _receive(self, operation: Operation, slot: str, types: _Types, work: Work) -> object:
        exact = self._run.exact
        try:
            message = await self._run.executor.execute(operation, work)
            is_replayed = message is not None and (
                message.id in self._receipts.consumed or self._receipts.is_owed(slot)
            )
            if exact is not None and is_replayed and not self._is_wanted(slot, types, message):
                exact.refuse_message(message.type)
            if message is not None and self._guard.edits.missing and not self._is_wanted(slot, types, message):
                self._guard.refused_message(operation.position)
        finally:
            self._filters.pop(slot, None)
            if self._reserved.pop(slot, None) is not None:
                self.notify()  # if this wait was cancelled, another may take its message
        if message is None:
            self._receipts.record(Receipt(slot, timed_out=True))
            self._last_timeout = slot, self._activity()
        elif message.id not in self._receipts.consumed:
            self._consume(slot, message, types)
        if self._run.history.due:
            self._run.store.persist_soon(durable=not self._host.state.logged)
        self._run.record_reply(operation.position, b"timeout" if message is None else message.body)
        if message is None:
            return None
        value = self._decode_consumed(message, types)
        if isinstance(value, Request):
            self._unanswered[id(value)] = value, message
        return value

    def _consume(self, slot: str, message: Envelope, types: _Types) -> None:
        was_answered = self._early.pop(message.id, None) is not None  # by the turn that has kept it
        awaits_reply = message.is_call and not was_answered and is_request_type(types.type_of(message).cls)
        turn_id = self._context.turn_id
        entry = self._receipts.consume(slot, message, turn_id, self._exchanges.wall(), awaits_reply=awaits_reply)
        self._decoded.pop((message.id, types.name), None)
        self._exchanges.consume(self._host, entry, message, awaits_reply=awaits_reply)

    def message_of(self, request: object) -> Envelope | None:
        """Return the message of a request that this run has received, and to which it has not replied."""
        return self._unanswered[id(request)][1] if id(request) in self._unanswered else None

    def close_request(self, request: object) -> bool:
        """Note that this run replies to a request. Return whether that has a caller."""
        _, message = self._unanswered.pop(id(request))
        return message.id in self._receipts.requests

    def _decode_consumed(self, message: Envelope, types: _Types) -> object:
        try:
            value = self._versions.decode_consumed(message, types.type_of(message))
        except Exception as error:  # noqa: BLE001 - a message class's own validation may raise anything
            self._holds.stop_replay(self._context, f"the received {message.type} cannot be decoded: {describe(error)}")
            raise asyncio.CancelledError from None
        self._holds.warn_if_fields_ignored(message)
        return value

    def read_outcome(self, schema: Schema, data: bytes, *, is_message: bool) -> object:
        """Decode a reply, an answer or a step's result. One that needs other code holds the workflow."""
        if IN_STEP.get():
            return schema.read(data, check=check_result)  # a running step must get its outcome
        try:
            return schema.read(data, check=self._check_reply if is_message else check_result)
        except StrictError:
            raise
        except Exception as error:
            # Without another version, a new outcome that does not fit its type is the program's mistake.
            if not (self._is_replaying() or self._versions.is_mixed_for(self._host.id)):
                raise
            self._holds.stop_replay(self._context, f"a recorded {schema.shown} cannot be decoded: {describe(error)}")
            raise asyncio.CancelledError from None

    def _check_reply(self, unknown: Sequence[UnknownField]) -> None:
        if self._is_replaying():
            self._versions.check_consumed(unknown)
        else:
            check_result(unknown)

    def _is_replaying(self) -> bool:
        """Whether an earlier run got further than this one has."""
        history = self._run.history
        records = self._run.records
        if history.ahead or records.is_behind(self._run.sequencer.calls_started):
            return True
        return not records.waits_reached.issuperset(history.sleeps())

    def hold_if_patch_withdrawn(self, error: BaseException) -> None:
        """Hold the workflow if it fails for a call that it made under a ``ctx.patched`` which this code lacks."""
        run = self._run
        if not is_changed_call(run.calls.broken or error):
            return
        if names := missing_patches(run.records):
            problem = f"under or after ctx.patched({names[0]!r}), it has made a call that this code omits or changes"
            self._holds.stop_replay(self._context, problem)
            raise asyncio.CancelledError

    async def _wait(self, operation: Operation, slot: str, types: _Types, timeout_ns: int | None) -> Envelope | None:
        run = self._run
        exchanges = self._exchanges
        has_expired = self._receipts.has_timed_out(slot)
        replayed = None if has_expired else self._receipts.replayed(slot, partial(self._is_wanted, slot, types))
        length = FOREVER if timeout_ns is None else timeout_ns
        await self._guard.before_wait(
            operation, operation.position, length, has_expired=has_expired, has_message=replayed is not None
        )
        # The start is recorded, not the deadline, so that a deploy can change the timeout.
        began = run.history.time(operation.position, exchanges.wall())
        if has_expired or replayed is not None:
            return replayed
        deadline = None
        if timeout_ns is not None:
            deadline = exchanges.now() + timeout_ns - max(0, exchanges.wall() - began)
        if self._receipts.is_owed(slot):
            if (owed := await self._reserve(slot, types, exchanges.now() + _OWED_NS)) is not None:
                return owed
            self._receipts.record(Receipt(slot))
        return await self._reserve(slot, types, deadline)

    async def _reserve(self, slot: str, types: _Types, deadline: int | None) -> Envelope | None:
        """Wait for a slot's message until an instant. None means that it has not come, or never will."""
        run = self._run
        while True:
            run.cancel_if_over()
            is_owed = self._receipts.is_owed(slot)
            candidates = self._candidates(types, with_cancelled=is_owed)
            if not is_owed:  # a recorded outcome does not depend on the filter, which a deploy may have edited
                candidates = filter(partial(self._is_wanted, slot, types), candidates)
            # Once the replay is over, a receipt that no slot has reached must not block its message forever.
            message = self._receipts.choose(slot, candidates, respects_owners=is_owed or bool(run.history.ahead))
            if message is not None and why_left_out(message):
                return None
            if message is not None:
                # An owed message was consumed before a rollback, so it is neither held nor refused.
                if is_owed or await self._admit(message, types):
                    self._reserved[slot] = message.id
                    return message
            elif deadline is not None and self._exchanges.now() >= deadline:
                return None
            elif run.history.due and run.store.ledger is not None:
                await run.store.persist(durable=not self._host.state.logged)
                # On a quiet worker nothing else syncs the log, and a crash would forget which wait is open.
                run.store.persist_soon(durable=True)
            else:
                await self._wait_for_arrival(types, deadline)

    def _candidates(self, types: _Types, *, with_cancelled: bool) -> Iterator[Envelope]:
        excluded = set(self._reserved.values())
        queued = (message for message, _ in islice(self._host.mailbox, 1, None))
        for message in chain(self._early.values(), queued):
            if message.id in excluded or not types.accepts(message):
                continue
            if with_cancelled or not (why_left_out(message) or mark_of(self._host, message)):
                yield message

    def _is_wanted(self, slot: str, types: _Types, message: Envelope) -> bool:
        if not types.accepts(message):
            return False
        where = self._filters.get(slot)
        if where is None:
            return True
        key = message.id, types.name
        if key not in self._decoded:
            try:
                self._decoded[key] = self._versions.decode(message, types.type_of(message))
            except Exception:  # noqa: BLE001 - a message class's own validation may raise anything
                return True  # so that `_admit` holds or refuses it
        return bool(where(self._decoded[key]))

    async def _admit(self, message: Envelope, types: _Types) -> bool:
        """Whether a new message can be received. If not, it was held for a while, or is now a dead letter."""
        read_as = types.type_of(message)
        mismatch = self._versions.mismatch(self._host.id, message.type, message.version, message.body, read_as)
        if mismatch is None:
            problem = self._versions.why_unreadable(message, read_as)
            if problem:
                self._refuse(message, problem)  # a malformed message must not fail the turn
            return not problem
        others = (other for other in self._candidates(types, with_cancelled=False) if other is not message)
        if mismatch.in_rollout or not self._versions.blocks_work(message, others):
            await self._hold(mismatch, types)
        else:
            self._refuse(message, *self._versions.refusal(message, mismatch))
        return False

    def _refuse(self, message: Envelope, reason: str, cause: LetterCause = "") -> None:
        self._exchanges.refuse(self._host, message, reason, cause)
        if self._early.pop(message.id, None) is not None:
            self._exchanges.write(self._host, refusal_entry(message, self._context.turn_id, self._exchanges.wall()))

    async def _hold(self, mismatch: Mismatch, types: _Types) -> None:
        """Wait until the mailbox or the deployed versions change. The message has come, so no timeout applies."""
        self._holds.hold(self._host, mismatch)
        self._held_waits += 1
        try:
            await self._wait_for_arrival(types, None)
        finally:
            self._held_waits -= 1
            hold = self._host.version_hold
            if hold is not None and not (self._held_waits or hold.stops_replay):
                self._host.version_hold = None

    async def _wait_for_arrival(self, types: _Types, deadline: int | None) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waits[future] = types.name
        self._host.on_arrival = self.notify
        try:
            await self._exchanges.calls.sleeps.wait_until(self._context, future, deadline)
        finally:
            del self.waits[future]
            if not self.waits and self._host.on_arrival == self.notify:
                self._host.on_arrival = None

    def notify(self) -> None:
        """Have all pending waits look at the mailbox again."""
        for future in self.waits:
            if not future.done():
                future.set_result(None)

    def attempt_failed(self) -> None:
        """If a timeout has ended the attempt, let the next one take a message that has come since."""
        slot, activity = self._last_timeout
        if slot and activity == self._activity() and not self._run.history.ahead:
            self._receipts.record(Receipt(slot))

    def _activity(self) -> tuple[int, int]:
        """Count the run's calls and its actions."""
        assert self._run.workflow is not None, "only a workflow has a receiver"
        return self._run.sequencer.calls_started, self._run.workflow.errors.action_count

    def waiting(self) -> list[Envelope]:
        """Those of `left_over` that the next round may receive. A request has got its answer, or gets an error now."""
        return [message for message in self.left_over() if message.id not in self._receipts.requests]

    def left_over(self) -> list[Envelope]:
        """The messages that have left the mailbox, and that this run has not received."""
        return [*self._receipts.unreached.values(), *self._early.values()]
