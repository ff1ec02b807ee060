"""Lets the offline store tools (archive, copy) run in the simulator, with in-memory files and no threads."""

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
    """An in-memory archive file."""

    def fileno(self) -> int:
        """Return the file itself as a fake descriptor, which is valid only within `without_files_and_threads`."""
        return cast("int", self)


class Keyring:
    """A fake keyring file that contains `keys`, newest last."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        file = SimpleNamespace(exists=lambda: True, stat=lambda: SimpleNamespace(st_mode=0o600), open=self._open)
        self.path = cast("Path", file)

    def _open(self, _mode: str) -> io.BytesIO:
        return io.BytesIO("".join(f"{key.hex()}\n" for key in self.keys).encode())


class _InlineExecutor(Executor):
    def submit(self, work: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:  # noqa: ANN401 - the work's own
        future: Future[Any] = Future()
        future.set_result(work(*arguments, **named))
        return future


def _pread(file: MemoryFile, length: int, offset: int) -> bytes:
    return bytes(file.getbuffer()[offset : offset + length])


@contextmanager
def without_files_and_threads() -> Iterator[None]:
    """Patch archives to read from a `MemoryFile`, and copies to run sequentially."""
    patcher = Patcher()
    try:
        patcher.method(archive, "os", lambda _: SimpleNamespace(pread=_pread))
        patcher.method(copy, "ThreadPoolExecutor", lambda _: lambda _threads: _InlineExecutor())
        yield
    finally:
        patcher.undo()
