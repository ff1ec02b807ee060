"""The machine of an operator who works on a store offline: its files are in memory, and it has one thread."""

from __future__ import annotations

import io
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from protocol.offline import archive, copy
from simulations.world.patcher import Patcher

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path


class MemoryFile(io.BytesIO):
    """A file for an archive."""

    def fileno(self) -> int:
        """The file stands for its own descriptor, which only `without_files_and_threads` can read from."""
        return cast("int", self)


class Keyring:
    """A keyring file with these `keys`, the newest last."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        file = SimpleNamespace(exists=lambda: True, stat=lambda: SimpleNamespace(st_mode=0o600), open=self._open)
        self.path = cast("Path", file)

    def _open(self, _mode: str) -> io.BytesIO:
        return io.BytesIO("".join(f"{key.hex()}\n" for key in self.keys).encode())


class _AtOnce(Executor):
    def submit(self, work: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:  # noqa: ANN401 - the work's own
        future: Future[Any] = Future()
        future.set_result(work(*arguments, **named))
        return future


def _pread(file: MemoryFile, length: int, offset: int) -> bytes:
    return bytes(file.getbuffer()[offset : offset + length])


@contextmanager
def without_files_and_threads() -> Iterator[None]:
    """Let archives read a `MemoryFile`, and copies do one object after the other."""
    patcher = Patcher()
    try:
        patcher.method(archive, "os", lambda _: SimpleNamespace(pread=_pread))
        patcher.method(copy, "ThreadPoolExecutor", lambda _: lambda _threads: _AtOnce())
        yield
    finally:
        patcher.undo()
