"""Sockets that forked children do not get (`protocol.descriptors`)."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Any

from protocol.descriptors import FINDERS, keep_from_children


def private_socket(address: tuple[Any, ...]) -> socket.socket:
    """A socket that forked children do not get, for an entry of `socket.getaddrinfo`; a ``socket_factory`` of aiohttp."""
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
