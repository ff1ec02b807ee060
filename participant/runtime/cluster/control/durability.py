"""Discovers the cluster's durability mode, for a participant that does not configure one.

The mode must be known before registering: with ``turn``, the participant replays its log first and reports the result.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

from participant.runtime.network.connection.client import CONNECT_SECONDS, ControlClient

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable

    from participant.config import ParticipantConfig
    from participant.runtime.shared.resources import Resources

log = logging.getLogger("cleancut.participant.control")


AGAIN_SECONDS: Final = 0.1
"""Pause before a coordinator that has just started is asked again."""
AWAY_SECONDS: Final = 0.5
"""Delay before unreachable coordinators are asked again."""
_REFUSED: Final = "refused"


async def clusters_durability(config: ParticipantConfig, resources: Resources, given_up: Callable[[], bool]) -> str:
    """Return the cluster's durability mode, or that of `config` if no coordinator reports it.

    A program may start its coordinators after its participant, so this waits only if assuming ``epoch`` would ignore
    an existing turn log. Otherwise a wrong guess is harmless, because `DurabilityRestart` corrects it.
    """
    control = resources.control
    if resources.folder is None or not isinstance(control, ControlClient):
        return config.durability
    token = resources.keys.participant_token(config.participant_id)
    warned = False
    while not (mode := await _ask_all(control, token)) and config.durability != "turn" and not given_up():
        if not await has_turn_log(resources):
            break
        if not warned:
            warned = True
            log.warning(
                "%s has a turn log, and waits for a coordinator to report the cluster's durability (%s); "
                "set durability= to start without waiting",
                config.id,
                ", ".join(control.urls),
            )
        await asyncio.sleep(AWAY_SECONDS)
    return mode if mode in {"epoch", "turn"} else config.durability


async def has_turn_log(resources: Resources) -> bool:
    """Whether an earlier process left a turn log."""
    from participant.runtime.persistence.disk.turn_base import BASE_NAME

    return resources.folder is not None and await asyncio.to_thread(resources.folder.has, BASE_NAME)


class DurabilityRestart:
    """Restarts a participant if the first coordinator that it reaches uses the other durability mode.

    It has had no session yet, so no agent has run and no input was acknowledged. Pending operations are retried.
    """

    def __init__(self, start: Callable[[], Awaitable[None]]) -> None:
        self._start = start
        self._task: asyncio.Task[None] | None = None
        self._waiting: set[asyncio.Timeout] = set()

    def begin(self) -> None:
        """Interrupt the pending operations and start the restart."""
        for timeout in self._waiting:
            timeout.reschedule(0)
        self._task = asyncio.ensure_future(self._start())

    async def wait(self) -> None:
        """Wait for the restart, if there is one."""
        if self._task is not None:
            await asyncio.shield(self._task)

    async def around[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work`, and run it again if the restart interrupts it."""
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


def retry_after_restart[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a `Participant` method so that it survives a durability restart or a worker's rejoin."""

    @functools.wraps(method)
    def run(self: Any, /, *arguments: object, **settings: object) -> object:  # noqa: ANN401 - a participant
        if self._rejoin is not None:
            return self._rejoin.ask(method, self, *arguments, **settings)
        if self._second_start is None or self.session:
            return method(self, *arguments, **settings)
        return self._second_start.around(functools.partial(method, self, *arguments, **settings))

    return cast("Method", run)


async def _ask_all(control: ControlClient, token: str) -> str:
    """Return the first answer, or "". Coordinators are asked concurrently, so a hung one causes no delay."""
    tasks = [asyncio.ensure_future(_ask(url, token, control.tls)) for url in control.urls]
    try:
        for answer in asyncio.as_completed(tasks):
            if mode := await answer:
                return mode
        return ""
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def _ask(url: str, token: str, tls: ssl.SSLContext | None) -> str:
    """The answer of one coordinator. If it refuses us, the control connection will say why."""
    from participant.runtime.network.transports.websocket.opening import NotUpgraded, connect

    with suppress(OSError):  # `TimeoutError` is one
        async with asyncio.timeout(CONNECT_SECONDS):
            while True:
                try:
                    (await connect(f"{url}/v1/participant?only=durability", bytes_max=0, token=token, tls=tls)).abort()
                except NotUpgraded as answer:
                    mode = answer.headers.get("cleancut-durability", _REFUSED if answer.status < 500 else "")
                else:
                    mode = _REFUSED  # it is of another version
                if mode != "unknown":
                    return mode
                await asyncio.sleep(AGAIN_SECONDS)
    return ""
