"""An object store in a folder of HDFS, through ``hdfs-native``.

A reader must never see half of an object. So each is written as a draft, synced and then renamed. A rename is atomic,
and unless it is told to overwrite, it fails if the target exists. That decides between racing writers.

The library's errors have no common base class across its versions, so any `Exception` counts as a failed request.
"""

from __future__ import annotations

import secrets
import time
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import urlsplit

from protocol.advice import install_command
from protocol.errors import ConfigError, ObjectConflict, ObjectCorrupt, ObjectMissing, StoreError
from protocol.limits import BUCKET_BYTES_PER_SECOND_MIN, BUCKET_SILENCE_SECONDS_MAX
from protocol.ports import PutResult
from protocol.storage.names import check_key, check_prefix
from protocol.storage.timeouts import call_with_timeout

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

T = TypeVar("T")

_LISTED_AT_ONCE: Final = 200
_DRAFTS: Final = ".drafts"
_DRAFT_SECONDS_MAX: Final = 86_400
"""An older draft belongs to a writer that has crashed."""


class HdfsStore:
    """Implements `protocol.ports.ObjectStore` for ``hdfs://namenode:port/path``."""

    atomic_replace = False
    """The blocks of a replaced file can vanish under a slow reader."""

    def __init__(self, url: str, cluster: str) -> None:
        try:
            from hdfs_native import Client
        except ImportError:
            raise ConfigError("store", f"{url} needs hdfs-native: {install_command('hdfs')}") from None
        self.url = url
        self.cluster = cluster
        self._has_removed_drafts = False
        try:
            parts = urlsplit(url)
            self._root = f"{parts.path.rstrip('/')}/{cluster}/"
            self._client: Any = Client(f"hdfs://{parts.netloc}" if parts.netloc else None)
        except Exception as error:  # noqa: BLE001 - see the module's docstring
            raise ConfigError("store", f"{url}: {error}. Write hdfs://namenode:8020/path") from None

    def put(self, key: str, data: bytes) -> PutResult:
        return self._request("put", key, partial(self._create, key, data), size=len(data))

    def _create(self, key: str, data: bytes, path: str) -> PutResult:
        try:
            self._write(path, data, overwrite=False)
        except FileExistsError:
            with self._client.read(path) as file:
                if len(file) != len(data) or file.readall() != data:
                    raise ObjectConflict("put", key, "it holds other bytes already") from None
            return PutResult.ALREADY_THERE
        return PutResult.CREATED

    def replace(self, key: str, data: bytes) -> None:
        self._request("replace", key, partial(self._write, data=data, overwrite=True), size=len(data))

    def get(self, key: str, *, size_max: int) -> bytes:
        file = self._request("get", key, self._client.read)
        with file:
            if len(file) > size_max:
                raise ObjectCorrupt("get", key, f"it has more than {size_max} bytes")
            return bytes(self._request("get", key, lambda _: file.readall(), size=len(file)))

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        with self._request("get", key, self._client.read) as file:
            if offset + length > len(file):
                raise ObjectCorrupt("get", key, f"it has fewer than {offset + length} bytes")
            if not length:
                return b""
            return bytes(self._request("get", key, lambda _: file.read_range(offset, length), size=length))

    def size(self, key: str) -> int:
        return int(self._request("get", key, self._client.get_file_info).length)

    def list(self, prefix: str) -> Iterator[str]:
        folder = self._root + check_prefix(prefix).rpartition("/")[0]
        files = self._files_in(folder.rstrip("/"))
        keys = []
        with _store_errors("list", prefix):
            # The limit is for each page, since a large store has many.
            while page := call_with_timeout(lambda: [*islice(files, _LISTED_AT_ONCE)], BUCKET_SILENCE_SECONDS_MAX):
                keys += [file.path.removeprefix(self._root) for file in page]
        return iter(sorted(key for key in keys if key.startswith(prefix) and not key.startswith(".")))

    def delete(self, key: str) -> None:
        self._request("delete", key, self._client.delete)

    def _files_in(self, folder: str) -> Iterator[Any]:
        with suppress(FileNotFoundError):  # folders are never deleted, so only this one can be missing
            yield from (entry for entry in self._client.list_status(folder, recursive=True) if not entry.isdir)

    def _write(self, path: str, data: bytes, *, overwrite: bool) -> None:
        self._remove_old_drafts()
        draft = f"{self._root}{_DRAFTS}/{secrets.token_hex(8)}"
        self._client.mkdirs(path.rpartition("/")[0], permission=0o700, create_parent=True)
        try:
            with self._client.create(draft) as file:
                if data:
                    file.write(data)
                    self._sync(file)
            self._client.rename(draft, path, overwrite=overwrite)
        except Exception:
            with suppress(Exception):
                self._client.delete(draft)
            raise

    def _sync(self, file: Any) -> None:  # noqa: ANN401 - of the optional library
        try:
            file.hsync()
        except Exception as error:
            if "erasure-coded" not in str(error):  # the library has no class or field for it
                raise
            drafts = self._root + _DRAFTS
            raise OSError(
                f"{drafts} has an erasure-coding policy, so HDFS cannot sync its files to disk. Make the store's "
                f"folder replicated: hdfs ec -setPolicy -replicate -path {self._root.rstrip('/')}"
            ) from None

    def _remove_old_drafts(self) -> None:
        if self._has_removed_drafts:
            return
        self._client.mkdirs(self._root + _DRAFTS, permission=0o700, create_parent=True)
        for draft in self._files_in(self._root + _DRAFTS):
            if draft.modification_time / 1000 < time.time() - _DRAFT_SECONDS_MAX:
                self._client.delete(draft.path)
        self._has_removed_drafts = True

    def _request(self, operation: str, key: str, work: Callable[[str], T], *, size: int = 0) -> T:
        """Call `work` with the key's path, within the time that a bucket gets. The client has no limit of its own."""
        path = self._root + check_key(operation, key)
        seconds = BUCKET_SILENCE_SECONDS_MAX + size / BUCKET_BYTES_PER_SECOND_MIN
        with _store_errors(operation, key):
            return call_with_timeout(partial(work, path), seconds)


@contextmanager
def _store_errors(operation: str, key: str) -> Iterator[None]:
    try:
        yield
    except StoreError:
        raise
    except Exception as error:
        if operation == "get" and isinstance(error, FileNotFoundError):
            raise ObjectMissing(operation, key, "no such file") from None
        raise StoreError(operation, key, str(error), definite=operation in {"get", "list"}) from error
