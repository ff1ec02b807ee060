"""Holds a participant's start back while processes of another release of Cleancut run in its cluster.

Opening a log raises its format number, which would end those processes in the middle of their steps. So the versions
are compared first. While it waits, the participant is alive but not ready, so a rolling deploy stalls without harm.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from participant.runtime.api.ingress.host_api import answer_probe
from participant.runtime.base.tasks import TaskSet
from participant.runtime.base.threads import in_thread
from participant.runtime.network.connection.client import CONNECT_SECONDS, ControlClient
from participant.runtime.network.transports.shared_port import SharedPort
from protocol.control.same_version import CoordinatorsRelease
from protocol.errors import Refused
from protocol.keys import ClusterKeys, read_secret, trust
from protocol.settings import read_address

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable, Iterable

    from participant.config import ParticipantConfig

log = logging.getLogger("cleancut.participant")

_POLL_SECONDS: Final = 0.5
_NOT_READY: Final = "it waits until the processes of another release of Cleancut have stopped"
"""Probes are unauthenticated, so this names neither the database nor a worker."""


async def wait_for_other_release(
    config: ParticipantConfig,
    obstacle: Callable[[], Awaitable[str]],
    given_up: Callable[[], bool],
    more_ports: Iterable[tuple[str, int]] = (),
) -> bool:
    """Poll until nothing is in the way, and answer health probes meanwhile. Return whether there was a wait.

    Args:
        config: The participant's settings.
        obstacle: Says which processes of another release run, or returns "".
        given_up: Whether the process is to end.
        more_ports: Where probes may arrive, besides ``listen``.

    Raises:
        Refused: The process is to end.
    """
    if not (reason := await obstacle()):
        return False
    log.warning(
        "%s waits, and starts by itself when the processes of the other release have stopped: %s. To upgrade, stop "
        "them all. Otherwise install their version here",
        config.id,
        reason,
    )
    ports = [*more_ports, *([read_address("listen", config.listen)] if config.listen else [])]
    tasks = TaskSet(lambda error: log.error("a health probe has failed", exc_info=error))
    probes = SharedPort(tasks, peer=_HangUp, requests=_answer)
    try:
        with ExitStack() as servers:
            for host, port in ports:
                with suppress(OSError):  # The start reports a port that is still taken after the wait.
                    server = await asyncio.get_running_loop().create_server(probes.protocol, host, port)
                    servers.callback(server.close)
            while reason:
                if given_up():
                    raise Refused("wrong-version", f"{config.id} has not started, because {reason}")
                await asyncio.sleep(_POLL_SECONDS)
                reason = await obstacle()
    finally:
        probes.stop()
        await tasks.close()
        probes.close()
    log.warning("%s starts, since no process of another release runs any more", config.id)
    return True


class _HangUp(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


async def _answer(connected: socket.socket, *, tls: bool) -> None:
    async def reasons() -> list[str]:
        return [_NOT_READY]

    with connected:
        if not tls:
            await answer_probe(connected, reasons)


async def wait_for_coordinators_release(config: ParticipantConfig, given_up: Callable[[], bool]) -> None:
    """Wait while standalone coordinators report another release. Raises `Refused` or `ConfigError`."""
    secret = config.secret
    if secret is None:
        assert config.secret_file is not None, "the configuration was checked"
        secret = await in_thread(read_secret, config.secret_file)
    token = ClusterKeys.from_secret(secret).participant_token(config.participant_id)
    tls = None if config.ca_file is None else trust("ca_file", config.ca_file)
    urls = ControlClient(coordinators=config.coordinators, token=token, tls=tls).urls
    await wait_for_other_release(config, partial(_ask_all, CoordinatorsRelease(), urls, token, tls), given_up)


async def _ask_all(release: CoordinatorsRelease, urls: list[str], token: str, tls: ssl.SSLContext | None) -> str:
    tasks = [asyncio.ensure_future(_headers_of(url, token, tls)) for url in urls]
    answers = []
    try:
        for answer in asyncio.as_completed(tasks):
            answers.append(await answer)
            if release.is_from_leader(answers[-1]):
                break
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return release.obstacle(answers)


async def _headers_of(url: str, token: str, tls: ssl.SSLContext | None) -> dict[str, str]:
    from participant.runtime.network.transports.websocket.opening import NotUpgraded, connect

    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            (await connect(f"{url}/v1/participant?only=durability", bytes_max=0, token=token, tls=tls)).abort()
    except NotUpgraded as answer:
        return answer.headers
    except OSError:
        pass  # The control connection reports a coordinator that is unavailable.
    return {}
