"""The field `workspace`. Its saved value is the digest of a tree; `participant.runtime.workspaces` keeps the folder in line."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias, cast, overload

from participant.state.cells import PlainCell
from participant.state.fields import TURN_CONTEXT, Field
from protocol.epochs.digests import DIGEST_PATTERN
from protocol.errors import ConfigError, LocalProtocolError
from protocol.limits import WORKSPACE_BYTES_MAX

if TYPE_CHECKING:
    from participant.state.encoding.serializers import Serializer
    from participant.state.fields import AgentState
    from participant.state.owner import StateOwner

STARTED_BY: Final = "STARTED_BY_CLEANCUT"
"""By this variable in its environment, a program is known to come from a participant's process."""


class NotFetched(LocalProtocolError):
    """A workspace has no folder here yet. A read that meets this has it fetched, and begins again."""

    needs_files = True


class WorkspaceCell(PlainCell):
    """The digest of the tree; "": the folder has never been saved."""

    __slots__ = ("folder",)

    def __init__(self, spec: WorkspaceField, state: AgentState) -> None:
        super().__init__(cast("Any", spec), state)
        self.folder: Callable[[], Path | None] = lambda: None
        """The participant sets it."""


class Workspace:
    """An agent's folder. It can be used as a path: ``self.files / "notes.txt"``, ``cwd=self.files``."""

    __slots__ = ("_cell",)

    def __init__(self, cell: WorkspaceCell) -> None:
        self._cell = cell

    @property
    def path(self) -> Path:
        """Where it is, as an absolute path. That differs between hosts, and in a fork or a simulation, so do not save it.

        Raises:
            LocalProtocolError: The agent does not run yet, as in its ``__init__``.
        """
        if (path := self._cell.folder()) is None:
            raise NotFetched(
                f"agent {self._cell.state.agent_id}: self.{self._cell.name} has no folder before the agent runs; "
                "use it in on_start or in a handler"
            )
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

    __slots__ = ("bytes_max", "ignore", "pattern", "shared")

    default = ""

    def __init__(self, pattern: str, ignore: tuple[str, ...], bytes_max: int, *, shared: bool = False) -> None:
        super().__init__(str)
        self.pattern, self.ignore, self.bytes_max = pattern, ignore, bytes_max
        self.shared = shared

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
        # The agent of a read may have fallen asleep meanwhile, and has no cells then.
        return Workspace(state.cells.get(self.name) or WorkspaceCell(self, state))

    def __set__(self, agent: StateOwner, tree: object) -> None:
        if not isinstance(tree, str) or (tree and not DIGEST_PATTERN.fullmatch(tree)):
            raise AttributeError(f"{self.name} is a workspace: change the files in self.{self.name}.path")
        agent._cc_cells[self.name].set(tree)  # noqa: SLF001 - as a migration does

    def make_cell(self, state: AgentState, serializer: Serializer) -> WorkspaceCell:
        return WorkspaceCell(self, state)


Folder: TypeAlias = str | os.PathLike[str] | WorkspaceField
"""A pattern, or what `workspace` has made of one."""


def workspace(
    folder: str | os.PathLike[str],
    *,
    ignore: str | Sequence[str] = (),
    bytes_max: int = WORKSPACE_BYTES_MAX,
    shared: bool = False,
) -> WorkspaceField:
    """A folder whose content is state of its agent. The field gives a `Workspace`, to which any program may write.

    Args:
        folder: Such as ``"./projects/{name}"``. ``{name}`` and ``{kind}`` are the agent's.
        ignore: Lines as in ``.gitignore``, which outrank that file. ``".git"`` leaves the repository out.
        bytes_max: If the folder has more, its largest paths are not saved, and an alert names them.
        shared: People or other agents work in the folder too. Only an undo or a restore reverts files then, and an
            interrupted step is treated like any external call.

    Raises:
        ConfigError: An argument has another type.
    """
    given: Any = ignore.splitlines() if isinstance(ignore, str) else ignore
    pattern: object = os.fspath(folder) if isinstance(folder, os.PathLike) else folder
    if not isinstance(pattern, str) or not pattern:
        raise ConfigError("workspace", f"{folder!r} is no folder: give one such as './projects/{{name}}'")
    if not isinstance(given, list | tuple) or not all(isinstance(line, str) for line in given):
        raise ConfigError("ignore", f"{ignore!r} is no list of lines as in .gitignore, such as ['*.log', 'build/']")
    if type(bytes_max) is not int or bytes_max < 1:
        raise ConfigError("bytes_max", f"{bytes_max!r} is no number of bytes, such as 10 * 2**30")
    if type(shared) is not bool:
        raise ConfigError("shared", f"expected True or False, got {shared!r}")
    return WorkspaceField(pattern, tuple(given), bytes_max, shared=shared)


def as_field(given: Folder) -> WorkspaceField:
    """For the argument ``workspace=`` of an adapter."""
    return copy.copy(given) if isinstance(given, WorkspaceField) else workspace(given)


def current_workspace(name: str | None = None) -> Workspace:
    """The workspace of the agent whose turn has called this code. With it a tool finds the folder of its conversation.

    Args:
        name: Of the field, if the agent has several.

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
