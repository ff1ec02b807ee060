"""``--dir`` in folder mode, where a single program embeds its own coordinator.

A running program answers through the socket in its folder. Otherwise this process reads the folder, and serves the same
API to itself. It takes no lock to read, so it is never in the way of a program that starts.
"""

from __future__ import annotations

import functools
import logging
import socket
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.display.output import note
from coordinator.cli.sources.client import ApiAddress
from coordinator.runtime.embedded import api_socket
from protocol.errors import ConfigError
from protocol.system.folder import LOCAL_NAME, FolderLock, local_root

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping
    from pathlib import Path

    from coordinator.ledger import Ledger
    from coordinator.runtime.database.stopped import StoppedService
    from coordinator.runtime.embedded.service import FolderService
    from protocol.restore.last_program import LastProgram


class FolderSource:
    """Access to a program's folder, whether the program is running or not."""

    def __init__(self, path: Path, description: Mapping[str, Any]) -> None:
        self.path = path
        self._cluster = description.get("cluster", "")
        self._grown = "grown_into" in description
        self._cleaning = False
        if self._grown:
            note(f"cleancut: {path} was converted to the cluster in {description['grown_into']}; showing old data")

    @functools.cached_property
    def runs(self) -> bool:
        """Whether the program runs."""
        try:
            api_socket.connect(self.path).close()
        except FileNotFoundError, ConnectionRefusedError:
            return False
        return True

    @functools.cached_property
    def places(self) -> tuple[ApiAddress, ...]:
        """The API address: the program's socket, or an in-process server if the program is stopped."""
        if not self.runs:
            return self.serve_stored()
        return (ApiAddress(host=str(self.path), port=0, connect=functools.partial(api_socket.connect, self.path)),)

    def serve_stored(self) -> tuple[ApiAddress, ...]:
        """Serve the API from the folder's files, in this process."""
        return (ApiAddress(host=str(self.path), port=0, connect=serve_here(self.path, cleaning=self._cleaning)),)

    @property
    def logs(self) -> Path:
        """The directory that contains the participants' folders."""
        return local_root(self.path / LOCAL_NAME, self._cluster)

    def ledger(self) -> Ledger:
        """Read the coordinator's ledger from its journal."""
        from coordinator.runtime.embedded.journal import LedgerJournal

        with closing(LedgerJournal(self.path, self._cluster, writable=False)) as journal:
            return journal.ledger

    def lead(self) -> None:
        """If the program is stopped, take its lock and act as its coordinator. Call this before the first request."""
        if self.runs or self._grown:
            return
        lock = FolderLock(self.path)
        # A program that is waiting for disk space at startup takes the lock briefly on each attempt.
        end = time.monotonic() + 2
        while not lock.acquire():
            if time.monotonic() > end:
                raise ConfigError("--dir", f"{self.path} is in use by {lock.holder}, which does not answer; try again")
            time.sleep(0.05)
        click.get_current_context().call_on_close(lock.release)
        self._cleaning = True

    def last_program(self) -> LastProgram | None:
        """The code that ran last, as if this Python ran it; None: it is not known."""
        from msgspec.structs import replace

        from protocol.restore.last_program import read_last_program
        from protocol.values.pickles import THIS_PYTHON

        last = read_last_program(self.path)
        return (
            None
            if last is None
            else replace(last, codes=tuple(replace(code, python=THIS_PYTHON) for code in last.codes))
        )


def serve_here(
    folder: Path, *, cleaning: bool = False, ledger: Ledger | None = None, described: Mapping[str, Any] | None = None
) -> Callable[[], socket.socket]:
    """`serve` a folder. See `FolderService`."""
    from coordinator.runtime.embedded.service import FolderService

    service = FolderService(folder.absolute(), writable=cleaning, cleaning=cleaning, ledger=ledger, described=described)

    async def begin() -> None:
        if cleaning:
            service.coordinator.lead()

    return serve(service, begin)


def serve(
    service: FolderService | StoppedService, begin: Callable[[], Coroutine[Any, Any, None]]
) -> Callable[[], socket.socket]:
    """Serve an API in this process until the command ends, and return what connects to it."""
    from coordinator.runtime.embedded.loop_thread import LoopThread
    from coordinator.runtime.http import command_log

    # The command reports refusals itself. Without a handler, logging would print them a second time.
    command_log.log.addHandler(logging.NullHandler())
    thread = LoopThread()
    context = click.get_current_context()
    context.call_on_close(thread.close)
    context.call_on_close(lambda: thread.submit(service.close()).result())
    thread.submit(begin()).result()
    api = thread.submit(service.api()).result()

    def connect() -> socket.socket:
        ours, theirs = socket.socketpair()
        thread.submit(thread.loop.connect_accepted_socket(api, theirs)).result()
        return ours

    return connect
