"""Applies and previews the workspace changes of the undo, redo and copy commands.

A *tree* is the digest of a saved folder, and a *change set* is a (before, after) pair of trees.
`tracker.copy` is the working copy of one folder. *Shelves* are the stored chunks that hold the trees.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import msgspec

from participant.agents.persistence.files import FileResult
from protocol.epochs.manifest import Files
from protocol.epochs.packs import ChunkReader
from protocol.epochs.shelves import Shelves
from protocol.errors import Refused
from protocol.ids import Digest
from protocol.limits import UNDO_ROWS_MAX
from protocol.trees import merge
from protocol.trees.diff import as_text, differences
from protocol.trees.git import GIT
from protocol.trees.nodes import EMPTY, Get, content, walk
from protocol.undo.report import ChangedFile, ConflictReason, FileConflict, FileReport

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Sequence

    from participant.runtime.workspaces.agent_folders import AgentFolders
    from participant.runtime.workspaces.tracker import ChangeTracker
    from protocol.trees.merge import ChangeSet
    from protocol.undo.records import Trees

    _Undone: TypeAlias = tuple[ChangeSet, dict[bytes, ConflictReason]]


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
            contested = set() if overwrite else _contested(tracker, turns)
            target, left = tracker.plan_undo(change_sets, present, contested, overwrite=overwrite)
            conflicts.extend(_conflicts(tracker.name, left))
            return differences(working.store.get, Digest(present), Digest(target))

        return await self._folders.for_all(preview), conflicts

    async def revert(
        self, turns: Sequence[Trees], why: str, *, overwrite: bool, skip: Container[str] = ()
    ) -> FileResult:
        """Revert what these turns have changed, except in the workspaces that `skip` names.

        That is rolled back unless the command assigns the new trees.
        """

        def revert(tracker: ChangeTracker) -> _Undone:
            change_sets = [] if tracker.name in skip else _change_sets(tracker, turns)
            contested = set() if overwrite else _contested(tracker, turns)
            return tracker.undo(change_sets, why, overwrite=overwrite, contested=contested)

        self._check_available()
        return _result(await self._folders.for_all(revert))

    async def report(self, result: FileResult) -> FileReport:
        """List the paths that `revert` has changed or left alone."""

        def changed(tracker: ChangeTracker) -> list[ChangedFile]:
            name = tracker.name
            files = []
            for path, old, new in merge.changed_entries(
                tracker.copy.store.get, result.before[name], result.after[name]
            ):
                file = ChangedFile(name, as_text(path), "changed")
                if old is None:
                    file.change = "added"
                elif new is None:
                    file.change = "removed"
                files.append(file)
            return files

        files = [file for listed in (await self._folders.for_all(changed)).values() for file in listed]
        more = len(files[UNDO_ROWS_MAX:]) + len(result.conflicts[UNDO_ROWS_MAX:])
        return FileReport(files=files[:UNDO_ROWS_MAX], conflicts=result.conflicts[:UNDO_ROWS_MAX], more=more)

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

    def _copy(self, trees: dict[str, str], get: Get, tracker: ChangeTracker) -> _Undone:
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


def _contested(tracker: ChangeTracker, turns: Sequence[Trees]) -> set[bytes]:
    paths: set[bytes] = set()
    for turn in turns:
        paths.update(turn.contested.get(tracker.name, ()))
        if turn.uncommitted is not None:
            paths.update(tracker.contested(*turn.uncommitted))
    return paths


def _conflicts(workspace: str, reasons: dict[bytes, ConflictReason]) -> list[FileConflict]:
    return [FileConflict(workspace, as_text(path), reason) for path, reason in sorted(reasons.items())]


def _result(results: dict[str, _Undone]) -> FileResult:
    result = FileResult({}, {}, [])
    for name, (change_set, conflicts) in results.items():
        result.before[name], result.after[name] = change_set
        result.conflicts.extend(_conflicts(name, conflicts))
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
