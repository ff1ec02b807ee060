"""Delivers an agent's streamed output, such as model text, to the external caller that started the work.

An item travels up the call chain, from each agent to its caller, whose journal records the request. Between
participants it uses separate frames, which are never acknowledged or resent. They are sent before the channel's next
frame, so an agent's items arrive before its answer. The host of the first agent buffers the stream.
"""

from __future__ import annotations

import asyncio
import base64
import contextvars
import threading
from collections import OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.agents.steps.nested import top_of
from participant.agents.streaming import (
    STEP_SOURCE,
    Buffer,
    Event,
    Record,
    Restarted,
    StepSource,
    TurnSource,
    encode_item,
    without_buffer,
)
from participant.runtime.api.ingress.reply_json import item_of
from participant.runtime.base.notifier import Notifier
from participant.runtime.base.part import Part
from participant.runtime.execution.replay.children import this_thread
from participant.state.warn_once import warn_once
from protocol.calls import CALL, encode
from protocol.control.messages import Consult, Consulted
from protocol.envelope import OUTSIDE, Envelope
from protocol.headers import UNHEARD
from protocol.limits import (
    CYCLE_AGENTS_MAX,
    STREAM_ITEM_BYTES_MAX,
    STREAM_KEPT_NS,
    STREAM_PEER_BYTES_PER_SECOND,
    STREAMS_BYTES_MAX,
    STREAMS_MAX,
)
from protocol.streams import ITEM

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.network.transports.peer_link import PeerLink
    from participant.runtime.shared.core import Core
    from protocol.channels.frames import FrameHeader
    from protocol.control.operator_requests import Listener, ReadStreams

_Passed = tuple[str, str, bytes, Record]
"""A caller, the type and id of its request, and what was streamed for that."""
_decode_frame: Final = msgspec.msgpack.Decoder(list[_Passed]).decode
_SECOND_NS: Final = 1_000_000_000
_FRAME_BYTES: Final = 32_768
_RECORD_BYTES: Final = 150


class Streams(Part):
    """Routes and buffers the streams of one participant. Implements `participant.agents.streaming.Streamer`."""

    def __init__(self, core: Core, peers: PeerLink, sleepers: Callable[[], Sleepers], boot_id: str) -> None:
        self._sleepers = sleepers
        self._core = core
        self._peers = peers
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._outside = contextvars.copy_context()
        self._boot_id = boot_id[:12]
        self._names = 0
        self.turns: OrderedDict[bytes, None] = OrderedDict()
        self.followed: dict[str, Any] = {}
        self._buffers: OrderedDict[bytes, Buffer] = OrderedDict()
        self._filled: OrderedDict[bytes, Buffer] = OrderedDict()
        """The non-empty buffers, least recently written first."""
        self._size = 0
        self._listeners: dict[bytes, set[Notifier]] = {}
        self._asked: Notifier | None = None
        """Ends the coordinator's current long poll."""
        self._leaving: dict[str, list[_Passed]] = {}
        self._leaving_bytes = 0
        self._second = self._sent_bytes = self._items = 0
        peers.streamed = self._arrived

    # --- from turns ---------------------------------------------------------------------------------------------------

    def stream(self, context: Context, item: object) -> None:
        name, value = encode_item(item, context.self_id)
        if not value:
            warn_once(
                f"an agent {context.self_id.partition('/')[0]} has streamed an item of more than "
                f"{STREAM_ITEM_BYTES_MAX} bytes. Its listeners get Missed instead; stream it in pieces"
            )
        step = source = STEP_SOURCE.get()
        restart_reason = ""
        if isinstance(item, Restarted) and step is not None:
            name = ""
            value = b""
            restart_reason = item.reason
            source = None
        while source is not None:
            if source.over or source.unheard:
                return  # a thread has outlived its step's time limit, or the turn has given the step up
            source = source.outer
        if threading.get_ident() == self._thread:
            self._publish(context, step, name, value, restart_reason)
        elif step is not None or (thread := this_thread()) is None or not thread.cancelled:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(
                    self._publish, context, step, name, value, restart_reason, context=self._outside
                )

    def turn_begins(self, context: Context) -> None:
        if context.turn_id in self.turns:
            self._publish(context, None, "", b"", f"the turn of {context.self_id} runs again")

    def step_again(self, context: Context, before: StepSource, name: str) -> None:
        self._publish(context, before, "", b"", f"step {name} of {context.self_id} runs again")

    def _publish(
        self, context: Context, step: StepSource | None, name: str, value: bytes, restart_reason: str = ""
    ) -> None:
        context = top_of(context)
        turn = context.host.turn
        if turn is None or turn.context is not context or not turn.envelope.is_call:
            return
        source = context.streamed
        if restart_reason and step is not None and step.turn is not None:
            source = step.turn  # a commit since the step has started another turn
        elif source is None or source.turn != context.turn_id:
            source = context.streamed = TurnSource(context.turn_id, self._new_name())
            self.turns[context.turn_id] = None
            if len(self.turns) > STREAMS_MAX:
                self.turns.popitem(last=False)
        self._items += bool(name)
        self._pass_up(turn.envelope, source.record(step, name, value, restart_reason))

    def changed(self, agent: str, *, saved: bool = False) -> None:
        if (notify := self.followed.get(agent)) is None:
            return
        if threading.get_ident() == self._thread:
            notify(saved=saved)
        else:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(lambda: notify(saved=saved), context=self._outside)

    def records_of(self, call: bytes) -> list[Record]:
        """What has been streamed for a call that an agent here handles."""
        buffer = self._buffers.get(call)
        return [] if buffer is None else buffer.records()

    def _new_name(self) -> str:
        self._names += 1
        return f"{self._boot_id}x{self._names:x}"

    def _pass_up(self, message: Envelope | None, record: Record) -> None:
        """Forward a streamed record up the call chain of `message`."""
        for _ in range(len(self._core.roster.hosts) + CYCLE_AGENTS_MAX):  # Bounded, because calls can form a cycle.
            if message is None or not message.is_call:
                return
            if message.source == OUTSIDE:
                self._keep(message, record)
                return
            if message.type == "Say":  # followers may come at any time, also if an agent has relayed the message
                self._keep(message, record)
            if record.type and UNHEARD in message.headers:
                # An empty notice keeps the sequence whole, so listeners get no `Missed`.
                record = msgspec.structs.replace(record, type="", value=b"", steps=())
            if not record.inner:
                record = msgspec.structs.replace(record, inner=True)
            if self._core.roster.get(message.source) is None and message.source not in self._sleepers().asleep:
                self._send(message, record)
                return
            message = self._cause_of(message.source, message.type, message.id)

    def _cause_of(self, caller: str, name: str, request: bytes) -> Envelope | None:
        """The message in whose turn an agent here has made a call."""
        if (asleep := self._sleepers().turn_of(caller)) is not None:
            return asleep.messages[0] if any(call[1] == request for call in asleep.calls) else None
        host = self._core.roster.get(caller)
        if host is None:
            return None
        for turn, journal in host.journals.items():
            if (CALL, name, 0, request) in journal:
                return next((message for message, _ in host.unhandled() if message.turn_id == turn), None)
        return None

    # --- between participants -----------------------------------------------------------------------------------------

    def _send(self, request: Envelope, record: Record) -> None:
        topology = self._core.machine.topology
        peer = None if topology is None else topology.host_of(request.source)
        if peer is None or peer == self._core.id:
            return
        if (second := self._core.clock.now() // _SECOND_NS) != self._second:
            self._second = second
            self._sent_bytes = 0
        size = len(record.value) + _RECORD_BYTES
        if record.type and self._sent_bytes + size > STREAM_PEER_BYTES_PER_SECOND:
            return  # Drop it to leave bandwidth for channels. The receiver notices the gap in the sequence.
        self._sent_bytes += size
        if not self._leaving:
            self._peers.ahead = self._flush
            self._loop.call_soon(self._flush, context=self._outside)
        self._leaving.setdefault(peer, []).append((request.source, request.type, request.id, record))
        self._leaving_bytes += size
        if self._leaving_bytes > _FRAME_BYTES:
            self._flush()

    def _flush(self) -> None:
        leaving = self._leaving
        self._leaving = {}
        self._leaving_bytes = 0
        self._peers.ahead = None
        machine = self._core.machine
        if not leaving or machine.topology is None or self._core.lifetime.closed:
            return
        for member in machine.topology.members:
            if member.id in leaving:
                self._peers.send_streamed(machine.incarnation, machine.session, member, encode(leaving[member.id]))

    def _arrived(self, header: FrameHeader, body: bytes) -> None:
        machine = self._core.machine
        if (header.incarnation, header.target_session) == (machine.incarnation, machine.session):
            with suppress(msgspec.DecodeError):
                for caller, name, request, record in _decode_frame(body):
                    self._pass_up(self._cause_of(caller, name, request), record)

    # --- keeping ------------------------------------------------------------------------------------------------------

    def _keep(self, call: Envelope, record: Record) -> None:
        buffer = self._buffers.get(call.id)
        if buffer is None:
            self._expire()
            buffer = self._buffers[call.id] = Buffer(call.target, self._new_name())
            if len(self._buffers) > STREAMS_MAX:
                self._empty(self._buffers.popitem(last=False)[0])
        self._buffers.move_to_end(call.id)
        self._filled[call.id] = buffer
        self._filled.move_to_end(call.id)
        before = buffer.size
        buffer.written_at = self._core.clock.now()
        buffer.take(record)
        self._size += buffer.size - before
        while self._size > STREAMS_BYTES_MAX:
            self._empty(next(iter(self._filled)))
        for wakeup in self._listeners.get(call.id, ()):
            wakeup.notify()
        if self.followed:
            self.changed(call.target)

    def _empty(self, call: bytes) -> None:
        if (buffer := self._filled.pop(call, None)) is not None:
            self._size -= buffer.size
            buffer.empty()

    def _expire(self) -> None:
        now = self._core.clock.now()
        while self._filled:
            call, buffer = next(iter(self._filled.items()))
            if now - buffer.written_at < STREAM_KEPT_NS:
                return
            host = self._core.roster.get(buffer.agent)
            in_memory = () if host is None else (message for message, _ in host.unhandled())
            if any(message.id == call for message in (*self._sleepers().messages_of(buffer.agent), *in_memory)):
                buffer.written_at = now
                self._filled.move_to_end(call)
            else:
                self._empty(call)

    def cut(self, epoch: int) -> None:
        del epoch
        self._expire()

    def added(self, hosts: Sequence[AgentHost]) -> None:
        if not self.followed:
            return
        for host in hosts:
            self.changed(host.id, saved=True)

    removed = added

    def entered(self, effect: object) -> None:
        del effect
        self.stop()

    def stop(self) -> None:
        """Make all followers check where their agents are, and read them again."""
        for agent in self.followed:
            self.changed(agent, saved=True)

    def halt(self) -> None:
        self.stop()
        for collection in (self.turns, self._buffers, self._filled, self._leaving):
            collection.clear()
        self._size = 0
        for listeners in self._listeners.values():
            for wakeup in listeners:
                wakeup.notify()

    def statistics(self) -> dict[str, int]:
        return {"stream_items": self._items, "stream_bytes": self._size}

    # --- to listeners -------------------------------------------------------------------------------------------------

    def _after(self, agent: str, call: bytes, last_id: str) -> list[Event]:
        buffer = self._buffers.get(call)
        if buffer is not None and buffer.agent == agent:
            return buffer.after(last_id)
        return without_buffer(last_id) if self._core.machine.router.is_here(agent) else []

    async def _wait(
        self, calls: Sequence[bytes], wakeup: Notifier, seconds: float, poll: Callable[[], list[Any]]
    ) -> list[Any]:
        """Return the result of `poll`. If it is empty, wait for activity on these streams and poll once more."""
        if (results := poll()) or not seconds:
            return results
        for call in calls:
            self._listeners.setdefault(call, set()).add(wakeup)
        try:
            await wakeup.wait(seconds)
        finally:
            for call in set(calls):
                self._listeners[call].discard(wakeup)
                if not self._listeners[call]:
                    del self._listeners[call]
        return poll()

    async def read(self, agent: str, call: bytes, last_id: str, seconds: float, wakeup: Notifier) -> list[Event]:
        """Return the next events of a local stream, waiting up to `seconds` if there are none."""
        return await self._wait((call,), wakeup, seconds, lambda: self._after(agent, call, last_id))

    async def page(self, listener: Listener, seconds: float) -> bytes:
        """As `read`, in JSON."""
        events = await self.read(listener.agent, listener.message, listener.after, seconds, Notifier())
        return msgspec.json.encode([_shown(event, raw=listener.raw) for event in events])

    async def serve(self, asked: Consult, query: ReadStreams) -> Consulted:
        """Serve a coordinator's long poll. It lists all current listeners, so it supersedes the previous poll."""
        if self._asked is not None:
            self._asked.notify()
        wakeup = self._asked = Notifier()

        def poll() -> list[tuple[int, msgspec.Raw]]:
            pages = []
            size = 0
            for index, listener in enumerate(query.listeners):
                events = self._after(listener.agent, listener.message, listener.after)
                if events or not listener.waits:
                    page = msgspec.json.encode([_shown(event, raw=listener.raw) for event in events])
                    pages.append((index, msgspec.Raw(page)))
                    if (size := size + len(page)) > STREAM_ITEM_BYTES_MAX:
                        break
            return pages

        pages = await self._wait([listener.message for listener in query.listeners], wakeup, query.wait_ms / 1000, poll)
        return Consulted(session=asked.session, request=asked.request, body=msgspec.json.encode(pages))


def _shown(event: Event, *, raw: bool) -> dict[str, Any]:
    shown = {"id": event.id, "event": event.name, "data": event.data}
    if event.name != ITEM:
        return shown
    name, value = event.data
    if raw:
        return shown | {"data": {"type": name, "value": base64.b64encode(value).decode()}}
    return shown | item_of(name, value)
