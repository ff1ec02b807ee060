"""Sends messages and outputs while their turn is still running. `participant.agents.workflows.sends` has the rules.

``ctx.send`` cannot await, but what led to a message must be in the effect ledger before the receiver acts on it.
Otherwise a replay could take another branch, as after a timeout that it does not remember. So sends are queued, and a
task writes the replay history and then releases them in order. The turn counts as busy meanwhile. If it is abandoned
first, nothing has left, and its replay makes the same sends.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from participant.agents.failures import doubtful_outputs
from participant.agents.mailbox.cancelling import CLEANUP_SUFFIX
from participant.agents.replay.binding import Sort
from participant.agents.replay.history import RecordedRequest
from participant.agents.steps.arguments import encoded_intent
from participant.agents.steps.identify import identify_arguments
from participant.agents.steps.identity import Identity, Match, compare, decode_identity, encode_identity
from participant.agents.steps.rules import EVERYTHING, Parking
from participant.agents.workflows.replies import delivery_of, reply_entry, reply_position
from participant.agents.workflows.sends import ENDED_ATTEMPT, Send, SendMatcher
from participant.agents.workflows.status import STATUS_POSITION, count_of, status_entry
from participant.runtime.execution.replay.identities import TurnSurroundings
from participant.runtime.execution.replay.supervision import end_parked
from participant.runtime.execution.steps import given_up
from participant.state.strict import StrictError
from protocol import checks
from protocol.calls import CALL, CHILD, ONE_WAY, Answer, CallNote, encode
from protocol.envelope import Envelope
from protocol.epochs.journal import OUTPUT, SEND, STATUS, FinishedStep, encode_sent
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.legacy.edits.wait_guard import WaitGuard
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.exchanges import Exchanges

_decode_request: Final = msgspec.msgpack.Decoder(RecordedRequest).decode


def _differs(reply: FinishedStep, identity: Identity) -> bool:
    recorded = decode_identity(reply.identity)
    return recorded is not None and compare(recorded, identity) is Match.DIFFERENT


class Sender:
    """The sends, outputs, replies and status of one run. Its replay history must be loaded."""

    def __init__(self, run: HandlerRun, exchanges: Exchanges) -> None:
        self._run = run
        self._exchanges = exchanges
        self._context = context = run.context
        self._host = host = context.host
        journal = host.journals.get(context.turn_id, {})
        self._entries = {entry.key: entry for entry in journal.values() if entry.kind in {SEND, OUTPUT}}
        """The sends that have left, by id."""
        requests = run.history.requests.items()
        records = {key: record for key, record in requests if record.name.startswith((f"{SEND} ", f"{OUTPUT} "))}
        records.update((key, _decode_request(entry.identity)) for key, entry in self._entries.items())
        self._matcher = SendMatcher(
            context.turn_id + host.id_bytes,
            records,
            run.records.has_same_input,
            is_adopted=run.records.adoption is not None,
        )
        self._contents: dict[Send, Envelope | bytes] = {}
        """The message or payload of each send that this run has not released."""
        self._queue: dict[Send | Callable[[], None], None] = {}
        self._new_signals: set[Callable[[], None]] = set()
        self._task: asyncio.Task[None] | None = None
        self._trailing: list[Send] = []
        """The sends since the run last started a call."""
        self._calls_started = 0
        self._status_count = 0
        self.replied_after: int | None = None
        """How many events the run had seen at its latest reply."""
        self._events_counted = 0
        self._waits_seen = 0
        self._is_cleared = False
        """Whether the side effects of other code are known to be reached or settled."""

    @property
    def _guard(self) -> WaitGuard:
        assert self._run.workflow is not None, "only a workflow has a sender"
        return self._run.workflow.guard

    @property
    def is_busy(self) -> bool:
        return self._task is not None

    @property
    def waits_for_replay(self) -> bool:
        """Whether a new send is held back, because the replay has not reached a side effect or an open wait."""
        if self._guard.is_unproven:
            return not all(isinstance(send, Send) and send.id in self._run.history.requests for send in self._queue)
        if self._run.exact is not None and self._run.exact.is_behind:
            return any(map(self._is_new, self._queue))
        if self._is_cleared or not self._run.omissions.unreached_after_edit():
            return False
        return any(isinstance(send, Send) and send.id not in self._run.history.requests for send in self._queue)

    def _is_new(self, send: Send | Callable[[], None]) -> bool:
        return send.id not in self._run.history.requests if isinstance(send, Send) else send in self._new_signals

    def send(self, message: Envelope, value: object, intent: object = EVERYTHING) -> Send:
        """Queue a message unless it has left before. `value` is what its body encodes."""
        identity = self._identify(value, message.body, intent)
        verb = "started" if message.is_child_start else f"sent {message.type} to"
        self._note_action(f"{verb} {message.target}", message.body)
        return self._add(f"{SEND} {message.type}", message.target, identity, message)

    def emit(self, sink: str, payload: bytes, value: object, intent: object) -> None:
        """Queue an output unless it has left before."""
        identity = self._identify(value, payload, intent)
        self._note_action(f"emitted to {sink}", payload)
        self._add(f"{OUTPUT} {sink}", sink, identity, payload)

    def reply(self, request: Envelope, answer: Answer, value: object, intent: object, *, has_caller: bool) -> None:
        """Queue the answer to a request unless it has left before. `value` is what it encodes."""
        # The request is a part of it, or an edit could swap the answers of two.
        content = request.body + (answer.value or answer.error)
        declared = intent if intent is EVERYTHING else (request.body, intent)
        identity = self._identify((request.body, value), content, declared)
        self._note_action(f"replied to {request.type}", content)
        self.replied_after = self._run.history.at
        exact = self._run.exact
        assert exact is not None and exact.script is not None, "a workflow has a script"  # noqa: PT018
        line = exact.request(Sort.SEND, f"the reply to {request.type}", identity.arguments)
        entry = self._host.journals.get(self._context.turn_id, {}).get(reply_position(request))
        if entry is None and has_caller:
            # After a rollback, later lines may follow from the caller's next request, which waits for this answer.
            release = partial(self._release_reply, request, answer, identity)
            self.in_order(release, is_new=exact.script.must_wait(line))
        elif entry is not None and _differs(entry, identity):
            exact.refuse_reply(request.type)
            self._exchanges.write(self._host, replace(entry, identity=encode_identity(identity)))  # it was accepted

    def _release_reply(self, request: Envelope, answer: Answer, identity: Identity) -> None:
        entry = reply_entry(request, answer, encode_identity(identity), self._context.turn_id, self._exchanges.wall())
        self._exchanges.write(self._host, entry, sends=[delivery_of(answer, request, self._host.id)])

    def in_order(self, send_signal: Callable[[], None], *, is_new: bool = False) -> None:
        """Queue a signal, which has no record. `is_new`: no earlier run has sent it."""
        if is_new:
            self._new_signals.add(send_signal)
        self._queue[send_signal] = None
        self._release_soon()

    def _note_action(self, description: str, content: bytes) -> None:
        assert self._run.workflow is not None, "only a workflow has a sender"
        self._run.workflow.note_send(description, content)

    def _identify(self, value: object, encoded: bytes, intent: object) -> Identity:
        surroundings = TurnSurroundings(self._context)
        whole, _ = identify_arguments(value, encoded, surroundings)
        if intent is EVERYTHING:
            return Identity(whole)
        declared, _ = identify_arguments(intent, encoded_intent(self._host.id, "send", intent), surroundings)
        # An equal message is the same too, so that a deploy may add ``intent=`` to a send that has left.
        return Identity(replace(declared, digests=declared.digests + whole.digests))

    def _add(self, name: str, target: str, identity: Identity, content: Envelope | bytes) -> Send:
        run = self._run
        records = run.records
        line = None
        if run.exact is not None:
            kind, _, what = name.partition(" ")
            line_name = f"the send of {what} to {target}" if kind == SEND else f"the output to {target}"
            line = run.exact.request(Sort.SEND, line_name, identity.arguments)
        request = RecordedRequest(
            target,
            name,
            encode_identity(identity),
            self._context.current_lane().name + (CLEANUP_SUFFIX if self._context.cancelled else ""),
            records.code_version,
            records.history_digest,
            records.input_digest,
            run.errors_seen,
            self._count_waits(),
        )
        send = Send(request, identity, is_accepted=line is not None and line.is_accepted)
        self._contents[send] = content
        for assigned in self._matcher.assign(send):
            records.waits_reached.add((CALL, "", 0, assigned.id))
            recorded = run.history.requests.get(assigned.id)
            if recorded is None:
                self._guard.before_send()
            elif recorded.waits_seen > assigned.request.waits_seen:
                self._guard.edits.depart("skips an earlier wait")  # a send has no event that would show this
            if assigned.id not in self._entries:
                self._queue[assigned] = None
        if send.varies and line is not None:
            line.varies = True
            mistake = (
                f"the {name} has other content at each replay of {self._host.id}. Build it from the workflow's "
                "arguments, ctx.now(), ctx.random or the result of a step"
            )
            self._context.waives(checks.CHANGED_SEND, mistake)
        if self._calls_started != run.sequencer.calls_started:
            self._calls_started = run.sequencer.calls_started
            self._trailing.clear()
        self._trailing.append(send)
        self._release_soon()
        return send

    def _release_soon(self) -> None:
        if self._queue and self._task is None:
            self._task = self._exchanges.spawn(self._release_all())

    def _count_waits(self) -> int:
        history = self._run.history
        new_events = history.events[self._events_counted : history.at]
        self._events_counted = history.at
        self._waits_seen += sum(event.of[0] in {"sleep", "question"} for event in new_events)
        return self._waits_seen

    async def _release_all(self) -> None:
        run = self._run
        try:
            # A parked turn sends when it runs again. A failure of the ledger stops the participant.
            with contextlib.suppress(SnapshotError, Parking):
                while self._queue:
                    if self.waits_for_replay:
                        await self._wait_for_replay()
                    batch = list(self._queue)
                    await given_up.wait(run)
                    for send in batch:
                        if isinstance(send, Send):
                            run.history.requests.setdefault(send.id, send.request)
                    run.history.due = True
                    # With logged turns, a message leaves only after a sync of the same log.
                    await run.store.persist(durable=not self._host.state.logged)
                    for send in batch:
                        del self._queue[send]
                        if isinstance(send, Send):
                            self._release(send)
                        else:
                            self._new_signals.discard(send)
                            send()
        finally:
            self._task = None

    async def _wait_for_replay(self) -> None:
        if self._run.exact is not None:
            await self._run.exact.before("send a message or an output")
        await self._guard.before_new("send a message or an output")
        try:
            await self._exchanges.calls.replacements.before_sends(self._context)
        except Parking, StrictError:
            # The handler does not get this error, and may be waiting for a response to the send.
            if (handler := self._run.handler_task()) is not None:
                handler.cancel()
                end_parked(self._context, handler)
            raise
        self._is_cleared = True

    def _release(self, send: Send) -> None:
        content = self._contents.pop(send, None)
        if content is None:
            return  # it left under a borrowed id
        kind, _, name = send.request.name.partition(" ")
        now = self._exchanges.wall()
        entry = self._entries[send.id] = FinishedStep(
            self._context.turn_id,
            kind,
            name,
            0,
            "done",
            b"",
            "",
            b"",
            f"to {send.request.target}",
            send.id,
            now,
            now,
            identity=encode(send.request),
            sent=encode_sent(content) if isinstance(content, Envelope) else b"",
        )
        if not isinstance(content, Envelope):
            identity = doubtful_outputs.id_under(self._context.carried, send.id, content)
            self._exchanges.write(self._host, entry, outputs=[(identity, name, content)])
            return
        message = replace(content, id=send.id)
        if content.token == content.id.hex():  # an unnamed task has the id of its first message as its token
            message = replace(message, token=send.id.hex(), begun_by=send.id.hex())
        if message.is_child_start:
            # This entry comes first: a send without it would look like a start by release 0.5.0.
            note = encode(CallNote(message.target, now, placed=False))
            call = FinishedStep(entry.message_id, CALL, name, 0, "open", note, "", b"", CHILD, send.id)
            self._exchanges.write(self._host, call)
        if self._exchanges.calls.environment.routing_problem(message.target):
            entry = self._entries[send.id] = replace(entry, reason=ONE_WAY)
        self._exchanges.write(self._host, entry, sends=[(message, encode(message))])
        if message.is_child_start and self._run.workflow is not None:
            self._run.workflow.children.request_sent(message)

    async def flush(self) -> None:
        """Wait until the queued sends have left. Raises if the turn ends or is parked first."""
        if self._task is not None:
            await asyncio.wait([self._task])
        self._run.cancel_if_over()
        if self._queue:
            raise asyncio.CancelledError  # the participant is stopping, and the turn must not commit without them

    def attempt_failed(self) -> None:
        """Keep the next attempt from mistaking a send of its own for one that reported this failure."""
        if self._calls_started != self._run.sequencer.calls_started or self._run.history.ahead:
            return
        for send in self._trailing:
            entry = self._entries[send.id]
            entry = self._host.journals.get(entry.message_id, {}).get(entry.position, entry)  # it may note a rejection
            record = replace(_decode_request(entry.identity), errors_seen=ENDED_ATTEMPT)
            self._exchanges.write(self._host, replace(entry, identity=encode(record)))

    def set_status(self, text: str) -> None:
        """Publish a status, unless the replay is only passing one that a later status has replaced."""
        self._status_count += 1
        exact = self._run.exact
        if exact is not None and exact.is_behind:
            exact.after_replay[STATUS] = partial(self._publish_status, text)  # a held run must not show its own
        else:
            self._publish_status(text)

    def _publish_status(self, text: str) -> None:
        if self._run.exact is not None:
            self._run.exact.after_replay.pop(STATUS, None)
        turn_id = self._context.turn_id
        current = self._host.journals.get(turn_id, {}).get(STATUS_POSITION)
        if current is not None:
            is_outdated = self._status_count < count_of(current) and not self._run.history.failures
            if is_outdated or current.shown == text:
                return
        self._exchanges.write(self._host, status_entry(turn_id, text, self._status_count, self._exchanges.wall()))
        if self._host.history is not None:
            self._host.history.status_changed(self._host)
