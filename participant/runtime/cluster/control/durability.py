"""Asks the coordinators for the cluster's durability, for a participant whose program names none.

That has to be known before it registers: with ``turn`` it first replays its log, and registers with what it has found there.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from participant.runtime.network.connection.client import CONNECT_SECONDS, ControlClient

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable

    from participant.config import ParticipantConfig
    from participant.runtime.shared.resources import Resources

log = logging.getLogger("cleancut.participant.control")

T = TypeVar("T")
Method = TypeVar("Method", bound="Callable[..., Any]")

AGAIN_SECONDS: Final = 0.1
"""Pause before a coordinator that has just started is asked again."""
AWAY_SECONDS: Final = 0.5
"""Pause before coordinators that are away are asked again."""
_REFUSED: Final = "refused"


async def clusters_durability(config: ParticipantConfig, resources: Resources, given_up: Callable[[], bool]) -> str:
    """The cluster's durability; that of `config` if no coordinator tells it.

    A program may start its coordinators only after its participant, so this waits for them only if ``epoch`` would pass
    a log of turns over. Otherwise nothing rests on the setting before the participant has a session (`SecondStart`).
    """
    control = resources.control
    if resources.folder is None or not isinstance(control, ControlClient):
        return config.durability
    token, warned = resources.keys.participant_token(config.participant_id), False
    while not (told := await _ask_all(control, token)) and config.durability != "turn" and not given_up():
        if not await has_log_of_turns(resources):
            break
        if not warned:
            warned = True
            log.warning(
                "%s has a log of turns, and waits for a coordinator to tell the cluster's durability (%s); "
                "one that names its durability starts without",
                config.id,
                ", ".join(control.urls),
            )
        await asyncio.sleep(AWAY_SECONDS)
    return told if told in {"epoch", "turn"} else config.durability


async def has_log_of_turns(resources: Resources) -> bool:
    """Whether an earlier process has left one."""
    from participant.runtime.persistence.disk.turn_base import BASE_NAME

    return resources.folder is not None and await asyncio.to_thread(resources.folder.has, BASE_NAME)


class SecondStart:
    """Starts a participant anew, if the first coordinator that it reaches has the other durability.

    It has had no session by then, so no agent has run, and no input is acknowledged. What waits for it is begun again.
    """

    def __init__(self, start: Callable[[], Awaitable[None]]) -> None:
        self._start = start
        self._task: asyncio.Task[None] | None = None
        self._waiting: set[asyncio.Timeout] = set()

    def begin(self) -> None:
        """The coordinators have said so."""
        for each in self._waiting:
            each.reschedule(0)
        self._task = asyncio.ensure_future(self._start())

    async def wait(self) -> None:
        """Until it is over, if it has begun."""
        if self._task is not None:
            await asyncio.shield(self._task)

    async def around(self, work: Callable[[], Awaitable[T]]) -> T:
        """Do something with the driver, and once more if that is replaced meanwhile."""
        if self._task is None:
            limit = asyncio.timeout(None)
            try:
                async with limit:
                    self._waiting.add(limit)
                    return await work()
            except TimeoutError:
                if not limit.expired():
                    raise
            finally:
                self._waiting.discard(limit)
        await self.wait()
        return await work()


def again_after_a_second_start(method: Method) -> Method:
    """For a method of a participant that may wait for its first session, or while a worker joins again."""

    @functools.wraps(method)
    def run(self: Any, /, *arguments: object, **settings: object) -> object:  # noqa: ANN401 - a participant
        if self._rejoin is not None:
            return self._rejoin.ask(method, self, *arguments, **settings)
        if self._second_start is None or self.session:
            return method(self, *arguments, **settings)
        return self._second_start.around(functools.partial(method, self, *arguments, **settings))

    return cast("Method", run)


async def _ask_all(control: ControlClient, token: str) -> str:
    """The first answer; "": there is none. All are asked at once, so one that hangs holds nothing up."""
    asked = [asyncio.ensure_future(_ask(url, token, control.tls)) for url in control.urls]
    try:
        for answer in asyncio.as_completed(asked):
            if told := await answer:
                return told
        return ""
    finally:
        for each in asked:
            each.cancel()
        await asyncio.wait(asked)


async def _ask(url: str, token: str, tls: ssl.SSLContext | None) -> str:
    """The answer of one coordinator. If it refuses us, the control connection will say why."""
    from participant.runtime.network.transports.websocket.opening import NotUpgraded, connect

    with suppress(OSError):  # `TimeoutError` is one
        async with asyncio.timeout(CONNECT_SECONDS):
            while True:
                try:
                    (await connect(f"{url}/v1/participant?only=durability", bytes_max=0, token=token, tls=tls)).abort()
                except NotUpgraded as answer:
                    told = answer.headers.get("cleancut-durability", _REFUSED if answer.status < 500 else "")
                else:
                    told = _REFUSED  # it is of another version
                if told != "unknown":
                    return told
                await asyncio.sleep(AGAIN_SECONDS)
    return ""
