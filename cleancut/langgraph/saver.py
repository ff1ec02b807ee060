"""Implements LangGraph's checkpointer interface with the messages of `cleancut.langgraph.threads`.

"Thread" means a LangGraph thread (a conversation). Values are content-addressed blobs (`cleancut.langgraph.values`).
"""

# ruff: noqa: ANN401, TC002 - arbitrary graph values; help() needs the imported names

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
from collections import ChainMap
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any, Final, Self, cast
from urllib.parse import quote

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint import base
from langgraph.checkpoint.serde.base import SerializerProtocol

from cleancut.langgraph.recent import Recent
from cleancut.langgraph.threads import (
    BATCH_BYTES,
    INDEX,
    Delete,
    Fetch,
    Find,
    Rows,
    Saved,
    Thread,
    Threads,
    Which,
    Write,
)
from cleancut.langgraph.values import Values, reach, ref_of
from participant import BlockingClient, Client, Participant
from protocol import LocalProtocolError

_ANSWERS: Final[dict[object, object]] = {Rows: bool, Find: Rows, Fetch: Rows, Which: list[str]}
_PAGE: Final = 64
_THREADS_CACHED: Final = 128


def run_without_loop[T](work: Awaitable[T]) -> T:
    """Run a coroutine that never suspends. This lets one implementation serve both async and blocking callers."""
    try:
        work.__await__().send(None)
    except StopIteration as end:
        return cast("T", end.value)
    raise AssertionError("blocking code has awaited something")


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The event loop of this thread."""
    return asyncio._get_running_loop()  # noqa: SLF001 - it is in asyncio's __all__


def _where(config: RunnableConfig) -> tuple[str, str, str | None]:
    configurable = config["configurable"]
    return (
        str(configurable["thread_id"]),
        configurable.get("checkpoint_ns", ""),
        configurable.get("checkpoint_id") or None,
    )


def _config(thread: str, key: tuple[str, str]) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": key[1], "checkpoint_id": key[0]}}


def _blocking(name: str) -> Any:
    def method(self: Checkpointer, *arguments: Any, **keywords: Any) -> Any:
        return run_without_loop(getattr(self.blocking_twin(), name)(*arguments, **keywords))

    return method


class Checkpointer(base.BaseCheckpointSaver[int]):
    """The common logic. A subclass implements `ask`, which reaches the storage of a thread."""

    blocks = saves_tuples = loads_tuples = False
    recent: Recent | None = None

    def __init__(self, serde: SerializerProtocol | None) -> None:
        super().__init__(serde=serde)
        self.known: Callable[[str], dict[bytes, bytes]] = functools.lru_cache(_THREADS_CACHED)(lambda _: {})
        """Returns the blobs that a thread is believed to have. The thread verifies that on each write."""
        self._last: Callable[[str], list[Saved]] = functools.lru_cache(_THREADS_CACHED)(lambda _: [])
        """The checkpoint of a thread that was read or written last."""

    async def ask(self, thread: str, message: Any) -> Any:
        """Send a message to a thread and return its reply. This must not suspend if `blocks` is set."""
        raise NotImplementedError

    def blocking_twin(self) -> Self:
        twin = copy.copy(self)
        twin.blocks = True
        return twin

    async def _add(self, thread: str, rows: Rows, new: dict[bytes, bytes], known: dict[bytes, bytes]) -> None:
        if not await self._send(thread, rows, new):  # another worker has pruned the thread, or it was rolled back
            new, _ = reach(rows.refs(), ChainMap(new, known))
            if not await self._send(thread, rows, new):
                raise LookupError(f"thread {thread!r} is being pruned or deleted, so this was not saved; try it again")
        known.update(new)

    async def _send(self, thread: str, rows: Rows, blobs: dict[bytes, bytes]) -> bool:
        batch = Rows(thread=thread)
        size = 0
        for ref, blob in blobs.items():
            if size and size + len(blob) > BATCH_BYTES:
                if not await self.ask(thread, batch):
                    return False
                batch = Rows(thread=thread)
                size = 0
            batch.blobs[ref] = blob
            size = size + len(blob)
        return bool(await self.ask(thread, Rows(rows.checkpoints, rows.writes, batch.blobs, thread)))

    async def _find(self, thread: str, find: Find) -> Rows:
        """Return the matching checkpoints together with all their blobs."""
        known = self.known(thread)
        rows = await self.ask(thread, find)
        while True:
            blobs, missing = reach(rows.refs(), known)
            if not missing:
                return Rows(rows.checkpoints, rows.writes, blobs)
            known.update(fetched := (await self.ask(thread, Fetch(list(missing)))).blobs)
            if not fetched:  # they were deleted meanwhile
                before = rows
                rows = await self.ask(thread, find)
                if rows == before:
                    raise LookupError(f"thread {thread!r} lacks {len(missing)} values of its checkpoints")

    async def _pages(self, thread: str, find: Find) -> AsyncIterator[Rows]:
        while (rows := await self._find(thread, find)).checkpoints:
            yield rows
            find = Find(find.ns, find.id, rows.checkpoints[-1].key, find.limit)

    def _tuple(self, thread: str, saved: Saved, rows: Rows) -> base.CheckpointTuple:
        load = Values(self.serde, rows.blobs, self.recent, tuples=self.loads_tuples).load
        checkpoint, metadata = load(saved.head)
        checkpoint["channel_values"] = {channel: load(ref) for channel, ref in saved.values.items()}
        writes = sorted((w for w in rows.writes if w.key == saved.key), key=lambda w: (w.path, w.task, w.index))
        parent = _config(thread, (saved.parent, saved.key[1])) if saved.parent else None
        pending = [(write.task, write.channel, load(write.value)) for write in writes]
        return base.CheckpointTuple(_config(thread, saved.key), checkpoint, metadata, parent, pending)

    async def aget_tuple(self, config: RunnableConfig) -> base.CheckpointTuple | None:
        thread, ns, identity = _where(config)
        rows = await self._find(thread, Find(ns, identity))
        self._last(thread)[:] = rows.checkpoints
        return self._tuple(thread, rows.checkpoints[0], rows) if rows.checkpoints else None

    async def aput(self, config: RunnableConfig, checkpoint: Any, metadata: Any, new_versions: Any) -> RunnableConfig:
        thread, ns, parent = _where(config)
        known = self.known(thread)
        about = base.get_checkpoint_metadata(config, metadata)
        values = Values(self.serde, known, self.recent, tuples=self.saves_tuples)
        before = next((last.values for last in self._last(thread) if last.key == (parent, ns)), {})
        refs = {
            channel: before[channel]
            if channel not in new_versions and before.get(channel) in known
            else values.keep(value)
            for channel, value in checkpoint["channel_values"].items()
        }
        deltas = [channel for channel in about.get("counters_since_delta_snapshot") or () if channel not in refs]
        head = Values(self.serde, {}, tuples=False).dump([{**checkpoint, "channel_values": None}, about])
        saved = Saved((checkpoint["id"], ns), parent or "", str(about.get("run_id") or ""), head, refs, deltas)
        await self._add(thread, Rows([saved]), values.new, known)
        self._last(thread)[:] = [saved]
        return _config(thread, saved.key)

    async def aput_writes(self, config: RunnableConfig, writes: Any, task_id: str, task_path: str = "") -> None:
        thread, ns, identity = _where(config)
        values = Values(self.serde, known := self.known(thread), tuples=False)
        key = (identity or "", ns)
        rows = [
            Write(key, task_path, task_id, base.WRITES_IDX_MAP.get(channel, index), channel, values.keep(value))
            for index, (channel, value) in enumerate(writes)
        ]
        await self._add(thread, Rows(writes=rows), values.new, known)

    get_tuple, put, put_writes = map(_blocking, ("aget_tuple", "aput", "aput_writes"))


class Local(Checkpointer):
    """A checkpointer with direct access to a single `Thread`."""

    def __init__(self, serde: SerializerProtocol | None, thread: Thread) -> None:
        super().__init__(serde)
        self.thread = thread

    def before_run(self, loop: Any) -> None:
        """Called before LangGraph reads the input of a run that has this checkpointer."""

    async def ask(self, thread: str, message: Any) -> Any:
        handlers: Any = {Rows: self.thread.add, Find: self.thread.find, Fetch: self.thread.fetch}
        return handlers[type(message)](message)


class Saver(Checkpointer):
    """A sync and async checkpointer: ``builder.compile(checkpointer=Saver(team))``. A participant must host `Threads`.

    Args:
        team: The connection to the cluster. With a participant or a `Client`, create the saver on its event loop, and
            call the sync methods from other threads.
        serde: LangGraph's serializer.
    """

    def __init__(self, team: Participant | Client | BlockingClient, *, serde: SerializerProtocol | None = None) -> None:
        super().__init__(serde)
        self._team = team
        self._loop = running_loop()

    async def ask(self, thread: str, message: Any) -> Any:
        name = quote(thread, safe="", errors="surrogatepass")
        if not name.strip(".") or len(name) > 200:
            name = "%" + ref_of(name.encode()).hex()
        agent = INDEX if isinstance(message, Which) else f"{Threads.kind}/{name}"
        call: Any = functools.partial(self._team.call, agent, message, answer=_ANSWERS.get(type(message)))
        if not inspect.iscoroutinefunction(self._team.call):
            return call() if self.blocks else await asyncio.to_thread(call)
        if not self.blocks:
            return await call()
        if self._loop is None or self._loop is running_loop() or not self._loop.is_running():
            raise LocalProtocolError(
                f"this Saver has a {type(self._team).__name__}, so its sync methods need that object's event loop to "
                "run in another thread. Use graph.ainvoke and graph.aget_state, or Saver(BlockingClient(...))"
            )
        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002 - LangGraph's name
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[base.CheckpointTuple]:
        given = (config or {}).get("configurable", {})
        count = 0
        end = (before["configurable"]["checkpoint_id"], "") if before else None
        find = Find(given.get("checkpoint_ns"), given.get("checkpoint_id") or None, end, min(limit or _PAGE, _PAGE))
        for thread in [str(given["thread_id"])] if "thread_id" in given else await self.ask("", Which([""])):
            async for rows in self._pages(thread, find):
                for saved in rows.checkpoints:
                    _, metadata = Values(self.serde, {}).load(saved.head)
                    if count != limit and all(metadata.get(name) == value for name, value in (filter or {}).items()):
                        count += 1
                        yield self._tuple(thread, saved, rows)
                if count == limit:
                    return

    def list(self, config: RunnableConfig | None, **which: Any) -> Iterator[base.CheckpointTuple]:
        checkpoints = self.blocking_twin().alist(config, **which)
        while (checkpoint := run_without_loop(anext(checkpoints, None))) is not None:
            yield checkpoint

    async def adelete_thread(self, thread_id: str) -> None:
        await self.aprune([thread_id], strategy="delete")

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        if strategy not in {"keep_latest", "delete"}:
            raise ValueError(f"prune: strategy= must be 'keep_latest' or 'delete', got {strategy!r}")
        for thread in map(str, thread_ids):
            await self.ask(thread, Delete(keep_latest=strategy == "keep_latest", thread=thread))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        runs = [str(run) for run in run_ids if run]
        for thread in await self.ask("", Which(runs)):
            await self.ask(thread, Delete(runs, thread=thread))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        sent: dict[bytes, bytes] = {}
        async for rows in self._pages(str(source_thread_id), Find(limit=_PAGE)):
            new = {ref: blob for ref, blob in rows.blobs.items() if ref not in sent}
            await self._add(str(target_thread_id), rows, new, sent)

    delete_thread, prune = map(_blocking, ("adelete_thread", "aprune"))
    delete_for_runs, copy_thread = map(_blocking, ("adelete_for_runs", "acopy_thread"))
