"""Tracks an agent's workspaces (folders that are part of its state), and what a snapshot must save of them.

A *tree* is one saved version of a workspace, named by its digest. No I/O: the `WorkspaceManager` does all disk access.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast

import msgspec

from participant.state.workspace import WorkspaceCell, WorkspaceField
from protocol.epochs.manifest import Files

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterable, Sequence

    from participant.agents.agent import Handler
    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.steps.rules import Call, StepCall
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.undo.records import Trees
    from protocol.undo.report import FileConflict, FileReport


class FileResult(NamedTuple):
    """The tree of each workspace before and after an undo, redo or copy."""

    before: dict[str, str]
    after: dict[str, str]
    conflicts: list[FileConflict]


class StepHooks(Protocol):
    """See `participant.runtime.workspaces.steps.StepHooks`."""

    async def wait[T](self, context: Context, of: Position, work: Callable[[], Awaitable[T]]) -> T: ...
    async def suspend(self, context: Context, call: StepCall, wait: Callable[[], Awaitable[None]]) -> None: ...
    async def enter(self, context: Context, call: StepCall) -> None: ...
    async def leave(self, context: Context, call: StepCall) -> None: ...
    def portable(self, text: str) -> str: ...
    def portable_intent(self, encoded: bytes) -> bytes: ...
    def respell(self, call: Call) -> None: ...
    def claims(self, call: StepCall) -> None: ...
    async def call[T](
        self,
        context: Context,
        call: StepCall,
        token: str,
        function: Callable[..., Any],
        make: Callable[..., Awaitable[T]],
    ) -> T: ...
    async def is_stale(self, call: StepCall, note: str) -> bool: ...
    async def write_again(self, context: Context, call: StepCall, token: str, note: str, inputs: str) -> bool: ...
    async def recorded(self, context: Context, call: StepCall, token: str, result: FinishedStep | None) -> bool: ...


class FileUndo(Protocol):
    """See `participant.runtime.workspaces.undo.FileUndo`."""

    async def preview(
        self, turns: Sequence[Trees], *, overwrite: bool
    ) -> tuple[dict[str, dict[str, Any]], list[FileConflict]]: ...
    async def revert(
        self, turns: Sequence[Trees], why: str, *, overwrite: bool, skip: Container[str] = ()
    ) -> FileResult: ...
    async def report(self, result: FileResult) -> FileReport: ...
    async def present(self) -> dict[str, str]: ...
    async def export_trees(self, trees: Iterable[str]) -> bytes: ...
    async def copy(self, handle: bytes, trees: dict[str, str]) -> FileResult: ...


class WorkspaceManager(Protocol):
    """See `participant.runtime.workspaces.manager.WorkspaceManager`."""

    @property
    def steps(self) -> StepHooks: ...
    @property
    def undo(self) -> FileUndo: ...
    def around(self, handler: Handler, context: Context) -> Handler: ...
    def commit_if_saved(self, context: Context, commit: Callable[[], None]) -> Awaitable[None] | None: ...
    async def fetch(self) -> None: ...
    def release(self) -> None: ...


class RequiredFiles(msgspec.Struct, frozen=True):
    """The workspace content that an epoch must contain."""

    fields: tuple[str, ...] | None
    """The workspaces; None if the code here does not know them."""
    trees: dict[str, str]
    others: frozenset[str]
    """Additional trees to keep, if their blobs are available."""
    messages: frozenset[bytes]
    """Messages whose turns may be replayed or undone, and so need their steps' file changes."""
    writes: int
    """A counter that changes with each write to the log."""


class FilesAtCut(msgspec.Struct, eq=False):
    """An agent's workspaces at one cut, and at later ones as long as nothing changes."""

    owner: AgentFiles
    loads: int
    wanted: RequiredFiles
    record: Files
    """The previous epoch's record, marked `Files.behind`, until the new blobs are in the store."""


class AgentFiles:
    """The workspaces of one host."""

    manager: WorkspaceManager
    """The participant sets it before the agent's first turn."""

    def __init__(self, host: AgentHost) -> None:
        self.host = host
        self.cells = {name: cell for name, cell in host.state.cells.items() if isinstance(cell, WorkspaceCell)}
        self.at_start: dict[str, str] = {}
        """The trees at the start of the latest handler run, including external edits."""
        self.change_sets: dict[str, list[tuple[str, str]]] = {}
        """What the turn that is about to commit has changed."""
        self.contested: dict[str, list[bytes]] = {}
        """See `Trees.contested`."""
        self.unrecorded_inputs: dict[str, str] = {}
        """By step id, `Effect.inputs` of the newest steps that raised or were cancelled, and so have no notes."""
        self.for_undo: Callable[[], tuple[Iterable[str], Iterable[bytes]]] = lambda: ((), ())
        """Gives the trees that can be undone or redone, and the messages among them that have not committed."""
        self.stored = Files()
        """The workspace record of the epoch that was last committed or loaded."""
        self.committed: FilesAtCut | None = None
        self.loads = self.writes = 0

    @property
    def shared(self) -> set[str]:
        """The names of the workspaces with ``shared=True``."""
        return {name for name, cell in self.cells.items() if cast("WorkspaceField", cell.spec).shared}

    def load(self, stored: Files | None) -> None:
        """Reset the tracking after the agent's state was loaded."""
        self.stored = stored or Files()
        self.committed = None
        self.loads += 1

    def freeze(self) -> FilesAtCut:
        """Capture the workspaces for a snapshot."""
        host = self.host
        undo_trees, uncommitted = self.for_undo()
        others = {*undo_trees}
        if host.migrating:  # the old fields are in that turn's message
            others.update(digest.decode() for digest in re.findall(rb"b3:[0-9a-f]{64}", host.mailbox[0][0].body))
        messages = [message.id for message, _ in host.unhandled()]
        messages += [letter.message.id for letter in host.dead_letters.all()]
        if self.shared:
            messages += uncommitted
        trees = {name: cell.committed for name, cell in self.cells.items() if cell.committed}
        if host.carried_state is not None:
            # The cells hold no state. Keep every tree that the carried bytes may name.
            digests = host.carried_state.digests()
            others.update(self.stored.kept, *digests.values())
            trees = {name: digests[name][0] for name in self.stored.trees if name in digests}
        wanted = RequiredFiles(
            None if host.lacks_code else tuple(self.cells), trees, frozenset(others), frozenset(messages), self.writes
        )
        if self.committed is not None and self.committed.wanted == wanted:
            return self.committed
        return FilesAtCut(self, self.loads, wanted, msgspec.structs.replace(self.stored, behind=True))
