"""The Unix socket in a program's folder, through which ``cleancut --dir`` and clients reach its API."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Final

from protocol.system.descriptors import keep_from_children
from protocol.system.folder import COORDINATOR_NAME

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

ACCEPT_QUEUE: Final = 1_024
"""Hundreds of a client's calls may connect at once."""
_NAME: Final = "api.sock"
_PATH_BYTES_MAX: Final = 100
"""Approximate system limit on the length of a Unix socket path."""
_SHORT_FOLDER: Final = "/tmp"  # noqa: S108 - TMPDIR may be too long itself
_CONNECT_SECONDS: Final = 3.0


def bind(folder: Path) -> socket.socket:
    """Create the listening socket. The caller must hold the folder's lock. Raises `OSError`."""
    remove(folder)
    listening = _open(folder, socket.socket.bind)
    listening.listen(ACCEPT_QUEUE)
    return listening


def connect(folder: Path) -> socket.socket:
    """A connection to the program. Raises `OSError`."""
    return _open(folder, socket.socket.connect)


def remove(folder: Path) -> None:
    """Delete the socket file."""
    (folder / COORDINATOR_NAME / _NAME).unlink(missing_ok=True)


def _open(folder: Path, attach: Callable[[socket.socket, str], None]) -> socket.socket:
    with ExitStack() as on_error:
        opened = on_error.enter_context(socket.socket(socket.AF_UNIX))
        keep_from_children(opened.fileno())
        opened.settimeout(_CONNECT_SECONDS)
        _by_a_short_address(folder / COORDINATOR_NAME, partial(attach, opened))
        on_error.pop_all()
    return opened


def _by_a_short_address(folder: Path, attach: Callable[[str], None]) -> None:
    if len(os.fsencode(folder / _NAME)) <= _PATH_BYTES_MAX:
        return attach(str(folder / _NAME))
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return attach(f"/proc/self/fd/{descriptor}/{_NAME}")
    except FileNotFoundError:
        if not os.access(_SHORT_FOLDER, os.W_OK):
            raise
    finally:
        os.close(descriptor)
    import tempfile

    # macOS has no /proc. A link works everywhere, but needs a folder that can be written, which a container may lack.
    with tempfile.TemporaryDirectory(prefix="cleancut-", dir=_SHORT_FOLDER) as short:
        os.symlink(folder.absolute(), f"{short}/folder")
        return attach(f"{short}/folder/{_NAME}")
