"""Stores the checkpoints of a LangGraph thread (a conversation), and defines the agent that does so for a `Saver`.

Checkpoints refer to their values by *refs*, the content addresses of blobs (`cleancut.langgraph.values`).
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, MutableMapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from msgspec import Struct

from cleancut.langgraph.values import children, reach
from participant import Agent, Context, handler, keyed, message

Key: TypeAlias = tuple[str, str]
"""A checkpoint's id, which increases over time, and its namespace."""
INDEX: Final = "langgraph-thread/%index"
"""The agent that indexes threads by run. No thread has this name, since ``%`` is escaped in thread names."""
BATCH_BYTES: Final = 4 << 20
"""The target size of the blobs in one message."""


class Saved(Struct, array_like=True):
    """A checkpoint."""

    key: Key
    parent: str
    run: str
    head: bytes
    """The checkpoint without its values, and its metadata."""
    values: dict[str, bytes]
    deltas: list[str]
    """The channels whose value is rebuilt from the writes of ancestor checkpoints."""


class Write(Struct, array_like=True):
    """What a task has written to a channel, after the checkpoint with this key."""

    key: Key
    path: str
    task: str
    index: int
    channel: str
    value: bytes


@message("langgraph.rows")
class Rows(Struct):
    """A batch of rows. As a message it adds them, or replies False and adds nothing if a required blob is missing."""

    checkpoints: list[Saved] = []
    writes: list[Write] = []
    blobs: dict[bytes, bytes] = {}
    thread: str = ""

    def refs(self) -> list[bytes]:
        """Return the refs of all values in the checkpoints and writes."""
        return [
            *(ref for checkpoint in self.checkpoints for ref in checkpoint.values.values()),
            *(write.value for write in self.writes),
        ]


@message("langgraph.find")
class Find(Struct):
    """Requests the newest matching checkpoints, with their writes."""

    ns: str | None = None
    id: str | None = None
    before: Key | None = None
    limit: int = 1


@message("langgraph.fetch")
class Fetch(Struct):
    """Requests blobs. The reply contains those that exist, up to about `BATCH_BYTES`."""

    refs: list[bytes]


@message("langgraph.delete")
class Delete(Struct):
    """Deletes the checkpoints of these runs; or all but the newest of each namespace; or else all."""

    runs: list[str] | None = None
    keep_latest: bool = False
    thread: str = ""


@message("langgraph.note")
class Note(Struct):
    """Reports a thread's added or removed runs to the index. The run ``""`` represents the thread itself."""

    thread: str
    runs: list[str]
    exist: bool


@message("langgraph.which")
class Which(Struct):
    """Asks the index for the threads that have one of these runs."""

    runs: list[str]


@dataclass
class Thread:
    """Implements the storage operations, on an agent's fields or on plain dicts."""

    checkpoints: MutableMapping[Key, Saved] = field(default_factory=dict)
    writes: MutableMapping[tuple[str, str, str, int], Write] = field(default_factory=dict)
    blobs: MutableMapping[bytes, bytes] = field(default_factory=dict)

    def add(self, rows: Rows) -> bool:
        needed = (*rows.refs(), *(ref for blob in rows.blobs.values() for ref in children(blob)))
        if any(ref[:1] == b"#" and ref not in rows.blobs and ref not in self.blobs for ref in needed):
            return False
        self.blobs.update({ref: blob for ref, blob in rows.blobs.items() if ref not in self.blobs})
        self.checkpoints.update({checkpoint.key: checkpoint for checkpoint in rows.checkpoints})
        for write in rows.writes:
            # For errors and interrupts (negative indexes) the last write wins. Otherwise the first one does.
            if (key := (*write.key, write.task, write.index)) not in self.writes or write.index < 0:
                self.writes[key] = write
        return True

    def find(self, find: Find) -> Rows:
        keys = self.checkpoints.keys() if find.id is None or find.ns is None else [(find.id, find.ns)]
        matching = (key for key in keys if find.ns in (None, key[1]) and find.id in (None, key[0]))
        newest = heapq.nlargest(find.limit, (key for key in matching if find.before is None or key < find.before))
        checkpoints = [self.checkpoints[key] for key in newest if key in self.checkpoints]
        scan = getattr(self.writes, "scan", lambda key: [pair for pair in self.writes.items() if pair[0][:2] == key])
        return Rows(checkpoints, [write for checkpoint in checkpoints for _, write in scan(checkpoint.key)])

    def fetch(self, fetch: Fetch) -> Rows:
        blobs = {}
        size = 0
        for ref in fetch.refs:
            if size < BATCH_BYTES and (blob := self.blobs.get(ref)) is not None:
                blobs[ref] = blob
                size = size + len(blob)
        return Rows(blobs=blobs)

    def newest(self) -> list[Key]:
        """The newest checkpoint of each namespace."""
        return list({key[1]: key for key in sorted(self.checkpoints)}.values())

    def keep_only(self, wanted: Collection[Key]) -> dict[bytes, bytes]:
        """Delete everything except these checkpoints and their dependencies. Returns the remaining blobs."""
        kept: dict[Key, Saved] = {}
        for key in sorted(wanted):
            saved = kept[key] = self.checkpoints[key]
            deltas = set(saved.deltas)
            while deltas and (parent := (saved.parent, key[1])) in self.checkpoints and parent not in wanted:
                saved = kept[parent] = self.checkpoints[parent]
                deltas -= saved.values.keys()
        writes = {key: self.writes[key] for key in self.writes if key[:2] in kept}
        blobs, _ = reach(Rows([*kept.values()], [*writes.values()]).refs(), self.blobs)
        for rows, retained in ((self.checkpoints, kept), (self.writes, writes), (self.blobs, blobs)):
            for obsolete in [row for row in rows if row not in retained]:
                del rows[obsolete]  # type: ignore[arg-type]
        return blobs


class Threads(Agent, kind="langgraph-thread", history=False):
    """The storage of a `Saver`, with one on-demand agent per thread. Pass it to ``Participant(hosts=[...])``.

    Its turns have no history, since their messages are the checkpoints, which ``get_state_history`` gives.
    """

    checkpoints = keyed(tuple[str, str], Saved)
    writes = keyed(tuple[str, str, str, int], Write)
    blobs = keyed(bytes, bytes)
    runs = keyed(tuple[str, str], bool)
    """The set of (run, thread) pairs. A thread's agent holds those that it has reported to the index."""

    def _thread(self) -> Thread:
        return Thread(self.checkpoints, self.writes, self.blobs)

    @handler
    async def _on_rows(self, ctx: Context, rows: Rows) -> bool:
        runs = {"", *(checkpoint.run for checkpoint in rows.checkpoints)}
        if not self._thread().add(rows):
            return False
        await self._note(ctx, Note(rows.thread, sorted(r for r in runs if (r, rows.thread) not in self.runs), True))  # noqa: FBT003
        return True

    @handler
    async def _on_delete(self, ctx: Context, delete: Delete) -> None:
        thread = self._thread()
        wanted = thread.newest() if delete.keep_latest else []
        if delete.runs is not None:
            wanted = [key for key, saved in self.checkpoints.items() if saved.run not in delete.runs]
        thread.keep_only(set(wanted))
        left = {run for saved in self.checkpoints.values() for run in ("", saved.run)}
        await self._note(ctx, Note(delete.thread, sorted(run for run, _ in self.runs if run not in left), exist=False))
        if not left:
            ctx.forget()

    async def _note(self, ctx: Context, note: Note) -> None:
        if note.runs:
            self._on_note(ctx, note)
            await ctx.call(INDEX, note, diverged="anew")

    @handler
    def _on_note(self, ctx: Context, note: Note) -> None:
        for run in note.runs:
            if note.exist:
                self.runs[run, note.thread] = True
            else:
                self.runs.pop((run, note.thread), None)

    @handler(read_only=True)
    def _on_which(self, ctx: Context, which: Which) -> list[str]:
        return sorted({thread for run in which.runs for (_, thread), _ in self.runs.scan((run,))})

    @handler(read_only=True)
    def _on_find(self, ctx: Context, find: Find) -> Rows:
        return self._thread().find(find)

    @handler(read_only=True)
    def _on_fetch(self, ctx: Context, fetch: Fetch) -> Rows:
        return self._thread().fetch(fetch)
