"""The Unix socket in a program's folder, through which ``cleancut --dir`` reaches its API. No port is opened."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from protocol.system.descriptors import keep_from_children
from protocol.system.folder import COORDINATOR_NAME

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_NAME: Final = "api.sock"
_PATH_BYTES_MAX: Final = 100
"""Systems take about so much as the address of a Unix socket."""
_CONNECT_SECONDS: Final = 3.0


def bind(folder: Path) -> socket.socket:
    """The listening end. The caller has the folder's lock. Raises `OSError`."""
    remove(folder)
    listening = _open(folder, socket.socket.bind)
    listening.listen()
    return listening


def connect(folder: Path) -> socket.socket:
    """A connection to the program. Raises `OSError`."""
    return _open(folder, socket.socket.connect)


def remove(folder: Path) -> None:
    """Take the socket out of the folder."""
    (folder / COORDINATOR_NAME / _NAME).unlink(missing_ok=True)


def _open(folder: Path, attach: Callable[[socket.socket, str], None]) -> socket.socket:
    address = str(folder / COORDINATOR_NAME / _NAME)
    with ExitStack() as always, ExitStack() as on_error:
        if len(os.fsencode(address)) > _PATH_BYTES_MAX:
            descriptor = os.open(folder / COORDINATOR_NAME, os.O_RDONLY | os.O_DIRECTORY)
            always.callback(os.close, descriptor)
            address = f"/proc/self/fd/{descriptor}/{_NAME}"
        opened = on_error.enter_context(socket.socket(socket.AF_UNIX))
        keep_from_children(opened.fileno())
        opened.settimeout(_CONNECT_SECONDS)
        attach(opened, address)
        on_error.pop_all()
    return opened
