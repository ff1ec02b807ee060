"""Locks a coordinator's data folder and checks whom it belongs to.

Two processes sharing a journal could vote twice, and another coordinator's or cluster's folder holds the wrong log.
Both cases are rejected before the journal is read.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
from typing import TYPE_CHECKING, Final, Self

from protocol.data_format import DATA_FORMAT, too_new
from protocol.errors import ConfigError
from protocol.system.descriptors import keep_from_children
from protocol.system.files import write_durably
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from pathlib import Path
    from types import TracebackType

LOCK_NAME: Final = "lock"
IDENTITY_NAME: Final = "identity.json"
_LATER: Final = " (written by a later version of Cleancut: go on with that one)"
"""Suffix of the id in the identity file. Older versions reject the folder and quote the id, which shows this hint.
Released folders contain this exact text, so it must not be reworded."""


class DataDir:
    """An open data folder; holds its lock until `close`.

    Args:
        path: Made with mode 0700 if it is not there.
        cluster: The cluster to which the folder must belong.
        coordinator: The coordinator to which it must belong.

    Raises:
        ConfigError: In use, made for another identity, not a folder, not writable.
    """

    def __init__(self, path: Path, *, cluster: str, coordinator: str) -> None:
        self.path = path
        self._owner = {"cluster": cluster, "id": coordinator}
        self._format = 0
        try:
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise _unusable(path, error) from None
        keep_from_children(self._lock)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock)
            if error.errno in {errno.EWOULDBLOCK, errno.EACCES}:
                raise ConfigError("data_dir", f"{path} is in use by another running coordinator") from None
            raise _unusable(path, error) from None
        try:
            self._check_identity(self._owner)
        except BaseException:
            os.close(self._lock)
            raise

    def _check_identity(self, expected: dict[str, str]) -> None:
        file = self.path / IDENTITY_NAME
        try:
            stored = json.loads(read_small(file))
        except FileNotFoundError:
            self.raise_format()
            return
        except OSError as error:
            raise _unusable(self.path, error) from None
        except ValueError, RecursionError:
            raise ConfigError("data_dir", f"{file} is damaged; was this folder made by a coordinator?") from None
        if isinstance(stored, dict) and isinstance(stored.get("format"), int):
            self._format = stored.pop("format")
            stored["id"] = str(stored.get("id")).removesuffix(_LATER)
        if self._format > DATA_FORMAT:
            raise ConfigError("data_dir", too_new(self.path, self._format))
        if stored != expected:
            owner = (
                f"coordinator {stored.get('id')!a} of cluster {stored.get('cluster')!a}"
                if isinstance(stored, dict)
                else "?"
            )
            raise ConfigError(
                "data_dir", f"{self.path} belongs to {owner}, not to {expected['id']!a} of {expected['cluster']!a}"
            )

    def raise_format(self) -> None:
        """Upgrade the folder's format number, so that older versions reject it. Raises `ConfigError`."""
        if self._format < DATA_FORMAT:
            written = {**self._owner, "id": self._owner["id"] + _LATER, "format": DATA_FORMAT}
            try:
                write_durably(self.path / IDENTITY_NAME, json.dumps(written).encode())
            except OSError as error:
                raise _unusable(self.path, error) from None
            self._format = DATA_FORMAT

    def close(self) -> None:
        """Release the folder. Idempotent."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _unusable(path: Path, error: OSError) -> ConfigError:
    name = errno.errorcode.get(error.errno or 0, "error")
    return ConfigError("data_dir", f"{path} cannot be used: {name}: {error.strerror}")
