"""An object store in a bucket of S3, Google Cloud Storage or Azure.

Rules:
    * A put is one conditional write. Unless the response is "created", the object is read back: the same bytes mean
      success, other bytes a conflict, and no object a retry. This handles lost responses, duplicate requests and S3's
      409.
    * A failed write or delete may still take effect later, so its error has ``definite=False``.
    * An object counts as missing only if the bucket exists. A 404 from a gateway, or for the bucket, must not look like
      a corrupt epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from protocol.errors import ObjectConflict, ObjectCorrupt, ObjectMissing, ObjectTooLarge
from protocol.ids import ClusterName
from protocol.limits import MIB
from protocol.ports import PutResult
from protocol.storage.bucket_client import BucketClient, Client, RequestFailed
from protocol.storage.names import SEGMENT, check_key, check_prefix
from protocol.storage.remote_reads import RemoteReads

_NO_OBJECT: Final = frozenset({"NoSuchKey", "BlobNotFound"})
_PAGE_KEYS: Final = 1000


class BucketStore:
    """Objects of one cluster below ``<prefix>/<cluster>/``, laid out as in a folder. Thread safe."""

    def __init__(self, client: BucketClient, cluster: ClusterName) -> None:
        self._client = client
        self._cluster = cluster
        self.distant = RemoteReads()

    @property
    def url(self) -> str:
        """The URL with which a user opens this store."""
        return self._client.url

    @property
    def cluster(self) -> ClusterName:
        """The cluster whose objects it holds."""
        return self._cluster

    @property
    def limits_rewrites(self) -> bool:
        """Whether a name may be written only once a second, as at Google. R2 shows that by throttling a request."""
        return self.url.startswith("gs://") or self._client.was_throttled

    def put(self, key: str, data: bytes) -> PutResult:
        """Create an object. After a lost answer the result is `ALREADY_THERE`."""
        return self._client.retrying(partial(self._create, key, self._path("put", key), bytes(data)))

    def replace(self, key: str, data: bytes) -> None:
        """Replace an object atomically."""
        path = self._path("replace", key)
        self._change("replace", key, lambda client: client.put(path, data, use_multipart=False), sends=len(data))

    def delete(self, key: str) -> None:
        """Remove an object; a missing one is fine."""
        path = self._path("delete", key)
        try:
            self._change("delete", key, lambda client: client.delete(path))
        except RequestFailed as failure:
            if not self._is_missing(key, failure):
                raise

    def get(self, key: str, *, size_max: int) -> bytes:
        """The whole object."""
        path = self._path("get", key)

        def download(client: Client) -> bytes:
            answer = client.get(path)
            if answer.meta["size"] > size_max:
                raise ObjectTooLarge.of(key, answer.meta["size"], size_max)
            return bytes(answer.bytes())

        return self._read(key, download)

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Exactly `length` bytes from `offset`."""
        assert offset >= 0, "a range begins in the object"
        assert length >= 0, "a range has a length"
        path = self._path("get", key)
        data = b""
        if length and offset + length < 2**53:
            try:
                data = self._read(key, lambda client: bytes(client.get_range(path, start=offset, length=length)))
            except RequestFailed as failure:
                if failure.status != 416:
                    raise
            if len(data) == length:
                return data
        size = self.size(key)
        if offset + length > size:
            raise ObjectCorrupt("get", key, f"{size} bytes are stored, too few to read {length} at offset {offset}")
        if length:
            raise RequestFailed("get", key, f"{self.url} sent {len(data)} of {length} bytes that it has")
        return data

    def size(self, key: str) -> int:
        """Bytes of an object."""
        path = self._path("get", key)
        return self._read(key, lambda client: client.head(path)["size"])

    def list(self, prefix: str) -> Iterator[str]:
        """Keys that begin with `prefix`, sorted."""
        return (key for key, _ in self.list_sizes(prefix))

    def list_sizes(self, prefix: str) -> Iterator[tuple[str, int]]:
        """Like `list`, with each object's size. Names that are not valid keys are skipped."""
        base = f"{self._cluster}/"
        folder = base + check_prefix(prefix).rpartition("/")[0]

        def read(client: Client) -> dict[str, int]:
            pages = client.list(folder, chunk_size=_PAGE_KEYS)
            return {entry["path"]: entry["size"] for page in pages for entry in page}

        listing = self._client.listing(prefix, folder, read, one_level=False)
        sizes = {path.removeprefix(base): size for path, size in listing.items()}
        # Not every server sorts.
        keys = sorted(key for key in sizes if key.startswith(prefix) and all(map(SEGMENT.fullmatch, key.split("/"))))
        return ((key, sizes[key]) for key in keys)

    def _path(self, operation: str, key: str) -> str:
        return f"{self._cluster}/{check_key(operation, key)}"

    def _create(self, key: str, path: str, data: bytes) -> PutResult:
        once = partial(self._client.once, "put", key)
        try:
            once(lambda client: client.put(path, data, mode="create", use_multipart=False), sends=len(data))
        except RequestFailed as failure:
            refused = failure.status in {304, 412}
            if failure.status == 429 or not (refused or failure.transient):
                raise
            try:
                same = once(lambda client: _holds(client, path, data))
            except RequestFailed as unread:
                if unread.status != 404:
                    raise (unread if refused else failure) from None
                if refused:
                    raise RequestFailed(
                        "put", key, "the object existed, but was deleted concurrently", definite=False
                    ) from None
                raise failure from None
            if not same:
                raise ObjectConflict("put", key, f"{self.url}/{path} already holds different content") from None
            return PutResult.ALREADY_THERE
        return PutResult.CREATED

    def _change(self, operation: str, key: str, request: Callable[[Client], object], *, sends: int = 0) -> None:
        # If a second try succeeded, the caller would not learn that the first one may still arrive.
        self._client.retrying(lambda: self._client.once(operation, key, request, sends=sends), unanswered=False)

    def _read[T](self, key: str, request: Callable[[Client], T]) -> T:
        try:
            return self._client.retrying(lambda: self._client.once("get", key, request))
        except RequestFailed as failure:
            if self._is_missing(key, failure):
                raise ObjectMissing("get", key, f"no such object: {self.url}/{self._cluster}/{key}") from None
            raise

    def _is_missing(self, key: str, failure: RequestFailed) -> bool:
        if failure.status != 404 or failure.server_code:
            return failure.server_code in _NO_OBJECT
        # The answer to HEAD has no body, so it does not say what was not found. The answer to GET does.
        path = self._path("get", key)
        try:
            self._client.retrying(lambda: self._client.once("get", key, lambda client: client.get(path).meta))
        except RequestFailed as second:
            return second.server_code in _NO_OBJECT
        return False


def folders_in(client: BucketClient) -> list[str]:
    """List the top-level folders under a URL. Each may hold a cluster."""

    def read(store: Client) -> dict[str, int]:
        return dict.fromkeys(store.list_with_delimiter()["common_prefixes"], 0)

    return sorted(filter(SEGMENT.fullmatch, client.listing("", "", read, one_level=True)))


def _holds(client: Client, path: str, data: bytes) -> bool:
    answer = client.get(path)
    if answer.meta["size"] != len(data):
        return False
    offset = 0
    for part in answer.stream(min_chunk_size=MIB):
        if not data.startswith(part, offset):
            return False
        offset += len(part)
    return offset == len(data)
