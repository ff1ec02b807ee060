"""Resolves an agent's workspace path, rejects unsafe folders, and locks the folder.

An agent holds an exclusive ``flock`` on its folder, and shared locks on all parent folders. So workspaces cannot be
nested, even across processes, and a crash leaves no stale lock. With ``shared=True`` the folder's lock is shared too.
"""

from __future__ import annotations

import fcntl
import os
import pwd
import re
import tempfile
import threading
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from protocol.epochs.digests import digest
from protocol.errors import ConfigError
from protocol.ids import agent_id
from protocol.settings import read_path
from protocol.system.descriptors import keep_from_children
from protocol.trees.authors import Activity

_SETTING: Final = "workspace"
_ADVICE: Final = (
    "give each agent a folder of its own, such as './projects/{kind}/{name}', or share one with shared=True"
)
_PLACEHOLDER: Final = re.compile(r"\{(name|kind)\}")
_NAME_BYTES_MAX: Final = 200
"""File systems take 255, and the pattern may add some."""


def check_pattern(pattern: str | os.PathLike[str]) -> None:
    """Raises `ConfigError` unless this is a path, in which ``{name}`` and ``{kind}`` may stand."""
    _split(pattern)


def _split(pattern: str | os.PathLike[str]) -> tuple[Path, tuple[str, ...]]:
    """The folder that is the same for all agents, and the rest of the pattern."""
    parts = read_path(_SETTING, pattern).parts
    if re.search("[{}]", _PLACEHOLDER.sub("", os.fspath(pattern))):
        raise ConfigError(_SETTING, f"{os.fspath(pattern)!r} may have only {{name}} and {{kind}} in braces")
    fixed = next((index for index, part in enumerate(parts) if _PLACEHOLDER.search(part)), len(parts))
    if ".." in parts[fixed:]:
        raise ConfigError(_SETTING, f"{os.fspath(pattern)!r} leaves the agent's folder again with '..': {_ADVICE}")
    return Path(*parts[:fixed]), parts[fixed:]


def folder_of(pattern: str | os.PathLike[str], agent: str) -> Path:
    """The absolute path of an agent's workspace. Raises `ConfigError`, also if a link would lead it elsewhere."""
    base, rest = _split(pattern)
    kind, _, name = agent_id(agent).partition("/")
    # Callers choose names, and must not get `.ssh` or `.git` by that.
    name = re.sub(r"^\.", "%2E", name.replace("%", "%25"))
    if len(encoded := name.encode()) > _NAME_BYTES_MAX:
        name = f"{encoded[: _NAME_BYTES_MAX - 34].decode(errors='ignore')}%-{digest(encoded)[-32:]}"
    values = {"kind": kind, "name": os.fsdecode(name.encode())}  # the same bytes in any locale
    path = Path(os.path.realpath(base), *(_PLACEHOLDER.sub(lambda match: values[match[1]], part) for part in rest))
    refuse_links(path)
    return path


def refuse_links(path: Path) -> None:
    """Raise `ConfigError` if a workspace's path contains a symlink."""
    if (real := os.path.realpath(path)) != str(path):
        raise ConfigError(_SETTING, f"a link leads from {str(path)!r} to {real!r}: put a folder in the link's place")


@cache
def _homes() -> tuple[Path, ...]:
    # Accounts of services have homes such as /app or /var/www/site, which are no person's.
    users = (user for user in pwd.getpwall() if user.pw_uid == 0 or user.pw_uid >= 1000)
    return tuple(Path(os.path.realpath(user.pw_dir)) for user in users if user.pw_dir)


def _why_forbidden(path: Path) -> str:
    """Why no agent can have this folder; empty if one can."""
    if path == path.parent:
        return "is the root of the file system"
    for home in (Path(os.path.realpath(os.path.expanduser("~"))), *_homes()):
        if home.is_relative_to(path):
            return "is a home folder" if home == path else f"contains the home folder {str(home)!r}"
    if Path(tempfile.gettempdir()).resolve().is_relative_to(path):
        return "contains the temporary files of all programs"
    return ""


class _Lock:
    def __init__(self, folder: Path, *, exclusive: bool) -> None:
        """Raises `BlockingIOError` if another process is in the way."""
        self.claims: dict[Claim, None] = {}
        self.mutex = threading.RLock()
        self._descriptor = None
        try:
            self._descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
            keep_from_children(self._descriptor)
            fcntl.flock(self._descriptor, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise
        except OSError as error:
            # A parent may be unreadable, and NFS cannot lock folders. The in-process lock table still applies.
            if self._descriptor is None and (exclusive or not isinstance(error, PermissionError)):
                raise

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)


_locks: Final[dict[Path, _Lock]] = {}
_guard: Final = threading.RLock()
os.register_at_fork(after_in_child=_locks.clear)


class Claim:
    """An agent's hold on its folder."""

    def __init__(self, path: Path, owner: str, *, shared: bool) -> None:
        self.path = path
        self.owner = owner
        self.shared = shared
        self.running_steps = 0
        self.mutex = threading.RLock()
        """Held during a save or a checkout. All claims of this process on one folder have the same."""
        self.written_for_others: set[bytes] = set()
        """The paths that Cleancut has written for other agents since this one's last save."""
        self.activity = Activity()

    def others(self) -> list[Claim]:
        """The claims of this process's other agents on the same folder."""
        with _guard:
            if self.path not in _locks:
                return []
            return [other for other in _locks[self.path].claims if other.owner != self.owner]

    def announce_writes(self, paths: set[bytes]) -> None:
        """Keep a checkout from counting as the work of other agents in this folder. The caller holds `mutex`."""
        for other in self.others():
            other.written_for_others |= paths

    def folder_has_running_steps(self) -> bool:
        """Whether any agent of this process runs a step in the folder."""
        with _guard:
            claims = _locks[self.path].claims if self.shared and self.path in _locks else [self]
            return any(other.running_steps for other in claims)

    def release(self) -> None:
        """Let others have the folder. A second call does nothing."""
        with _guard:
            for folder in (self.path, *self.path.parents):
                if (lock := _locks.get(folder)) is not None:
                    lock.claims.pop(self, None)
                    if not lock.claims:
                        _locks.pop(folder).close()


def claim(path: Path, owner: str, own: Iterable[Path] = (), *, shared: bool = False) -> Claim:
    """Make the folder if it is not there, and hold it for `owner`, who may hold it several times in one process.

    Args:
        path: The workspace.
        owner: Names the agent.
        own: The folders in which Cleancut keeps its data.
        shared: Allow other agents that also pass ``shared=True`` to hold it.

    Raises:
        ConfigError: It cannot be this agent's workspace.
    """
    new_claim = Claim(Path(os.path.realpath(path)), owner, shared=shared)
    with _guard:
        why = _why_forbidden(new_claim.path) or _overlap(new_claim.path, own) or _take(new_claim)
        if why:
            new_claim.release()
            raise ConfigError(_SETTING, f"{owner} cannot have {str(new_claim.path)!r}, which {why}: {_ADVICE}")
    return new_claim


def _overlap(path: Path, own: Iterable[Path]) -> str:
    for folder in (Path(os.path.realpath(own_path)) for own_path in own):
        if path.is_relative_to(folder) or folder.is_relative_to(path):
            return f"{_relation(path, folder)} Cleancut's own folder {str(folder)!r}"
    return ""


def _relation(path: Path, other: Path) -> str:
    if path == other:
        return "is"
    return "is inside" if path.is_relative_to(other) else "contains"


def _take(new_claim: Claim) -> str:
    """Lock from the top down, so that nothing is created in another agent's folder. Returns the conflict, or ""."""
    for folder in (*reversed(new_claim.path.parents), new_claim.path):
        is_own = folder == new_claim.path
        lock = _locks.get(folder)
        if lock is not None:
            other = next(iter(lock.claims))
            compatible = other.path == new_claim.path and (
                other.owner == new_claim.owner or (other.shared and new_claim.shared)
            )
            if (is_own or other.path == folder) and not compatible:
                return f"{_relation(new_claim.path, other.path)} the workspace of {other.owner}"
        try:
            if not folder.is_dir():
                with suppress(FileExistsError):
                    folder.mkdir()
            if lock is None and not _why_forbidden(folder):
                lock = _locks[folder] = _Lock(folder, exclusive=is_own and not new_claim.shared)
        except BlockingIOError:
            return f"{'is or contains' if is_own else 'is inside'} the workspace of an agent in another process"
        except OSError as error:
            return f"cannot be made or opened ({str(folder)!r}: {error.strerror})"
        if lock is not None:
            lock.claims[new_claim] = None
            new_claim.mutex = lock.mutex
    return ""
