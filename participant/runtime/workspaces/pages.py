"""The files beside a participant's log that have what its workspaces have saved. A *page* belongs to one agent, and never changes.

Its name is ``<hash of the agent>-<epoch>-<incarnation>-<session>-<number>``, with the newest epoch that had begun. Its bytes are the
size of the head in 4 bytes, the `Head`, and the blobs joined. Both are zstd frames with a checksum, encrypted if the store is.
"""

from __future__ import annotations

import itertools
import re
import sys
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec
from blake3 import blake3

from participant.runtime.disk.folder import store_error
from protocol.epochs.manifest import FileChange, Replaced
from protocol.errors import ObjectCorrupt
from protocol.limits import DECOMPRESSED_BYTES_MAX, KIB

if sys.version_info < (3, 14):
    from backports import zstd
else:
    from compression import zstd

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.ports import ObjectStore
    from protocol.storage.encrypted import EncryptedStore
    from protocol.system.files import Files

_NAME: Final = re.compile(r"([0-9a-f]{32})-(\d+)-(\d+)-(\d+)-(\d+)")
_OPTIONS: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.checksum_flag: 1,
}


class Page(NamedTuple):
    """The parts of a name."""

    owner: str
    epoch: int
    incarnation: int
    session: int
    number: int

    def __str__(self) -> str:
        return "-".join(map(str, self))


class Head(msgspec.Struct, omit_defaults=True):
    """What a page holds."""

    agent: str
    blobs: list[tuple[bytes, int]] = []
    """See `protocol.epochs.shelves.listed`."""
    changes: list[FileChange] = []
    replaced: list[Replaced] = []


class Pages:
    """All pages of one participant. Any thread may call it. It blocks, and raises `StoreError`.

    Args:
        files: Opens their folder.
        store: Says whether they are encrypted.
        now: The newest epoch, the incarnation and the session. It raises if this process may not write any more.
    """

    def __init__(self, files: Callable[[], Files], store: ObjectStore, now: Callable[[], tuple[int, int, int]]) -> None:
        self._files, self._now = files, now
        self._cipher = cast("EncryptedStore", store) if getattr(store, "encrypted", False) else None
        self._lock = threading.RLock()
        self._owned: dict[str, set[Page]] | None = None
        self._numbers = itertools.count()

    def of(self, agent: str) -> list[Page]:
        """Those of one agent, the oldest first."""
        with self._lock:
            return sorted(self._listed().get(_owner(agent), ()))

    def all(self) -> list[Page]:
        """Those of all agents."""
        with self._lock:
            return sorted(page for pages in self._listed().values() for page in pages)

    def add(self, head: Head, blobs: bytes) -> Page:
        """Write one, durably."""
        with self._lock:
            owned = self._listed()
        page = Page(_owner(head.agent), *self._now(), next(self._numbers))
        first = self._sealed(f"{page}.head", msgspec.msgpack.encode(head))
        with self._opened("put", page) as files:
            files.create(str(page), b"".join((len(first).to_bytes(4), first, self._sealed(str(page), blobs))))
        with self._lock:
            owned.setdefault(page.owner, set()).add(page)
        return page

    def head(self, page: Page) -> Head:
        """Read a head."""
        with self._opened("get", page) as files:
            data = files.read_head(str(page), 4 * KIB)
            end = 4 + min(int.from_bytes(data[:4]), DECOMPRESSED_BYTES_MAX)
            data = data if end <= len(data) else files.read_head(str(page), end)
            return msgspec.msgpack.decode(self._plain(f"{page}.head", data[4:end]), type=Head)

    def blobs(self, page: Page) -> bytes:
        """Read the rest."""
        with self._opened("get", page) as files:
            data = files.read(str(page))
            return self._plain(str(page), data[4 + int.from_bytes(data[:4]) :])

    def remove(self, pages: Iterable[Page]) -> None:
        """Delete some."""
        self._now()
        if not (gone := list(pages)):
            return
        with self._opened("delete", gone[0]) as files:
            files.remove(map(str, gone))
        with self._lock:
            owned = self._listed()
            for page in gone:
                owned.setdefault(page.owner, set()).discard(page)
                if not owned[page.owner]:
                    del owned[page.owner]

    def _listed(self) -> dict[str, set[Page]]:
        if self._owned is None:
            with self._opened("list", "") as files:
                found = [
                    Page(each[1], *map(int, each.groups()[1:])) for each in map(_NAME.fullmatch, files.names()) if each
                ]
            self._numbers, self._owned = itertools.count(max((page.number for page in found), default=0) + 1), {}
            for page in found:
                self._owned.setdefault(page.owner, set()).add(page)
        return self._owned

    @contextmanager
    def _opened(self, operation: str, page: object) -> Iterator[Files]:
        files = self._files()
        try:
            yield files
        except (FileNotFoundError, zstd.ZstdError, msgspec.MsgspecError) as error:
            raise ObjectCorrupt(operation, f"{files.where}/{page}", str(error)) from None
        except OSError as error:
            raise store_error(operation, f"{files.where}/{page}", error) from error

    def _sealed(self, name: str, data: bytes) -> bytes:
        data = zstd.compress(data, options=_OPTIONS)
        return data if self._cipher is None else self._cipher.encrypt(name, data)

    def _plain(self, name: str, stored: bytes) -> bytes:
        frame = zstd.ZstdDecompressor()
        data = frame.decompress(
            stored if self._cipher is None else self._cipher.plain(name, stored), DECOMPRESSED_BYTES_MAX
        )
        if not frame.eof:
            raise zstd.ZstdError("it is cut short, or too large")
        return data


def _owner(agent: str) -> str:
    return blake3(agent.encode()).hexdigest(16)
