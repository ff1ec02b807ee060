"""The checkpoints of one thread, and the agent that keeps them for a `Saver`."""

from __future__ import annotations

import heapq
from collections.abc import Collection, MutableMapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from msgspec import Struct

from cleancut.langgraph.values import children, reach
from participant import Agent, Context, handler, keyed, message

Key: TypeAlias = tuple[str, str]
"""Of a checkpoint: its id, which grows with time, and its namespace."""
INDEX: Final = "langgraph-thread/%index"
"""It knows the threads and their runs. No thread has this name, since ``%`` is quoted in theirs."""
BATCH_BYTES: Final = 4 << 20
"""Of the blobs in one message."""


class Saved(Struct, array_like=True):
    """A checkpoint."""

    key: Key
    parent: str
    run: str
    head: bytes
    """The checkpoint without its values, and its metadata."""
    values: dict[str, bytes]
    deltas: list[str]
    """Channels whose value is made of the ancestors' writes."""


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
    """As a message, it adds these. The reply is False, and nothing is added, if they rest on a blob that is not there."""

    checkpoints: list[Saved] = []
    writes: list[Write] = []
    blobs: dict[bytes, bytes] = {}
    thread: str = ""

    def refs(self) -> list[bytes]:
        """Of the values."""
        return [*(ref for each in self.checkpoints for ref in each.values.values()), *(w.value for w in self.writes)]


@message("langgraph.find")
class Find(Struct):
    """Asks for the newest checkpoints that fit, with their writes."""

    ns: str | None = None
    id: str | None = None
    before: Key | None = None
    limit: int = 1


@message("langgraph.fetch")
class Fetch(Struct):
    """Asks for blobs. The reply has those that exist, as far as they fit into it."""

    refs: list[bytes]


@message("langgraph.delete")
class Delete(Struct):
    """Deletes the checkpoints of these runs; or all but the newest of each namespace; or else all."""

    runs: list[str] | None = None
    keep_latest: bool = False
    thread: str = ""


@message("langgraph.note")
class Note(Struct):
    """Tells the index which runs a thread has got, or has lost. The run ``""`` stands for the thread itself."""

    thread: str
    runs: list[str]
    exist: bool


@message("langgraph.which")
class Which(Struct):
    """Asks the index for the threads that have one of these runs."""

    runs: list[str]


@dataclass
class Thread:
    """Carries these messages out, on an agent's fields or on plain dicts."""

    checkpoints: MutableMapping[Key, Saved] = field(default_factory=dict)
    writes: MutableMapping[tuple[str, str, str, int], Write] = field(default_factory=dict)
    blobs: MutableMapping[bytes, bytes] = field(default_factory=dict)

    def add(self, rows: Rows) -> bool:
        needed = (*rows.refs(), *(ref for blob in rows.blobs.values() for ref in children(blob)))
        if any(ref[:1] == b"#" and ref not in rows.blobs and ref not in self.blobs for ref in needed):
            return False
        self.blobs.update({ref: blob for ref, blob in rows.blobs.items() if ref not in self.blobs})
        self.checkpoints.update({each.key: each for each in rows.checkpoints})
        for write in rows.writes:
            # Errors and interrupts have negative indexes, and the last one counts. Of other writes the first one does.
            if (key := (*write.key, write.task, write.index)) not in self.writes or write.index < 0:
                self.writes[key] = write
        return True

    def find(self, find: Find) -> Rows:
        keys = self.checkpoints.keys() if find.id is None or find.ns is None else [(find.id, find.ns)]
        fit = (key for key in keys if find.ns in (None, key[1]) and find.id in (None, key[0]))
        newest = heapq.nlargest(find.limit, (key for key in fit if find.before is None or key < find.before))
        found = [self.checkpoints[key] for key in newest if key in self.checkpoints]
        scan = getattr(self.writes, "scan", lambda key: [pair for pair in self.writes.items() if pair[0][:2] == key])
        return Rows(found, [write for each in found for _, write in scan(each.key)])

    def fetch(self, fetch: Fetch) -> Rows:
        found, size = {}, 0
        for ref in fetch.refs:
            if size < BATCH_BYTES and (blob := self.blobs.get(ref)) is not None:
                found[ref], size = blob, size + len(blob)
        return Rows(blobs=found)

    def newest(self) -> list[Key]:
        """The newest checkpoint of each namespace."""
        return list({key[1]: key for key in sorted(self.checkpoints)}.values())

    def keep_only(self, wanted: Collection[Key]) -> dict[bytes, bytes]:
        """Delete all but these checkpoints and what they rest on. Returns the blobs that stay."""
        kept: dict[Key, Saved] = {}
        for key in sorted(wanted):
            saved = kept[key] = self.checkpoints[key]
            deltas = set(saved.deltas)
            while deltas and (parent := (saved.parent, key[1])) in self.checkpoints and parent not in wanted:
                saved = kept[parent] = self.checkpoints[parent]
                deltas -= saved.values.keys()
        writes = {key: self.writes[key] for key in self.writes if key[:2] in kept}
        blobs, _ = reach(Rows([*kept.values()], [*writes.values()]).refs(), self.blobs)
        for rows, stay in ((self.checkpoints, kept), (self.writes, writes), (self.blobs, blobs)):
            for gone in [each for each in rows if each not in stay]:
                del rows[gone]  # type: ignore[arg-type]
        return blobs


class Threads(Agent, kind="langgraph-thread", history=False):
    """Keeps what a `Saver` saves: one agent on demand for each thread. Give it to ``Participant(hosts=[...])``.

    Its turns have no history, since their messages are the checkpoints, which ``get_state_history`` gives.
    """

    checkpoints = keyed(tuple[str, str], Saved)
    writes = keyed(tuple[str, str, str, int], Write)
    blobs = keyed(bytes, bytes)
    runs = keyed(tuple[str, str], bool)
    """Run and thread. A thread has those that the index knows of it."""

    def _thread(self) -> Thread:
        return Thread(self.checkpoints, self.writes, self.blobs)

    @handler
    async def _on_rows(self, ctx: Context, rows: Rows) -> bool:
        runs = {"", *(each.run for each in rows.checkpoints)}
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
