"""Applies and previews the workspace changes of the undo, redo and copy commands.

A *tree* is the digest of a saved folder, and a *change set* is a (before, after) pair of trees.
`tracker.copy` is the working copy of one folder. *Shelves* are the stored chunks that hold the trees.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from participant.agents.hosting.files import FileResult
from protocol.epochs.manifest import Files
from protocol.epochs.packs import ChunkReader
from protocol.epochs.shelves import Shelves
from protocol.errors import Refused
from protocol.ids import Digest
from protocol.trees import merge
from protocol.trees.diff import as_text, differences
from protocol.trees.git import GIT
from protocol.trees.nodes import EMPTY, content, walk
from protocol.undo.report import FileConflict

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from participant.runtime.workspaces.agent_folders import AgentFolders
    from participant.runtime.workspaces.tracker import ChangeTracker
    from protocol.trees.merge import ChangeSet
    from protocol.trees.nodes import Get
    from protocol.undo.records import Trees


class CopyRequest(NamedTuple):
    """A request to include trees in an epoch after `epoch`, so that another agent can copy them from the store."""

    trees: frozenset[str]
    epoch: int
    stored: asyncio.Future[Files]


class FileUndo:
    """Reverts and copies the workspace files of one agent."""

    def __init__(self, folders: AgentFolders) -> None:
        self._folders = folders
        self.copy_requests: list[CopyRequest] = []
        self.unavailable: Exception | None = None
        """Why the folders could not be opened for the running command."""

    async def preview(
        self, turns: Sequence[Trees], *, overwrite: bool
    ) -> tuple[dict[str, dict[str, Any]], list[FileConflict]]:
        """The differences that `revert` would make, by field, and its conflicts."""
        conflicts: list[FileConflict] = []

        def preview(tracker: ChangeTracker) -> dict[str, Any]:
            working = tracker.copy
            present = working.scan()
            change_sets = _change_sets(tracker, turns)
            if working.tree and not working.note.idle:
                change_sets.append((working.tree, present))
            target, paths = merge.revert(
                working.store, change_sets, present, overwrite=overwrite, shared=working.shared
            )
            conflicts.extend(FileConflict(tracker.name, as_text(path)) for path in paths)
            return differences(working.store.get, Digest(present), Digest(target))

        return await self._folders.for_all(preview), conflicts

    async def revert(self, turns: Sequence[Trees], why: str, *, overwrite: bool) -> FileResult:
        """Revert what these turns have changed. That is rolled back unless the command assigns the new trees."""
        self._check_available()
        results = await self._folders.for_all(
            lambda tracker: tracker.undo(_change_sets(tracker, turns), why, overwrite=overwrite)
        )
        return _result(results)

    def _check_available(self) -> None:
        if self.unavailable is not None:
            raise self.unavailable

    async def present(self) -> dict[str, str]:
        """The trees of an idle agent, with the outside edits since its last turn."""

        def save(tracker: ChangeTracker) -> str:
            tracker.save_outside_edits()
            return tracker.copy.tree

        return await self._folders.for_all(save)

    async def export_trees(self, trees: Iterable[str]) -> bytes:
        """Wait until an epoch has these trees. Return a handle with which any worker can `copy` them."""
        site = self._folders.site
        wanted = frozenset(trees) - {""}
        stored = self._folders.files.stored
        if not wanted <= set(stored.kept):
            request = CopyRequest(wanted, site.epoch(), asyncio.get_running_loop().create_future())
            self.copy_requests.append(request)
            site.want_epoch(f"the files of {self._folders.agent} are copied")
            stored = await request.stored
        return msgspec.msgpack.encode(Files(shelves=stored.shelves))

    async def copy(self, handle: bytes, trees: dict[str, str]) -> FileResult:
        """Fill the folders with trees that another agent has exported. Raises `Refused` if one has somebody's files."""
        self._check_available()
        exported = msgspec.msgpack.decode(handle, type=Files)
        shelves = Shelves(ChunkReader(self._folders.site.store), exported.shelves)
        return _result(await self._folders.for_all(partial(self._copy, trees, shelves.get)))

    def _copy(self, trees: dict[str, str], get: Get, tracker: ChangeTracker) -> tuple[ChangeSet, list[bytes]]:
        working = tracker.copy
        tree = trees.get(tracker.name)
        has_same_folder = "{name}" not in self._folders.field(tracker.name).pattern and not self._folders.site.root()
        if not tree or has_same_folder:
            return tracker.undo([], "a copy", overwrite=False)
        # What the new agent's `on_start` has written into an empty folder may be replaced.
        own = self._folders.files.cells[tracker.name].committed if working.note.first == EMPTY else ""
        if working.tree not in {EMPTY, own} and not tracker.earlier_undos():
            why = f"{working.folder.path} is not empty: choose another name for the copy, or move that folder away"
            raise Refused("agent-exists", why)
        working.store.fetch(tree, get)
        _refuse_linked_worktrees(working.store.get, tree)
        base = own if own and working.tree != EMPTY else EMPTY
        return tracker.undo([(tree, base)], "a copy", overwrite=False)


def _change_sets(tracker: ChangeTracker, turns: Sequence[Trees]) -> list[ChangeSet]:
    change_sets = []
    for turn in turns:
        if turn.uncommitted is None:
            change_sets += turn.change_sets(tracker.name)
        elif tracker.copy.shared or turn.uncommitted[1] == tracker.copy.note.turn:
            change_sets += tracker.change_sets(*turn.uncommitted)
    return change_sets


def _result(results: dict[str, tuple[ChangeSet, list[bytes]]]) -> FileResult:
    result = FileResult({}, {}, [])
    for name, (change_set, conflicts) in results.items():
        result.before[name], result.after[name] = change_set
        result.conflicts.extend(FileConflict(name, as_text(path)) for path in conflicts)
    return result


def _refuse_linked_worktrees(get: Get, tree: str) -> None:
    """Refuse a ``.git`` file that points outside the workspace. A submodule's points inside, and can be copied."""
    for path, entry in walk(get, Digest(tree)):
        if entry.name == GIT and entry.kind != "folder":
            target = b"".join(content(get, entry)).removeprefix(b"gitdir: ")
            if target.startswith(b"/") or target.count(b"../") > path.count(b"/"):
                raise Refused(
                    "does-not-fit",
                    f"{as_text(path)} points to a repository that a copy would share with its original: "
                    "use `git clone` instead of `git worktree add`",
                )
