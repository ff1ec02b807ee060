"""A store in a package of its own: `pip install examples/stores`, then `cleancut store test fsspec-file:///tmp/try`."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import fsspec

from cleancut import ObjectConflict, ObjectCorrupt, ObjectMissing, PutResult, StoreError
from cleancut.stores import check_key, check_prefix


class FsspecStore:
    """Any file system of fsspec. Good for copies only: fsspec has no fsync, and a reader may see half of a write."""

    atomic_replace = False

    def __init__(self, url: str, cluster: str, *, writable: bool) -> None:
        self.url, self.cluster = url, cluster
        self.files, root = fsspec.url_to_fs(url.removeprefix("fsspec-"))
        self.root = f"{root.rstrip('/')}/{cluster}/"

    def write(self, path: str, data: bytes, *, overwrite: bool) -> None:
        self.files.makedirs(path.rpartition("/")[0], exist_ok=True)
        with self.files.open(path, "wb" if overwrite else "xb") as file:
            file.write(data)

    def put(self, key: str, data: bytes) -> PutResult:
        with self._path("put", key) as path:
            try:
                self.write(path, data, overwrite=False)
            except FileExistsError:
                if self.files.cat_file(path) != data:
                    raise ObjectConflict("put", key, "it holds other bytes already") from None
                return PutResult.ALREADY_THERE
        return PutResult.CREATED

    def replace(self, key: str, data: bytes) -> None:
        with self._path("replace", key) as path:
            self.write(path, data, overwrite=True)

    def get(self, key: str, *, size_max: int) -> bytes:
        if self.size(key) > size_max:
            raise ObjectCorrupt("get", key, f"it has more than {size_max} bytes")
        with self._path("get", key) as path:
            return self.files.cat_file(path)

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        if offset + length > self.size(key):
            raise ObjectCorrupt("get", key, f"it has fewer than {offset + length} bytes")
        with self._path("get", key) as path:
            return self.files.cat_file(path, offset, offset + length) if length else b""

    def size(self, key: str) -> int:
        with self._path("get", key) as path:
            return self.files.size(path)

    def list(self, prefix: str) -> Iterator[str]:
        folder = self.root + check_prefix(prefix).rpartition("/")[0]
        paths = []
        with _errors("list", prefix), suppress(FileNotFoundError):
            paths = self.files.find(folder, on_error="raise")
        keys = (path.removeprefix(self.root) for path in paths)
        return iter(sorted(key for key in keys if key.startswith(prefix) and not key.startswith(".")))

    def delete(self, key: str) -> None:
        with self._path("delete", key) as path, suppress(FileNotFoundError):
            self.files.rm_file(path)

    @contextmanager
    def _path(self, operation: str, key: str) -> Iterator[str]:
        with _errors(operation, key):
            yield self.root + check_key(operation, key)


@contextmanager
def _errors(operation: str, key: str) -> Iterator[None]:
    try:
        yield
    except (OSError, RuntimeError) as error:
        if operation == "get" and isinstance(error, FileNotFoundError):
            raise ObjectMissing(operation, key, "no such file") from None
        raise StoreError(operation, key, str(error), definite=operation in {"get", "list"}) from error
