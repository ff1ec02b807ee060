"""Sockets that forked children do not get (`protocol.system.descriptors`)."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from aiohappyeyeballs import start_connection

from protocol.system.descriptors import FINDERS, keep_from_children

_NEXT_ADDRESS_SECONDS: Final = 0.25
"""While one address of a host is silent, the next is tried after this long (RFC 8305)."""
_lookups: Final[WeakValueDictionary[object, asyncio.Task[Any]]] = WeakValueDictionary()


async def connected_socket(host: str, port: int) -> socket.socket:
    """A TCP connection to the first address of this host that answers.

    Raises:
        OSError: None does, or the name is not known.
    """
    try:
        found = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = await _look_up(host, port)
    delay = _NEXT_ADDRESS_SECONDS if len(found) > 1 else None
    return await start_connection(found, happy_eyeballs_delay=delay, socket_factory=_private_socket)


def _look_up(host: str, port: int) -> asyncio.Future[Any]:
    """Attempts share a lookup that still runs. Otherwise a silent name server would use up the loop's threads."""
    loop = asyncio.get_running_loop()
    lookup = _lookups.get((loop, host, port))
    if lookup is None or lookup.done():
        lookup = loop.create_task(loop.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM))
        lookup.add_done_callback(lambda done: done.cancelled() or done.exception())  # all may have given up
        _lookups[loop, host, port] = lookup
    return asyncio.shield(lookup)


def _private_socket(address: tuple[Any, ...]) -> socket.socket:
    made = socket.socket(*address[:3])
    keep_from_children(made.fileno())
    return made


def _bound_to(descriptor: int) -> tuple[str, int, bool] | None:
    """Host and port of a TCP socket, and whether it is connected; None: it is something else."""
    try:
        view = socket.socket(fileno=descriptor)
    except OSError:
        return None
    try:
        if view.family not in (socket.AF_INET, socket.AF_INET6) or view.type != socket.SOCK_STREAM:
            return None
        host, port = view.getsockname()[:2]
        with suppress(OSError):
            return host, port, bool(view.getpeername())
        return host, port, False
    finally:
        view.detach()


def _accepted_by(descriptors: list[int]) -> list[int]:
    # With a default timeout, a new socket object would make the descriptor non-blocking, in the parent too.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        listening = {at[:2] for at in map(_bound_to, descriptors) if at and at[1] and not at[2]}
        others = map(int, os.listdir("/dev/fd")) if listening and os.path.isdir("/dev/fd") else ()
        return [
            each
            for each in others
            if (at := _bound_to(each)) and at[2] and listening & {at[:2], ("0.0.0.0", at[1]), ("::", at[1])}  # noqa: S104
        ]
    finally:
        socket.setdefaulttimeout(timeout)


FINDERS.append(_accepted_by)
