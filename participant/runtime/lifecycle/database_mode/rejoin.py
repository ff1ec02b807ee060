"""Lets a worker that was declared dead and fenced rejoin the cluster, inside the same `Participant`.

Its driver stops, and a recovery worker elsewhere hands its agents over. Everything is then reopened under a new id, as
in a new process. The application's pending requests are retried with idempotency keys, so each takes effect once.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import secrets
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from participant.agents.calls.errors import CallTimeout
from participant.events import Lost
from participant.runtime.api.calling.api_link import UNKNOWN_OUTCOME
from participant.runtime.base.backoff import JitteredBackoff
from participant.runtime.shared.lifetime import Lifetime
from protocol.calls import ONCE
from protocol.errors import FencedError, Refused, SnapshotError, StoreError
from protocol.system.disk_space import SERVER_OLDER

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from participant.agents.streaming import Event
    from participant.runtime.api.calling.remote import Feed
    from participant.runtime.base.notifier import Notifier
    from participant.runtime.lifecycle.driver import Driver
    from participant.runtime.shared.event_stream import EventStream

log = logging.getLogger("cleancut.participant")

_POLL_SECONDS: Final = 0.1

_PAUSE_SECONDS_MAX: Final = 10.0
"""The maximum backoff between rejoins. It is reset once a driver has run for this long."""


class Rejoin:
    """Replaces a worker's driver whenever it is fenced.

    Args:
        lifetime: The participant's lifetime, which spans those of its drivers.
        events: The participant's event stream.
        start: Reopens everything and starts a new driver.
    """

    driver: Driver
    """The current driver."""

    def __init__(self, lifetime: Lifetime, events: EventStream, start: Callable[[], Awaitable[None]]) -> None:
        self._lifetime = lifetime
        self._events = events
        self._start = start
        self._context = contextvars.copy_context()
        self._clock = asyncio.get_running_loop().time
        self._backoff = JitteredBackoff(first=0.05, most=_PAUSE_SECONDS_MAX)
        self._since: float | None = None
        """When the driver had started; None: it has not."""
        self.is_first_start = True
        self._leaving = self._replaced = 0
        self._cleared: Driver | None = None
        self._joining: asyncio.Task[None] | None = None

    def new_lifetime(self, worker: str) -> Lifetime:
        """Create the next driver's lifetime, which shares the participant's `member` event."""
        lifetime = Lifetime(worker)
        lifetime.member = self._lifetime.member
        return lifetime

    def adopt(self, driver: Driver) -> None:
        """Call this before the driver starts."""
        self.driver = driver
        driver.has_successor = self._on_driver_end

    def started(self) -> None:
        """Call this after the driver has started."""
        self.driver.lifetime.check()
        self._since = self._clock()
        self.is_first_start = False

    async def retry_first_start(self, error: FencedError) -> None:
        """Start once more under a new id. A worker that restarts under its old id may lose it to a recovery worker."""
        log.warning("%s was replaced during its start, and joins under another id: %s", self.driver.id, error)
        self.driver.end(error)
        self.is_first_start = False
        await self._clear()
        await self._start()

    def has_left(self) -> None:
        """The driver of a drained worker is being replaced. Pending requests are retried with the next one."""
        self._replaced += 1

    def _on_driver_end(self, error: SnapshotError | None) -> bool:
        is_fenced_at_start = self.is_first_start and isinstance(error, FencedError)
        if self._joining is not None or is_fenced_at_start:
            return True  # its start raises the error
        is_ahead = isinstance(error, StoreError) and error.errno_name == SERVER_OLDER
        if not (is_ahead or isinstance(error, FencedError)) or self._since is None:
            self._end(error)
            return False
        if self._leaving:
            log.warning("%s was replaced during shutdown; other workers resume its agents: %s", self.driver.id, error)
            self._end(None)
            return True
        log.warning("%s was replaced, and joins again under another id: %s", self.driver.id, error)
        if self._clock() - self._since > _PAUSE_SECONDS_MAX:
            self._backoff.reset()
        self._replaced += 1
        self._lifetime.member.clear()
        self._events.publish(Lost(reason=f"{self.driver.id} was replaced, and joins again: {error}"))
        self._joining = asyncio.create_task(self._join(), name="join again", context=self._context.copy())
        return True

    def _end(self, error: SnapshotError | None) -> None:
        if not self._lifetime.ended.is_set():
            self._lifetime.failure = error
            self._lifetime.ended.set()
            self._events.end()

    async def _join(self) -> None:
        try:
            while True:
                await self._clear()
                await asyncio.sleep(self._backoff.next())
                try:
                    return await self._start()
                except (FencedError, StoreError) as error:
                    log.warning("this worker failed to rejoin and will retry: %s", error)
        except Exception as error:  # the program must learn of it
            log.exception("this worker cannot join again")
            self._end(error if isinstance(error, SnapshotError) else Refused("internal", repr(error)))
        finally:
            self._joining = None

    async def _clear(self) -> None:
        """Close the previous driver, reset the agents to their initial state, and keep the sinks open."""
        driver = self.driver
        if driver is not self._cleared:
            self._cleared = driver
            driver.output_delivery.closes_sinks = False
            try:
                await driver.close()
            finally:
                driver.output_delivery.closes_sinks = True  # if no other follows, the participant closes it once more
            driver.roster.detach()
            driver.restorer.forget()

    @asynccontextmanager
    async def leaving(self) -> AsyncIterator[None]:
        """Disable rejoining during shutdown. Being fenced then counts as having left."""
        self._leaving += 1
        try:
            if (joining := self._joining) is not None:
                joining.cancel()
                await asyncio.wait({joining})
                self._joining = None
                self._end(None)
                self.driver.end(None)
            with suppress(FencedError):
                yield
        finally:
            self._leaving -= 1

    # --- what the program asks ----------------------------------------------------------------------------------------

    @property
    def is_rejoining(self) -> bool:
        """Whether the worker was replaced, and is no member again yet."""
        lifetime = self._lifetime
        return self._replaced > 0 and not lifetime.member.is_set() and not lifetime.ended.is_set()

    async def retry[T](self, operation: str, work: Callable[[float | None], Awaitable[T]], seconds: float | None) -> T:
        """Retry idempotent `work` across rejoins until it completes. It receives the remaining seconds."""
        began = self._clock()
        left = seconds
        while True:
            while self.is_rejoining:
                try:
                    async with asyncio.timeout_at(None if seconds is None else began + seconds):
                        await self._lifetime.wait(self._lifetime.member)
                except TimeoutError:
                    text = (
                        f"{operation} has no answer after {seconds:g} s: this worker was replaced, and is joining again"
                    )
                    raise (CallTimeout(text) if operation == "call" else Refused(UNKNOWN_OUTCOME, text)) from None
                left = None if seconds is None else max(0.001, round(began + seconds - self._clock(), 3))
            before = self._replaced
            try:
                return await work(left)
            except SnapshotError:
                if self._replaced == before:
                    raise

    async def ask(self, method: Callable[..., Awaitable[Any]], *arguments: object, **settings: Any) -> Any:  # noqa: ANN401 - the method's own
        """Call a method of the participant with `retry`."""
        name = method.__name__
        defaults = method.__kwdefaults__ or {}
        tried = False
        minted = "token" in defaults and not settings.get("token")
        if minted:
            settings["token"] = mint_token()

        def work(seconds: float | None) -> Awaitable[Any]:
            nonlocal tried
            if tried and name == "cancel" and not any((*arguments[2:], settings.get("token"))):
                raise Refused(UNKNOWN_OUTCOME, "this worker was replaced, and a retry might cancel the next turn")
            tried = True
            return method(*arguments, **settings | ({} if seconds is None else {"timeout": seconds}))

        result = await self.retry(name, work, settings.get("timeout", defaults.get("timeout")))
        return result._replace(duplicate=False) if minted and name == "ingest" and result.duplicate else result


class RejoiningStream:
    """The callbacks of a `Stream`, directed to the current driver. `options` are passed to `ExternalCaller.call`."""

    def __init__(self, rejoin: Rejoin, agent: str, message: object, token: str, **options: Any) -> None:  # noqa: ANN401 - as said
        self._rejoin = rejoin
        self._agent = agent
        self._message = message
        self._how = options
        self._token = token or mint_token()
        self._feeds: dict[Driver, Feed] = {}

    async def call(self, on_accepted: Callable[[bytes], None]) -> Any:  # noqa: ANN401 - the handler's own type
        """See `Stream`."""
        pending_callback = [on_accepted]

        def taken(request: bytes) -> None:
            if pending_callback:
                pending_callback.pop()(request)

        def work(seconds: float | None) -> Awaitable[Any]:
            driver = self._rejoin.driver
            how: dict[str, Any] = self._how | {"seconds": seconds, "token": self._token}
            return driver.caller.call(self._agent, self._message, on_accepted=taken, feed=self._feed(driver), **how)

        return await self._rejoin.retry("call", work, self._how["seconds"])

    async def read(self, request: bytes, after: str, seconds: float, wakeup: Notifier) -> list[Event] | None:
        """See `Stream`."""

        def work(_: object) -> Awaitable[list[Event] | None]:
            driver = self._rejoin.driver
            return driver.caller.read_stream(self._agent, self._feed(driver), request, after, seconds, wakeup)

        if seconds and self._rejoin.is_rejoining:  # the call may reach its time limit before the worker is back
            await wakeup.wait(_POLL_SECONDS)
            return None
        return await self._rejoin.retry("call", work, None)

    def close(self) -> None:
        """See `Stream`."""
        while self._feeds:
            self._feeds.popitem()[1].close()

    def _feed(self, driver: Driver) -> Feed:
        if driver not in self._feeds:
            self.close()
            self._feeds[driver] = driver.caller.feed(self._agent, self._token)
        return self._feeds[driver]


def mint_token() -> str:
    """Generate an idempotency key for a message that has none."""
    return ONCE + secrets.token_hex(16)
