"""Stores workspace saves between epochs, in immutable files (*pages*) beside the participant's log.

A page is named ``<hash of the agent>-<epoch>-<incarnation>-<session>-<number>``, using the newest started epoch. It
contains the header size (4 bytes), the `PageHeader`, and the concatenated blobs. The last two are checksummed zstd
frames, encrypted if the store is.

Bulk content is in *content pages*, which belong to no agent, so that several can use them. An agent does so by a
*link*: an empty page of its own, whose name ends with the content page's. A content page goes with its last link.
"""

from __future__ import annotations

import itertools
import re
import threading
from collections import Counter
from compression import zstd
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec
from blake3 import blake3

from participant.runtime.persistence.disk.folder import store_error
from protocol.epochs.manifest import EditedPath, FileChange, Replaced
from protocol.epochs.shelves import listed
from protocol.errors import ObjectCorrupt
from protocol.limits import DECOMPRESSED_BYTES_MAX, KIB, SHARED_BLOBS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.ids import Digest
    from protocol.ports import ObjectStore
    from protocol.storage.encrypted import EncryptedStore
    from protocol.system.files import Files

_NAME: Final = re.compile(r"([0-9a-f]{32})-(\d+)-(\d+)-(\d+)-(\d+)(?:-(.+))?")
_NO_OWNER: Final = "0" * 32
_SHARED_BYTES_MIN: Final = 64 * KIB
"""Less content is not worth the extra file of a link."""
_INDEXED_AT_START: Final = 256
"""Number of recent content pages that a new process indexes for deduplication."""
_OPTIONS: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.checksum_flag: 1,
}


class Page(NamedTuple):
    """The parsed name of a page."""

    owner: str
    epoch: int
    incarnation: int
    session: int
    number: int
    target: str = ""
    """For a link, the name of its content page."""

    def __str__(self) -> str:
        return "-".join(map(str, self)).removesuffix("-")

    @classmethod
    def parse(cls, name: str) -> Page | None:
        """None if this is not the name of a page."""
        match = _NAME.fullmatch(name)
        if match is None:
            return None
        return cls(match[1], int(match[2]), int(match[3]), int(match[4]), int(match[5]), match[6] or "")

    @property
    def content(self) -> Page:
        """The page that has the blobs."""
        return Page.parse(self.target) or self


class PageHeader(msgspec.Struct, omit_defaults=True):
    """A page's header: its blob index and journal entries."""

    agent: str
    blobs: list[tuple[bytes, int]] = []
    """See `protocol.epochs.shelves.listed`."""
    changes: list[FileChange] = []
    replaced: list[Replaced] = []
    edits: list[EditedPath] = []
    key: str = ""
    """For a content page, the id of its encryption key. A page with an old key gets no new links, so it expires."""


class Pages:
    """All pages of one participant. Any thread may call it. It blocks, and raises `StoreError`.

    Args:
        files: Opens the folder that holds the pages.
        store: The cluster's store. If it is encrypted, pages use its keys.
        now: Returns the newest epoch, the incarnation and the session. Raises if this process may no longer write.
    """

    def __init__(self, files: Callable[[], Files], store: ObjectStore, now: Callable[[], tuple[int, int, int]]) -> None:
        self._files = files
        self._now = now
        self._cipher = cast("EncryptedStore", store) if getattr(store, "encrypted", False) else None
        self._lock = threading.RLock()
        self._owned: dict[str, set[Page]] | None = None
        self._numbers = itertools.count()
        self._sharing = threading.Lock()
        """Keeps a content page from being deleted while it gets a link."""
        self._content: dict[bytes, Page] | None = None
        """The content page of each recent blob, by its hash."""

    def of(self, agent: str) -> list[Page]:
        """Return an agent's pages, oldest first."""
        with self._lock:
            return sorted(self._listed().get(_owner(agent), ()))

    def all(self) -> list[Page]:
        """Return the pages of all agents, excluding content pages."""
        with self._lock:
            return sorted(page for pages in self._listed().values() for page in pages if page.owner != _NO_OWNER)

    def add(self, head: PageHeader, blobs: dict[Digest, bytes]) -> dict[Page, PageHeader]:
        """Write a head and blobs, durably. Returns the agent's new pages, as `head` would read them."""
        rest = dict(zip(listed(blobs.items()), blobs.values(), strict=True))
        added = {}
        if sum(size for _, size in rest) >= _SHARED_BYTES_MIN:
            with self._sharing:
                for content, index in self._share(rest):
                    link = self._create(_owner(head.agent), PageHeader(head.agent), b"", str(content))
                    added[link] = PageHeader(head.agent, index)
        if rest or head.changes or head.replaced or head.edits:
            head.blobs = list(rest)
            added[self._create(_owner(head.agent), head, b"".join(rest.values()))] = head
        return added

    def _share(self, rest: dict[tuple[bytes, int], bytes]) -> Iterator[tuple[Page, list[tuple[bytes, int]]]]:
        """Find or write content pages, and take their blobs out of `rest`. Yields each page with its index."""
        known = self._content_index()
        key = self._cipher.current_key() if self._cipher else ""
        overlaps: Counter[Page] = Counter()
        for name, size in rest:
            if name in known:
                overlaps[known[name]] += size
        for page, overlap in overlaps.items():
            if overlap < _SHARED_BYTES_MIN:
                continue
            with suppress(ObjectCorrupt):
                head = self.head(page)
                # A link keeps the whole page. Reading it also proves that it is intact.
                if head.key == key and 8 * overlap >= len(self.blobs(page)):
                    for blob in head.blobs:
                        rest.pop(blob, None)
                    yield page, head.blobs
        if sum(size for _, size in rest) >= _SHARED_BYTES_MIN:
            index = list(rest)
            page = self._create(_NO_OWNER, PageHeader("", index, key=key), b"".join(rest.values()))
            _remember(known, page, index)
            rest.clear()
            yield page, index

    def _content_index(self) -> dict[bytes, Page]:
        if self._content is None:
            with self._lock:
                pages = sorted(self._listed().get(_NO_OWNER, ()))
            self._content = {}
            for page in pages[-_INDEXED_AT_START:]:
                with suppress(ObjectCorrupt):
                    _remember(self._content, page, self.head(page).blobs)
        return self._content

    def _create(self, owner: str, head: PageHeader, blobs: bytes, target: str = "") -> Page:
        with self._lock:
            owned = self._listed()
        page = Page(owner, *self._now(), next(self._numbers), target)
        header = self._sealed(f"{page}.head", msgspec.msgpack.encode(head))
        with self._opened("put", page) as files:
            files.create(str(page), b"".join((len(header).to_bytes(4), header, self._sealed(str(page), blobs))))
        with self._lock:
            owned.setdefault(page.owner, set()).add(page)
        return page

    def head(self, page: Page) -> PageHeader:
        """Read a head. That of a link lists the blobs of its content page."""
        with self._opened("get", page) as files:
            data = files.read_head(str(page), 4 * KIB)
            end = 4 + min(int.from_bytes(data[:4]), DECOMPRESSED_BYTES_MAX)
            data = data if end <= len(data) else files.read_head(str(page), end)
            head = msgspec.msgpack.decode(self._plain(f"{page}.head", data[4:end]), type=PageHeader)
        if page.target:
            head.blobs = self.head(page.content).blobs
        return head

    def blobs(self, page: Page) -> bytes:
        """Read a page's concatenated blobs, following a link."""
        page = page.content
        with self._opened("get", page) as files:
            data = files.read(str(page))
            return self._plain(str(page), data[4 + int.from_bytes(data[:4]) :])

    def remove(self, pages: Iterable[Page]) -> None:
        """Delete these pages, and any content page that is left without a link."""
        self._now()  # Raises if this process may no longer write.
        self._delete(list(pages))
        with self._sharing:
            with self._lock:
                unlinked = self._listed().get(_NO_OWNER, set()) - {page.content for page in self.all()}
            self._delete(sorted(unlinked))

    def _delete(self, gone: list[Page]) -> None:
        if not gone:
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
                pages = [page for page in map(Page.parse, files.names()) if page]
            self._numbers = itertools.count(max((page.number for page in pages), default=0) + 1)
            self._owned = {}
            for page in pages:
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
            raise zstd.ZstdError("a compressed page of workspace data is truncated or too large")
        return data


class PagesToErase(NamedTuple):
    """An agent's pages, and the content pages that no other page links to."""

    owned: list[Page]
    unlinked: list[Page]

    def names(self) -> list[str]:
        """Return the names of all these files."""
        return [str(page) for page in (*self.owned, *self.unlinked)]


def pages_to_erase(names: Iterable[str], agents: Iterable[str], before: int | None) -> PagesToErase:
    """Select from a folder's files what agents saved before an epoch started, or at any time if that is None."""
    pages = {page for page in map(Page.parse, names) if page}
    owners = set(map(_owner, agents))
    owned = {page for page in pages if page.owner in owners and (before is None or page.epoch < before)}
    contents = {page for page in pages if page.owner == _NO_OWNER}
    linked = {page.content for page in pages - owned - contents}
    return PagesToErase(sorted(owned), sorted(contents - linked))


def _remember(known: dict[bytes, Page], page: Page, index: list[tuple[bytes, int]]) -> None:
    known.update((name, page) for name, _ in index)
    for name in list(itertools.islice(known, max(0, len(known) - SHARED_BLOBS_MAX))):
        del known[name]


def _owner(agent: str) -> str:
    return blake3(agent.encode()).hexdigest(16)
