"""The `workspace` field, a folder whose content is part of an agent's state.

The saved value is the digest of a *tree* (a snapshot of the folder). `participant.runtime.workspaces` keeps the folder
and the tree in sync.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, TypeAlias, cast, overload

from participant.state.cells import PlainCell
from participant.state.fields import TURN_CONTEXT, AgentState, Field
from protocol.epochs.digests import DIGEST_PATTERN
from protocol.errors import ConfigError, LocalProtocolError
from protocol.limits import WORKSPACE_BYTES_MAX

if TYPE_CHECKING:
    from participant.state.encoding.serializers import Serializer
    from participant.state.owner import StateOwner

STARTED_BY: Final = "STARTED_BY_CLEANCUT"
"""The environment variable that marks a subprocess as started by a participant."""


class AccessObserver(Protocol):
    """See `participant.runtime.workspaces.access.FileAccess`."""

    def give_path(self, field: str) -> None: ...


FILE_ACCESS: Final[ContextVar[AccessObserver | None]] = ContextVar("cleancut file access", default=None)
"""Learns which workspaces the running step uses."""


class NotFetched(LocalProtocolError):
    """The workspace has no local folder yet. A read-only handler that hits this is retried after fetching it."""

    needs_files = True


class WorkspaceCell(PlainCell):
    """Holds the tree's digest, or "" if the folder has never been saved."""

    __slots__ = ("folder",)

    def __init__(self, spec: WorkspaceField, state: AgentState) -> None:
        super().__init__(cast("Any", spec), state)
        self.folder: Callable[[], Path | None] = lambda: None
        """Returns the local folder, if it exists. Set by the participant."""


class Workspace:
    """An agent's folder. It can be used as a path: ``self.files / "notes.txt"``, ``cwd=self.files``."""

    __slots__ = ("_cell",)

    def __init__(self, cell: WorkspaceCell) -> None:
        self._cell = cell

    @property
    def path(self) -> Path:
        """The folder's absolute path. Do not save it: it differs between hosts, forks and simulations.

        Raises:
            LocalProtocolError: The agent is not running yet, as in its ``__init__``.
        """
        if (path := self._cell.folder()) is None:
            raise NotFetched(
                f"agent {self._cell.state.agent_id}: self.{self._cell.name} has no folder before the agent runs; "
                "use it in on_start or in a handler"
            )
        if (access := FILE_ACCESS.get()) is not None:
            access.give_path(self._cell.name)
        return path

    def __fspath__(self) -> str:
        return str(self.path)

    __str__ = __fspath__

    def __truediv__(self, below: str | os.PathLike[str]) -> Path:
        return self.path / below

    def __cleancut_parts__(self) -> tuple[str]:
        return (self._cell.name,)

    def __repr__(self) -> str:
        return f"<workspace {self._cell.name}>"


class WorkspaceField(Field[str]):
    """A field with a folder; made by `workspace`."""

    __slots__ = ("bytes_max", "ignore", "may_have_files", "pattern", "shared")

    default = ""

    def __init__(self, pattern: str, ignore: tuple[str, ...], bytes_max: int, *, shared: bool | None = None) -> None:
        super().__init__(str)
        self.pattern = pattern
        self.ignore = ignore
        self.bytes_max = bytes_max
        self.shared = bool(shared)
        self.may_have_files = shared is not None
        """Whether the program has said whose the files are that the folder has at its first use."""

    def __set_name__(self, owner: type, name: str) -> None:
        super().__set_name__(owner, name)
        cast("Any", owner).__cleancut_files__ = True

    @overload
    def __get__(self, agent: None, owner: type) -> Self: ...
    @overload
    def __get__(self, agent: StateOwner, owner: type) -> Workspace: ...
    def __get__(self, agent: Any, owner: type) -> Self | Workspace:
        if agent is None:
            return self
        state = agent._cc_state  # noqa: SLF001 - the agent's state is ours
        if (cell := agent._cc_cells.get(self.name)) is not None:  # noqa: SLF001 - as above
            cell.state.was_read = True
        # During a read-only handler, the agent may have gone to sleep and lost its cells.
        return Workspace(state.cells.get(self.name) or WorkspaceCell(self, state))

    def __set__(self, agent: StateOwner, tree: object) -> None:
        if not isinstance(tree, str) or (tree and not DIGEST_PATTERN.fullmatch(tree)):
            raise AttributeError(f"{self.name} is a workspace: change the files in self.{self.name}.path")
        agent._cc_cells[self.name].set(tree)  # noqa: SLF001 - as a migration does

    def make_cell(self, state: AgentState, serializer: Serializer) -> WorkspaceCell:
        return WorkspaceCell(self, state)


Folder: TypeAlias = str | os.PathLike[str] | WorkspaceField
"""A folder pattern, or the result of `workspace`."""


def workspace(
    folder: str | os.PathLike[str],
    *,
    ignore: str | Sequence[str] = (),
    bytes_max: int = WORKSPACE_BYTES_MAX,
    shared: bool | None = None,
) -> WorkspaceField:
    """A folder that is part of its agent's state. The field's value is a `Workspace`, which any program may write to.

    Args:
        folder: A pattern such as ``"./projects/{name}"``. ``{name}`` and ``{kind}`` come from the agent's id.
        ignore: Patterns in ``.gitignore`` syntax, which override that file. ``".git"`` excludes the repository.
        bytes_max: Size limit. Above it, the largest paths are not saved, and an alert lists them.
        shared: Whether users or other agents also work in the folder. If so, only an undo or a restore reverts files,
            and an interrupted step is treated like any external call. None is like False, but refuses a folder that
            has files at its very first use.

    Raises:
        ConfigError: An argument is invalid.
    """
    ignore_lines: Any = ignore.splitlines() if isinstance(ignore, str) else ignore
    pattern: object = os.fspath(folder) if isinstance(folder, os.PathLike) else folder
    if not isinstance(pattern, str) or not pattern:
        raise ConfigError("workspace", f"expected a folder such as './projects/{{name}}', got {folder!r}")
    if not isinstance(ignore_lines, list | tuple) or not all(isinstance(line, str) for line in ignore_lines):
        raise ConfigError("ignore", f"expected .gitignore patterns such as ['*.log', 'build/'], got {ignore!r}")
    if type(bytes_max) is not int or bytes_max < 1:
        raise ConfigError("bytes_max", f"expected a positive number of bytes such as 10 * 2**30, got {bytes_max!r}")
    if shared is not None and type(shared) is not bool:
        raise ConfigError("shared", f"expected True or False, got {shared!r}")
    return WorkspaceField(pattern, tuple(ignore_lines), bytes_max, shared=shared)


def as_field(given: Folder) -> WorkspaceField:
    """Convert an adapter's ``workspace=`` argument to a new field."""
    return copy.copy(given) if isinstance(given, WorkspaceField) else workspace(given)


def current_workspace(name: str | None = None) -> Workspace:
    """Return the workspace of the agent whose turn is running. A tool can use it to find its conversation's folder.

    Args:
        name: The field's name, if the agent has several workspaces.

    Raises:
        LocalProtocolError: No turn runs here, or its agent has no such workspace.
    """
    host = getattr(TURN_CONTEXT.get(), "host", None)
    if host is None:
        raise LocalProtocolError("current_workspace() outside of a turn: call it in a tool, a step or a handler")
    cells = {} if host.files is None else host.files.cells
    if not cells:
        raise LocalProtocolError(f"agent {host.id} has no workspace: give its kind one, such as './projects/{{name}}'")
    if name not in cells and (name is not None or len(cells) > 1):
        raise LocalProtocolError(f"agent {host.id}: give current_workspace() one of these names: {', '.join(cells)}")
    return Workspace(cells[name or next(iter(cells))])
