"""An object store in a folder: create-only, durable when `put` returns, never half an object under a key.

Theory of a put (the order is the point; I12, I13, I18)::

    open the folders one by one, without following links; create what is missing and fsync its parent
    create .tmp-<pid>-<random>  (O_EXCL, 0600, in the same folder)
    write all of it; fsync it; close it                   -> the bytes are durable, under no key
    link it to its key (fails if the key exists)          -> visible, whole
    unlink the temporary name; fsync the folder           -> the name is durable

A crash before the link leaves nothing but a temporary file, which no listing shows; a crash after it leaves the whole
object. Where the file system has no hard links, a rename under the folder's lock takes the link's place. That lock
holds on one host only (`protocol.storage.probe`).

Rules:
    * A failed fsync is final for its file: the kernel may have marked the lost pages clean, and a second fsync would
      "succeed" (Rebello et al. 2020). The temporary file goes away; only another put, into a new file, can help. If the
      fsync of the folder failed after the link, the object may or may not outlive a power cut: the error says
      ``definite=False``, and the next put of that key rewrites it.
    * If a key has the same bytes already, file and folder are made durable before `ALREADY_THERE` is answered: the
      process that wrote them may have died before its fsync. The same holds for a folder that is there already. Its
      fsync may also have failed, and then a second fsync would "succeed" and write nothing. So the folder is changed
      first, and the next fsync must write its names.
    * Every error carries errno and path. Nothing is cached that would outlive its cause: when the disk has room again,
      or the folder is mounted again, the next call works.

It cannot notice a file system that lies about fsync.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from protocol.errors import ConfigError, ObjectConflict, ObjectCorrupt, ObjectMissing, StoreError
from protocol.ids import ClusterName
from protocol.limits import MIB
from protocol.ports import PutResult
from protocol.storage.names import SEGMENT, check_key, check_prefix
from protocol.storage.system import NO_LINKS, SystemCalls

_STEP_BYTES: Final = MIB
"""Written, read and compared in steps of this size."""
_AHEAD_BYTES: Final = MIB
"""After a read of this size the kernel is asked to read ahead. A pack is opened for each range, so the kernel does not
see by itself that the ranges follow each other."""
_NOT_A_FOLDER: Final = frozenset({errno.ELOOP, errno.ENOTDIR})


class FilesystemStore:
    """Objects of one cluster below ``<root>/<cluster>``. Thread safe; several processes may use one folder."""

    def __init__(
        self, root: str | os.PathLike[str], cluster: ClusterName, *, system: SystemCalls | None = None
    ) -> None:
        self._root = os.path.abspath(os.fspath(root))
        self._cluster = cluster
        self._system = system or SystemCalls()
        self._lock = threading.Lock()
        self._durable_folders: set[str] = set()
        """Folders whose names are known to be durable: some hundred at most."""
        self._doubtful: set[str] = set()
        """Keys that are visible but whose fsync failed. The next put rewrites them."""

    @property
    def url(self) -> str:
        """The URL with which a user opens this store."""
        return f"file:{self._root}"

    @property
    def cluster(self) -> ClusterName:
        """The cluster whose objects it holds."""
        return self._cluster

    def path(self, key: str) -> str:
        """Return an object's path, for display and error messages."""
        return os.path.join(self._root, self._cluster, key)

    # --- the port ---------------------------------------------------------------------------------------------------

    def put(self, key: str, data: bytes) -> PutResult:
        """Create an object; durable, name included, on return."""
        folder_path, _, name = check_key("put", key).rpartition("/")
        with self._errors("put", key), self._folder(folder_path, create=True) as folder:
            existing = self._open_existing(name, folder)
            if existing is not None and key not in self._doubtful:
                with self._closing(existing):
                    return self._already_there(key, data, existing, folder)
            if existing is not None:
                with self._closing(existing):
                    self._compare(key, data, existing)
            return self._create(key, name, data, folder, replace=existing is not None)

    def replace(self, key: str, data: bytes) -> None:
        """Replace an object atomically; durable, name included, on return."""
        folder_path, _, name = check_key("replace", key).rpartition("/")
        with self._errors("replace", key), self._folder(folder_path, create=True) as folder:
            self._create(key, name, data, folder, replace=True)

    def get(self, key: str, *, size_max: int) -> bytes:
        """The whole object."""
        with self._reading(key) as (descriptor, size):
            if size > size_max:
                raise ObjectCorrupt("get", key, f"the object has {size} bytes; at most {size_max} can be read")
            return self._read(key, descriptor, 0, size)

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Exactly `length` bytes from `offset`."""
        assert offset >= 0, "a range begins in the object"
        assert length >= 0, "a range has a length"
        with self._reading(key) as (descriptor, size):
            # Before any memory is taken for it: the length may come from a hostile index.
            if offset + length > size:
                raise ObjectCorrupt("get", key, f"{size} bytes are stored, too few to read {length} at offset {offset}")
            data = self._read(key, descriptor, offset, length)
            rest = min(size - offset - length, _AHEAD_BYTES)
            if rest and length >= _AHEAD_BYTES // 4:
                with suppress(OSError):
                    self._system.expect(descriptor, offset + length, rest)
            return data

    def size(self, key: str) -> int:
        """Bytes of an object."""
        with self._reading(key) as (_, size):
            return size

    def list(self, prefix: str) -> Iterator[str]:
        """Return the sorted keys with this prefix, skipping temporary files, links and invalid names."""
        folder_path, _, _ = check_prefix(prefix).rpartition("/")
        return self._walk(folder_path, prefix)

    def delete(self, key: str) -> None:
        """Remove an object if it exists. The removal is not synced, so it may be undone by a power failure."""
        folder_path, _, name = check_key("delete", key).rpartition("/")
        with self._errors("delete", key):
            try:
                with self._folder(folder_path) as folder:
                    self._system.unlink(name, folder)
            except FileNotFoundError:
                return

    # --- opening ----------------------------------------------------------------------------------------------------

    def check_openable(self, *, writable: bool) -> None:
        """Fail early if the store cannot be used.

        Args:
            writable: Also create the cluster's folder where it is missing, and try to write.

        Raises:
            ConfigError: The root is missing, is no folder, cannot be read or written. Says what to do.
        """
        try:
            root = self._system.open_root(self._root)
        except OSError as error:
            hint = {
                errno.ENOENT: f"there is no such folder; create it (mkdir -p {self._root}) or mount it first",
                errno.ENOTDIR: "this is not a folder; specify the folder that holds, or is to hold, the store",
                errno.EACCES: "this user may not open it; change its owner or mode",
            }.get(error.errno or 0, error.strerror or str(error))
            raise ConfigError("store", f"{self._root}: {hint}") from None
        try:
            if writable:
                self._check_writable(root)
            else:
                self._check_readable(root)
        finally:
            self._system.close(root)

    def leftovers(self) -> Iterator[tuple[str, int]]:
        """Path and bytes of each temporary file. Its put has crashed, or still runs."""
        with self._errors("list", ""):
            for folder_path in self._folders(""):
                with self._folder(folder_path) as folder:
                    for name, is_folder in sorted(self._system.names(folder)):
                        if is_folder or not name.startswith(".tmp-"):
                            continue
                        with suppress(FileNotFoundError), self._closing(self._system.open_file(name, folder)) as file:
                            yield f"{folder_path}/{name}".lstrip("/"), self._system.status(file).st_size

    def delete_leftover(self, path: str) -> None:
        """Delete one of `leftovers`. If its put still runs, that fails and may be tried again."""
        folder_path, _, name = path.rpartition("/")
        assert name.startswith(".tmp-"), path
        with self._errors("delete", path), suppress(FileNotFoundError), self._folder(folder_path) as folder:
            self._system.unlink(name, folder)

    # --- creating ---------------------------------------------------------------------------------------------------

    def _create(self, key: str, name: str, data: bytes, folder: int, *, replace: bool) -> PutResult:
        system = self._system
        temporary = system.temporary_name()
        file = system.create_file(temporary, folder)
        try:
            with self._closing(file):
                self._write(file, data)
                system.sync(file)
            created = self._make_visible(temporary, name, folder, replace=replace)
        except OSError:
            # Only after an error. When a test lets the process crash, the file must stay, as after a real crash.
            with suppress(OSError):
                system.unlink(temporary, folder)
            raise
        if not created:
            existing = self._open_existing(name, folder)
            if existing is None:
                raise StoreError("put", key, "the key was taken and then deleted while it was being created")
            with self._closing(existing):
                return self._already_there(key, data, existing, folder)
        self._sync_name(key, folder)
        return PutResult.CREATED

    def _write(self, file: int, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            written = self._system.write(file, rest[:_STEP_BYTES])
            if written <= 0:
                raise OSError(errno.EIO, "the kernel wrote nothing and gave no reason")
            rest = rest[written:]

    def _make_visible(self, temporary: str, name: str, folder: int, *, replace: bool) -> bool:
        """Give the finished file its key, and remove the temporary name; False if the key is taken."""
        system = self._system
        if replace:
            system.rename(temporary, name, folder)
            return True
        try:
            system.link(temporary, name, folder)
        except FileExistsError:
            system.unlink(temporary, folder)
            return False
        except OSError as error:
            if error.errno not in NO_LINKS:
                raise
            return self._rename_if_free(temporary, name, folder)
        with suppress(OSError):
            # The object is there. A temporary name that is left over does no harm.
            system.unlink(temporary, folder)
        return True

    def _rename_if_free(self, temporary: str, name: str, folder: int) -> bool:
        # The lock on the folder makes check and rename one step for everybody who uses this class.
        system = self._system
        with self._closing(system.open_folder(".", folder)) as locked:
            system.lock(locked)
            existing = self._open_existing(name, folder)
            if existing is not None:
                system.close(existing)
                system.unlink(temporary, folder)
                return False
            system.rename(temporary, name, folder)
            return True

    def _already_there(self, key: str, data: bytes, existing: int, folder: int) -> PutResult:
        self._compare(key, data, existing)
        try:
            self._system.sync(existing)
        except OSError:
            with self._lock:
                self._doubtful.add(key)
            raise
        self._change(folder)
        self._sync_name(key, folder)
        return PutResult.ALREADY_THERE

    def _change(self, folder: int) -> None:
        """Change a folder, so that the next fsync must write it."""
        name = self._system.temporary_name()
        self._system.close(self._system.create_file(name, folder))
        self._system.unlink(name, folder)

    def _sync_name(self, key: str, folder: int) -> None:
        try:
            self._system.sync(folder)
        except OSError as error:
            with self._lock:
                self._doubtful.add(key)
            reason = f"{error.strerror}: {self.path(key)} is visible, but may not survive a power failure"
            raise StoreError("put", key, reason, errno_name=_name(error), definite=False) from error
        with self._lock:
            self._doubtful.discard(key)

    def _compare(self, key: str, data: bytes, existing: int) -> None:
        size = self._system.status(existing).st_size
        same = size == len(data) and all(
            self._system.read(existing, _STEP_BYTES, offset) == data[offset : offset + _STEP_BYTES]
            for offset in range(0, size, _STEP_BYTES)
        )
        if not same:
            raise ObjectConflict(
                "put", key, f"{self.path(key)} holds different content ({size} bytes stored, {len(data)} to write)"
            )

    # --- reading ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _reading(self, key: str) -> Iterator[tuple[int, int]]:
        folder_path, _, name = check_key("get", key).rpartition("/")
        with self._errors("get", key):
            try:
                with self._folder(folder_path) as folder:
                    file = self._system.open_file(name, folder)
            except FileNotFoundError:
                raise ObjectMissing("get", key, f"no such file: {self.path(key)}", errno_name="ENOENT") from None
            with self._closing(file):
                yield file, self._regular(key, file).st_size

    def _read(self, key: str, descriptor: int, offset: int, length: int) -> bytes:
        parts: list[bytes] = []
        end = offset + length
        while offset < end:
            part = self._system.read(descriptor, end - offset, offset)
            if not part:
                raise ObjectCorrupt("get", key, f"the file ends after {offset} bytes; {end} were expected")
            parts.append(part)
            offset += len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _open_existing(self, name: str, folder: int) -> int | None:
        try:
            file = self._system.open_file(name, folder)
        except FileNotFoundError:
            return None
        try:
            self._regular(name, file)
        except BaseException:
            self._system.close(file)
            raise
        return file

    def _regular(self, key: str, descriptor: int) -> os.stat_result:
        status = self._system.status(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise ObjectCorrupt("get", key, "not a regular file")
        return status

    # --- folders ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _folder(self, path: str, *, create: bool = False) -> Iterator[int]:
        """The descriptor of a folder below the cluster's; the cluster's own is never created here.

        A root or cluster folder that is gone is a `StoreError` in every operation, never a missing object: it means
        that a disk is not mounted.
        """
        try:
            current = self._system.open_root(self._root)
            with self._closing(current) as root:
                current = self._system.open_folder(self._cluster, root)
        except FileNotFoundError as error:
            gone = os.path.join(self._root, self._cluster)
            raise StoreError(
                "open", gone, "the store's folder is gone; is its disk mounted?", errno_name=_name(error)
            ) from error
        try:
            walked = ""
            if path:
                for part in path.split("/"):
                    walked = f"{walked}/{part}"
                    child = self._enter(walked, part, current, create=create)
                    self._system.close(current)
                    current = child
            yield current
        finally:
            self._system.close(current)

    def _enter(self, walked: str, part: str, parent: int, *, create: bool) -> int:
        system = self._system
        created = False
        try:
            child = system.open_folder(part, parent)
            known = not create or walked in self._durable_folders
        except FileNotFoundError:
            if not create:
                raise
            with suppress(FileExistsError):
                system.make_folder(part, parent)
                created = True
            child = system.open_folder(part, parent)
            known = False
        if not known:
            # Also for a folder that was there: the process that made it may have crashed before its fsync.
            durable = [walked]
            try:
                if not created:
                    # One fsync serves all that are there. Else each process would pay one for each of 256 folders of
                    # packs.
                    above = walked.removesuffix(part)
                    durable += [above + name for name, is_folder in system.names(parent) if is_folder]
                    self._change(parent)
                system.sync(parent)
            except BaseException:
                system.close(child)
                raise
            with self._lock:
                self._durable_folders.update(durable)
        return child

    def _walk(self, folder_path: str, prefix: str) -> Iterator[str]:
        with self._errors("list", prefix):
            try:
                with self._folder(folder_path) as folder:
                    names = self._system.names(folder)
            except FileNotFoundError:
                return
        base = f"{folder_path}/" if folder_path else ""
        # A folder sorts as its keys do, with the slash: "a-b" comes before "a/b".
        for name in sorted(f"{name}/" if is_folder else name for name, is_folder in names):
            key = base + name
            if SEGMENT.fullmatch(name.removesuffix("/")) is None or not (
                key.startswith(prefix) or prefix.startswith(key)
            ):
                continue
            if name.endswith("/"):
                yield from self._walk(key[:-1], prefix)
            elif key.startswith(prefix):
                yield key

    def _folders(self, path: str) -> Iterator[str]:
        with self._folder(path) as folder:
            names = self._system.names(folder)
        yield path
        for name, is_folder in sorted(names):
            if is_folder and SEGMENT.fullmatch(name):
                yield from self._folders(f"{path}/{name}".lstrip("/"))

    def _check_writable(self, root: int) -> None:
        system = self._system
        path = f"{self._root}/{self._cluster}"
        try:
            with suppress(FileExistsError):
                system.make_folder(self._cluster, root)
                system.sync(root)
            with self._closing(system.open_folder(self._cluster, root)) as folder:
                name = system.temporary_name()
                system.close(system.create_file(name, folder))
                system.unlink(name, folder)
        except OSError as error:
            raise ConfigError(
                "store",
                f"{path} is not writable: {_name(error)}: {error.strerror}; change its owner or mode, "
                "free some space, or mount it "
                "for writing",
            ) from None

    def _check_readable(self, root: int) -> None:
        try:
            self._system.close(self._system.open_folder(self._cluster, root))
        except FileNotFoundError:
            others = sorted(
                name for name, is_folder in self._system.names(root) if is_folder and SEGMENT.fullmatch(name)
            )
            held = f"it holds: {', '.join(others[:20])}" if others else "it is empty"
            raise ConfigError("store", f"{self._root} holds no cluster {self._cluster!r}; {held}") from None
        except OSError as error:
            raise ConfigError(
                "store", f"{self._root}/{self._cluster} cannot be read: {_name(error)}: {error.strerror}"
            ) from None

    # --- errors and descriptors -------------------------------------------------------------------------------------

    @contextmanager
    def _closing(self, descriptor: int) -> Iterator[int]:
        try:
            yield descriptor
        finally:
            self._system.close(descriptor)

    @contextmanager
    def _errors(self, operation: str, key: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            reason = f"{error.strerror or error}: {self.path(key)}"
            if error.errno in _NOT_A_FOLDER:
                reason += " (symbolic links are not followed inside a store)"
            raise StoreError(operation, key, reason, errno_name=_name(error)) from error


def _name(error: OSError) -> str | None:
    return errno.errorcode.get(error.errno) if error.errno is not None else None
