"""What a host knows of its agent's workspaces, and what a cut takes of them. Pure: `desk` does all that touches a disk."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import msgspec

from participant.state.workspace import WorkspaceCell
from protocol.epochs.manifest import Files

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from participant.agents.agent import Handler
    from participant.agents.context import Context
    from participant.agents.host import AgentHost
    from participant.agents.steps.rules import Call, StepCall
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.trees.nodes import Get

T = TypeVar("T")


class Desk(Protocol):
    """What turns need of `participant.runtime.workspaces.desk.Desk`, which explains each method."""

    def around(self, handler: Handler, context: Context) -> Handler: ...
    def commit_if_saved(self, context: Context, commit: Callable[[], None]) -> Awaitable[None] | None: ...
    async def wait(self, context: Context, of: Position, work: Callable[[], Awaitable[T]]) -> T: ...
    def respell(self, call: Call) -> None: ...
    def claims(self, call: StepCall) -> None: ...
    async def call(
        self,
        context: Context,
        call: StepCall,
        token: str,
        function: Callable[..., Any],
        make: Callable[..., Awaitable[T]],
    ) -> T: ...
    async def recorded(self, context: Context, call: StepCall, token: str, end: FinishedStep | None) -> bool: ...
    async def fetch(self) -> None: ...
    async def read(self, work: Callable[[Get], T]) -> T: ...
    async def present(self) -> dict[str, str]: ...
    async def lend(self, trees: Iterable[str]) -> bytes: ...
    async def take(self, ticket: bytes, trees: Iterable[str]) -> None: ...
    def release(self) -> None: ...


class Wanted(msgspec.Struct, frozen=True):
    """What an epoch is to hold."""

    trees: dict[str, str]
    others: frozenset[str]
    """Further trees, as far as their blobs are at hand."""
    messages: frozenset[bytes]
    """Their turns may run again, and need what their steps have changed."""
    writes: int
    """Differs after each write to the log."""


class FilesAtCut(msgspec.Struct, eq=False):
    """An agent's workspaces at one cut, and at later ones as long as nothing changes."""

    owner: AgentFiles
    loads: int
    wanted: Wanted
    record: Files
    """That of the last epoch, marked `Files.behind`, until the new blobs are in the store."""


class AgentFiles:
    """The workspaces of one host."""

    desk: Desk
    """The participant sets it before the agent's first turn."""

    def __init__(self, host: AgentHost) -> None:
        self.host = host
        self.cells = {name: cell for name, cell in host.state.cells.items() if isinstance(cell, WorkspaceCell)}
        self.at_start: dict[str, str] = {}
        """The trees that the newest run of a handler has found, with what people have changed."""
        self.also: Callable[[], Iterable[str]] = tuple
        """Gives further trees that the committed state names."""
        self.stored = Files()
        """As the last committed epoch has them, or the one that was loaded."""
        self.committed: FilesAtCut | None = None
        self.loads = self.writes = 0

    def load(self, stored: Files | None) -> None:
        """The agent's state was loaded."""
        self.stored, self.committed = stored or Files(), None
        self.loads += 1

    def freeze(self) -> FilesAtCut:
        """Take the cut."""
        host, others = self.host, {*self.also()}
        if host.migrating:  # the old fields are in that turn's message
            others.update(each.decode() for each in re.findall(rb"b3:[0-9a-f]{64}", host.mailbox[0][0].body))
        messages = [*(each.id for each, _ in host.unhandled()), *(each.message.id for each in host.letters.all())]
        trees = {name: cell.committed for name, cell in self.cells.items() if cell.committed}
        if host.carried is not None:
            # The cells hold no state. Keep every tree that the carried bytes may name.
            digests = host.carried.digests()
            others.update(self.stored.kept, *digests.values())
            trees = {name: digests[name][0] for name in self.stored.trees if name in digests}
        wanted = Wanted(trees, frozenset(others), frozenset(messages), self.writes)
        if self.committed is not None and self.committed.wanted == wanted:
            return self.committed
        return FilesAtCut(self, self.loads, wanted, msgspec.structs.replace(self.stored, behind=True))
