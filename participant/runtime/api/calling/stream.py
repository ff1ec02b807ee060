"""`Stream`: an external call that yields the items that the agent streams before it replies."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Final, Generic, TypeVar, cast

from participant.agents.calls.answer_types import as_defined_now, schema_of
from participant.agents.calls.answers import value_of
from participant.agents.calls.errors import CallTimeout
from participant.agents.streaming import INNER_WORDS, STREAMED_TYPES, WORDS, Event, Missed, Restarted, Words
from participant.runtime.base.notifier import Notifier
from participant.state.warn_once import warn_once
from protocol.calls import Answer
from protocol.errors import LocalProtocolError, UndecodableMessage
from protocol.streams import ITEM, MISSED, RESTARTED, parse_event_id

# The default keeps a bare ``Stream`` valid in strict mode.
Reply_co = TypeVar("Reply_co", covariant=True, default=Any)

log = logging.getLogger("cleancut.participant")

_WAIT_SECONDS: Final = 5.0
_WORDS_SECONDS: Final = 0.01
"""Model text that arrives within this interval is read as one batch, since no display refreshes faster."""
_LAST_READS_MAX: Final = 25
"""After this many failed reads of the final items, the reply is returned without them."""
_NONE_YET: Final = object()


class Stream(Generic[Reply_co]):
    """The result of ``stream``. ``async for`` sends the message and yields the items; afterwards `reply` is set.

    Items may include `Restarted` and `Missed`. After the last item, the loop raises any error that ``call`` would.
    Leaving the loop early does not affect the turn.
    """

    def __init__(
        self,
        agent: str,
        message: object,
        *,
        call: Callable[[Callable[[bytes], None]], Awaitable[Any]],
        read: Callable[[bytes, str, float, Notifier], Awaitable[list[Event] | None]],
        close: Callable[[], None],
        item: object = None,
        after: str = "",
    ) -> None:
        # `call` passes the message id to its callback once the message is accepted. `read` takes that id, the last
        # event id, a timeout and a wakeup signal. It returns None, after a delay, if the host is unreachable.
        parse_event_id(after)
        if item is not None:
            schema_of(item)
        self._agent = agent
        self._request = type(message)
        self._item = item
        self._call = call
        self._read = read
        self._close = close
        self._reply: Any = _NONE_YET
        self._last_id = after
        self._begun = False
        self._next_is_buffered = False
        """Whether the next item is already buffered."""

    @property
    def last_id(self) -> str:
        """The id of the last item yielded. Any process can resume by passing it as ``after=`` with the same token."""
        return self._last_id

    @property
    def reply(self) -> Reply_co:
        """The handler's return value, available once the loop has finished."""
        if self._reply is _NONE_YET:
            raise LocalProtocolError(f"the stream of {self._agent} has no reply yet: read it to its end with async for")
        return cast("Reply_co", self._reply)

    def around(self, run: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]) -> Stream[Reply_co]:
        """Internal: have the call started and awaited by this function."""
        call = self._call
        self._call = lambda on_accepted: run(lambda: call(on_accepted))
        return self

    async def __aiter__(self) -> AsyncGenerator[Any]:
        if self._begun:
            raise LocalProtocolError(
                f"the stream of {self._agent} was read before, and a second loop would send its message again: to "
                "resume, create a new stream with the same token and after=stream.last_id"
            )
        self._begun = True
        loop = asyncio.get_running_loop()
        taken: asyncio.Future[bytes] = loop.create_future()
        call = asyncio.ensure_future(self._call(taken.set_result))
        call.add_done_callback(lambda _: call.cancelled() or call.exception())  # the listener may have gone
        wakeup = Notifier()
        call.add_done_callback(wakeup.notify)
        try:
            await asyncio.wait({call, taken}, return_when=asyncio.FIRST_COMPLETED)
            failed_reads = 0
            while taken.done() and not (call.done() and isinstance(call.exception(), CallTimeout)):
                ended = call.done()
                events = await self._read(taken.result(), self._last_id, 0 if ended else _WAIT_SECONDS, wakeup)
                item = None
                next_read = loop.time() + _WORDS_SECONDS
                for event in events or ():
                    item = self._value(event)
                    self._last_id = event.id
                    self._next_is_buffered = events is not None and event is not events[-1]
                    yield item
                if isinstance(item, Words) and not call.done() and (rest := next_read - loop.time()) > 0:
                    await wakeup.wait(rest)
                if ended and events is None:
                    failed_reads += 1
                if failed_reads >= _LAST_READS_MAX:
                    log.warning("the last items of a stream of %s may be missing: its host is unreachable", self._agent)
                    break
                if ended and events == []:
                    break
            self._reply = call.result()
        finally:
            call.cancel()
            self._close()

    def _value(self, event: Event) -> Any:  # noqa: ANN401 - whatever was streamed
        if event.name != ITEM:
            return {RESTARTED: Restarted, MISSED: Missed}[event.name](**event.data)
        name, value = event.data
        if name.startswith((WORDS, INNER_WORDS)) and self._item in (None, Words):
            return Words(schema_of(str).decode(value), name.partition(WORDS)[2], inner=name.startswith(INNER_WORDS))
        answer = Answer(b"", type=name, value=value)
        wanted = self._item or as_defined_now(STREAMED_TYPES.get(name))
        try:
            return value_of(answer, self._agent, wanted=wanted, request=self._request, module="__main__")
        except UndecodableMessage as error:
            if self._item is not None:
                raise UndecodableMessage(f"an item in the stream of {self._agent}: {error}") from None
        warn_once(f"streamed items of the type {name} come as plain data. To get their class, name it with item=...")
        return schema_of(Any).read(value)
