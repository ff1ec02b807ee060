"""Reads an agent's workspaces (folders that are part of its state) from stored epochs."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from protocol.calls import UNDO_FIELD
from protocol.epochs.manifest import Files
from protocol.epochs.shelves import Shelves
from protocol.errors import UnknownAgent
from protocol.ids import Digest
from protocol.trees.diff import differences
from protocol.trees.nodes import EMPTY, Get

if TYPE_CHECKING:
    from protocol.offline.reader import EpochReader
    from protocol.undo.records import Trees


def files_of(agent: str, reader: EpochReader) -> Files:
    """Return an agent's workspace metadata; empty if the agent is not in the epoch."""
    with suppress(UnknownAgent):
        return reader.agent_snapshot(agent).files or Files()
    return Files()


def kept_for_undo(agent: str, reader: EpochReader) -> list[Trees]:
    """Return the workspace trees before and after each task that the agent can undo or redo, oldest first."""
    import msgspec

    from protocol.undo.records import FILES, Trees

    fields = [reader.field(agent, field) for field in reader.agent_snapshot(agent).fields if field.name == UNDO_FIELD]
    rows = {int(key.removeprefix(FILES)): field[key] for field in fields for key in field if key.startswith(FILES)}
    tasks: dict[str, Trees] = {}
    for _, data in sorted(rows.items()):
        row = msgspec.msgpack.decode(data, type=Trees)
        if row.uncommitted is None:
            tasks.setdefault(row.origin, row).after = row.after
    return [*tasks.values()]


def blobs_of(agent: str, *readers: EpochReader) -> Get:
    """Return a function that reads the agent's blobs from any of these epochs, which must share a store."""
    shelves = dict.fromkeys(shelf for reader in readers for shelf in files_of(agent, reader).shelves)
    return Shelves(readers[0].chunks, tuple(shelves)).get


def files_between(agent: str, field: str, old: EpochReader, new: EpochReader) -> dict[str, Any]:
    """The `differences` of one workspace."""
    before, after = (Digest(files_of(agent, reader).trees.get(field, EMPTY)) for reader in (old, new))
    return differences(blobs_of(agent, old, new), before, after)
