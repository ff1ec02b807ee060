"""`BlockingClient`: a synchronous `Client`, whose event loop runs in one background thread per process.

That is always an OS thread, even if gevent has patched `threading.Thread`. An event loop that runs in a greenlet
appears to be running in all other greenlets too, so Django would treat every view as async code and reject its
queries. This module never imports gevent.
"""

import _thread
import asyncio
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import Any, ClassVar, Final, Self, Unpack, overload

from participant.agents.agent import Agent
from participant.agents.mailbox.cancelling import WhenBusy
from participant.agents.messaging.requests import Request
from participant.agents.messaging.typed import AsyncHandler, M, PlainHandler, T, Target, addressed
from participant.clients.backend import InputOptions, StreamOptions
from participant.clients.client import Client
from participant.clients.found_agents import BlockingFoundAgents
from participant.clients.workflow_handle import WorkflowHandle
from participant.rules.quantity import Quantity, Total
from participant.runtime.api.calling.stream import Stream
from participant.runtime.api.calling.task_handle import TaskHandle
from participant.runtime.api.ingress.input_log import Taken
from participant.runtime.execution.steps.settlement import AnswerResult, Question
from participant.workflows.definition import Arguments, Workflow
from participant.workflows.late import LateMessage
from protocol.control.blocked_turns import BlockedTurn, Cause, TurnDecision
from protocol.control.tasks import BulkResult, TaskStatus
from protocol.errors import Refused
from protocol.following import TranscriptUpdate
from protocol.json_struct import JsonHandle
from protocol.undo.report import UndoReport

_JOIN_SECONDS: Final = 5.0

_POLL_SECONDS: Final = 60.0


class _LoopThread:
    """Runs coroutines for other threads, until it is closed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process = os.getpid()
        self.closed = False
        self._failure: Exception | None = None
        self._starting = unpatched("allocate_lock")()
        self._starting.acquire()
        self._join = start_thread(self._serve, "cleancut client")
        self._starting.acquire()
        if self._failure is not None:
            raise self._failure

    def _serve(self) -> None:
        try:
            # Under gevent, a loop's sockets belong to the thread that has made them.
            self._loop = asyncio.new_event_loop()
            self._stop = self._loop.create_future()
            self._ident = unpatched("get_ident")()
        except Exception as error:  # noqa: BLE001 - it is raised in the caller's thread
            self._failure = error
            return
        finally:
            self._starting.release()
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().run_until_complete(self._stop)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        ended = Refused("ended", "the client was closed meanwhile, or this process was forked")
        if self._process != os.getpid():
            work.close()
            raise ended
        tasks: list[asyncio.Task[T]] = []
        done = Wakeup()

        def begin() -> None:
            tasks.append(self._loop.create_task(work))
            tasks[0].add_done_callback(lambda task: task.cancelled() or task.exception())  # the caller may have gone
            tasks[0].add_done_callback(lambda _: done.set())

        with self._lock:
            if self.closed:
                work.close()
                raise ended
            self._loop.call_soon_threadsafe(begin)
        try:
            done.wait()
        except BaseException:  # such as a KeyboardInterrupt, or a time limit of gevent
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(lambda: tasks[0].cancel())  # noqa: PLW0108 - made on the loop
            raise
        if tasks[0].cancelled():
            raise ended
        return tasks[0].result()

    def close(self) -> None:
        if self._process != os.getpid():
            return
        if unpatched("get_ident")() == self._ident:  # the garbage collector runs in any thread
            self.closed = True
            self._loop.call_soon(self._stop.set_result, None)
            return
        with self._lock:
            self.closed = True
            self._loop.call_soon_threadsafe(self._stop.set_result, None)
        self._join(_JOIN_SECONDS)


class BlockingStream[Reply = Any]:
    """What `BlockingClient.stream` returns: a `Stream` that is read with ``for``."""

    def __init__(self, stream: Stream[Reply], thread: Callable[[], Any]) -> None:
        self._stream = stream
        self._thread = thread
        self._last_id = stream.last_id

    @property
    def last_id(self) -> str:
        """See `Stream.last_id`."""
        return self._last_id

    @property
    def reply(self) -> Reply:
        """See `Stream.reply`."""
        return self._stream.reply

    def __iter__(self) -> Generator[Any]:
        thread = self._thread()
        stream = self._stream
        items = self._stream.__aiter__()

        async def fetch(into: list[tuple[Any, str]]) -> Exception | None:
            """Fetch all buffered items at once, because a thread switch costs more than an item."""
            try:
                while not into or stream._next_is_buffered:  # noqa: SLF001 - this is the same stream for threads
                    into.append((await anext(items), stream.last_id))
            except Exception as error:  # noqa: BLE001 - it is raised after the items before it
                return error
            return None

        # If the caller stops early, the event loop closes `items` when it is garbage-collected.
        end = None
        while end is None:
            fetched: list[tuple[Any, str]] = []
            end = thread.run(fetch(fetched))
            for item, self._last_id in fetched:
                yield item
        if not isinstance(end, StopAsyncIteration):
            raise end


class BlockingTaskHandle(JsonHandle):
    """What `BlockingClient.task` returns: a `TaskHandle` without ``await``."""

    _json_attributes: ClassVar[tuple[str, ...]] = ("token",)

    def __init__(self, handle: TaskHandle, thread: Callable[[], _LoopThread]) -> None:
        self._handle = handle
        self._thread = thread
        self.token = handle.token
        """See `TaskHandle.token`."""

    def __repr__(self) -> str:
        return f"BlockingTaskHandle({self.token!r})"

    def status(self, *, timeout: float | None = 60) -> TaskStatus:
        """See `TaskHandle.status`."""
        return self._thread().run(self._handle.status(timeout=timeout))

    def wait(self, timeout: float | None = None) -> TaskStatus:
        """See `TaskHandle.wait`."""
        return self._thread().run(self._handle.wait(timeout=timeout))

    def pause(self, *, timeout: float | None = 60) -> TaskStatus:
        """See `TaskHandle.pause`."""
        return self._thread().run(self._handle.pause(timeout=timeout))

    def resume(self, *, timeout: float | None = 60) -> TaskStatus:
        """See `TaskHandle.resume`."""
        return self._thread().run(self._handle.resume(timeout=timeout))

    def cancel(self, *, timeout: float | None = 60) -> TaskStatus:
        """See `TaskHandle.cancel`."""
        return self._thread().run(self._handle.cancel(timeout=timeout))

    def retry_failed(self, *, confirm: bool = False, timeout: float | None = 60) -> int:
        """See `TaskHandle.retry_failed`."""
        return self._thread().run(self._handle.retry_failed(confirm=confirm, timeout=timeout))


class BlockingWorkflowHandle[T](BlockingTaskHandle):
    """What `BlockingClient.start` returns: a `WorkflowHandle` without ``await``."""

    _json_attributes: ClassVar[tuple[str, ...]] = ("id", "name", "token")

    def __init__(self, handle: WorkflowHandle[T], thread: Callable[[], _LoopThread]) -> None:
        super().__init__(handle, thread)
        self._workflow = handle
        self.id = handle.id
        """See `WorkflowHandle.id`."""
        self.name = handle.name
        """See `WorkflowHandle.name`."""

    def result(self, timeout: float | None = None) -> T:
        """See `WorkflowHandle.result`."""
        return self._thread().run(self._workflow.result(timeout))

    def data(self, *, timeout: float | None = 60) -> Any:  # noqa: ANN401 - the workflow's own type
        """See `WorkflowHandle.data`."""
        return self._thread().run(self._workflow.data(timeout=timeout))

    def late_messages(self, *, timeout: float | None = 60) -> list[LateMessage]:
        """See `WorkflowHandle.late_messages`."""
        return self._thread().run(self._workflow.late_messages(timeout=timeout))


class BlockingClient:
    """A `Client` without ``await``, for Flask, Django, scripts and task queues. It takes the same arguments.

    ::

        team = BlockingClient(folder="./chat")
        reply = team.call("chat/ann", Say("hello"))

    One is enough for a program. All its threads may use it at once, and so may processes that are forked from it.
    """

    def __init__(
        self,
        *,
        folder: str | os.PathLike[str] | None = None,
        database: str | None = None,
        coordinators: str | Sequence[str] = (),
        token: str = "",
        ca_file: str | os.PathLike[str] | None = None,
        direct: bool = True,
        strict: bool | int = True,
    ) -> None:
        self._client = Client(
            folder=folder,
            database=database,
            coordinators=coordinators,
            token=token,
            ca_file=ca_file,
            direct=direct,
            strict=strict,
        )
        self._threads: dict[int, _LoopThread] = {}
        """Keyed by process id, because threads do not survive a fork."""
        weakref.finalize(self, _close, self._threads)

    def _thread(self) -> _LoopThread:
        # No lock here, since a fork could copy it while it is held.
        if (thread := self._threads.get(os.getpid())) is None:
            created = _LoopThread()
            if (thread := self._threads.setdefault(os.getpid(), created)) is not created:
                created.close()
        return thread

    def __enter__(self) -> Self:
        """Nothing is opened yet."""
        return self

    def __exit__(self, *_: object) -> None:
        """See `close`."""
        self.close()

    def close(self) -> None:
        """Close the connections until the next use. Pending calls raise `Refused`, but their turns continue."""
        _close(self._threads)

    @overload
    def ingest(self, agent: str, message: object, *, call: bool = False, **options: Unpack[InputOptions]) -> Taken: ...
    @overload
    def ingest(
        self,
        handler: PlainHandler[M, object],
        name: str,
        message: M,
        /,
        *,
        call: bool = False,
        **options: Unpack[InputOptions],
    ) -> Taken: ...
    def ingest(
        self,
        agent: Target,
        message: object,
        *typed: object,
        token: str = "",
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
        call: bool = False,
        timeout: float | None = 30,
    ) -> Taken:
        """See `Client.ingest`."""
        agent, message = addressed(agent, message, typed)
        options = InputOptions(token=token, timeout=timeout, when_busy=when_busy, headers=headers, labels=labels)
        return self._thread().run(self._client.ingest(agent, message, call=call, **options))

    @overload
    def call(self, agent: str, message: Request[T], **options: Unpack[InputOptions]) -> T: ...
    @overload
    def call(self, agent: str, message: object, *, answer: type[T], **options: Unpack[InputOptions]) -> T: ...
    @overload
    def call(self, agent: str, message: object, *, answer: object = None, **options: Unpack[InputOptions]) -> Any: ...  # noqa: ANN401
    @overload
    def call(self, handler: AsyncHandler[M, T], name: str, message: M, /, **options: Unpack[InputOptions]) -> T: ...
    @overload
    def call(self, handler: PlainHandler[M, T], name: str, message: M, /, **options: Unpack[InputOptions]) -> T: ...
    def call(
        self,
        agent: Target,
        message: object,
        *typed: object,
        answer: object = None,
        token: str = "",
        timeout: float | None = 60,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Any:
        """See `Client.call`."""
        agent, message = addressed(agent, message, typed)
        options = InputOptions(token=token, timeout=timeout, when_busy=when_busy, headers=headers, labels=labels)
        return self._thread().run(self._client.call(agent, message, answer=answer, **options))

    @overload
    def stream(
        self, agent: str, message: object, *, answer: type[T], **options: Unpack[StreamOptions]
    ) -> BlockingStream[T]: ...
    @overload
    def stream(
        self, agent: str, message: object, *, answer: object = None, **options: Unpack[StreamOptions]
    ) -> BlockingStream[Any]: ...
    @overload
    def stream(
        self, handler: AsyncHandler[M, T], name: str, message: M, /, **options: Unpack[StreamOptions]
    ) -> BlockingStream[T]: ...
    @overload
    def stream(
        self, handler: PlainHandler[M, T], name: str, message: M, /, **options: Unpack[StreamOptions]
    ) -> BlockingStream[T]: ...
    def stream(
        self,
        agent: Target,
        message: object,
        *typed: object,
        answer: object = None,
        item: object = None,
        token: str = "",
        after: str = "",
        timeout: float | None = None,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> BlockingStream[Any]:
        """See `Client.stream`."""
        agent, message = addressed(agent, message, typed)
        options = InputOptions(token=token, timeout=timeout, when_busy=when_busy, headers=headers, labels=labels)
        stream = self._client.stream(agent, message, answer=answer, item=item, after=after, **options)
        return BlockingStream(stream, self._thread)

    def follow(
        self, agent: str, *, after: str = "", inner: bool = False, details: bool = False, timeout: float | None = 30
    ) -> Generator[TranscriptUpdate]:
        """See `Client.follow`."""
        thread = self._thread()
        updates = self._client.follow(agent, after=after, inner=inner, details=details, timeout=timeout)

        async def fetch() -> TranscriptUpdate:
            return await anext(updates)

        while True:
            yield thread.run(fetch())

    def cancel(self, agent: str, token: str | None = None, *, timeout: float | None = 30) -> bool:
        """See `Client.cancel`."""
        return self._thread().run(self._client.cancel(agent, token, timeout=timeout))

    def undo(
        self,
        agent: str,
        before: str | None = None,
        *,
        check: bool = False,
        alone: bool = False,
        overwrite: bool = False,
        when_busy: WhenBusy = "refuse",
        token: str = "",
        timeout: float | None = 60,
    ) -> UndoReport:
        """See `Client.undo`."""
        return self._thread().run(
            self._client.undo(
                agent,
                before,
                check=check,
                alone=alone,
                overwrite=overwrite,
                when_busy=when_busy,
                token=token,
                timeout=timeout,
            )
        )

    def redo(
        self,
        agent: str,
        *,
        check: bool = False,
        alone: bool = False,
        overwrite: bool = False,
        when_busy: WhenBusy = "refuse",
        token: str = "",
        timeout: float | None = 60,
    ) -> UndoReport:
        """See `Client.redo`."""
        return self._thread().run(
            self._client.redo(
                agent, check=check, alone=alone, overwrite=overwrite, when_busy=when_busy, token=token, timeout=timeout
            )
        )

    def copy(
        self,
        agent: str,
        to: str,
        *,
        before: str | None = None,
        timers: bool | None = None,
        token: str = "",
        timeout: float | None = 60,
    ) -> UndoReport:
        """See `Client.copy`."""
        return self._thread().run(
            self._client.copy(agent, to, before=before, timers=timers, token=token, timeout=timeout)
        )

    def questions(self, agent: str = "", *, partial: bool = False, timeout: float | None = 30) -> tuple[Question, ...]:
        """See `Client.questions`."""
        return self._thread().run(self._client.questions(agent, partial=partial, timeout=timeout))

    def answer(self, token: str, value: object, *, timeout: float | None = 30) -> AnswerResult:
        """See `Client.answer`."""
        return self._thread().run(self._client.answer(token, value, timeout=timeout))

    def task(self, token: str) -> BlockingTaskHandle:
        """See `Client.task`."""
        return BlockingTaskHandle(self._client.task(token), self._thread)

    def tasks(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        kind: str = "",
        prefix: str = "",
        partial: bool = False,
        timeout: float | None = 30,
    ) -> Iterator[BlockingTaskHandle]:
        """See `Client.tasks`."""
        thread = self._thread()
        handles = self._client.tasks(
            labels=labels, state=state, kind=kind, prefix=prefix, partial=partial, timeout=timeout
        )

        async def next_handle() -> TaskHandle | None:
            return await anext(handles, None)

        while (handle := thread.run(next_handle())) is not None:
            yield BlockingTaskHandle(handle, self._thread)

    def cancel_tasks(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        kind: str = "",
        prefix: str = "",
        tokens: Sequence[str] | None = None,
        dry_run: bool = False,
        timeout: float | None = 600,
    ) -> BulkResult:
        """See `Client.cancel_tasks`."""
        return self._thread().run(
            self._client.cancel_tasks(
                labels=labels, state=state, kind=kind, prefix=prefix, tokens=tokens, dry_run=dry_run, timeout=timeout
            )
        )

    def retry_tasks(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        kind: str = "",
        prefix: str = "",
        tokens: Sequence[str] | None = None,
        dry_run: bool = False,
        confirm: bool = False,
        timeout: float | None = 600,
    ) -> BulkResult:
        """See `Client.retry_tasks`."""
        return self._thread().run(
            self._client.retry_tasks(
                confirm=confirm,
                labels=labels,
                state=state,
                kind=kind,
                prefix=prefix,
                tokens=tokens,
                dry_run=dry_run,
                timeout=timeout,
            )
        )

    def agents(
        self,
        kind: type[Agent] | str,
        /,
        *,
        where: Mapping[str, object] | None = None,
        fields: Sequence[str] = (),
        order_by: str | None = None,
        limit: int | None = None,
        epoch: int | str | None = None,
        partial: bool = False,
        timeout: float | None = 60,
    ) -> BlockingFoundAgents:
        """See `Client.agents`."""
        found = self._client.agents(
            kind,
            where=where,
            fields=fields,
            order_by=order_by,
            limit=limit,
            epoch=epoch,
            partial=partial,
            timeout=timeout,
        )
        # The result must keep this client alive, because a client that is collected closes its thread.
        return BlockingFoundAgents(found, lambda fetching: self._thread().run(fetching))

    def total[N: int | Decimal | float](
        self,
        quantity: Quantity[N],
        /,
        *,
        epoch: int | str | None = None,
        partial: bool = False,
        timeout: float | None = 60,
    ) -> Total[N]:
        """See `Client.total`."""
        return self._thread().run(self._client.total(quantity, epoch=epoch, partial=partial, timeout=timeout))

    def forget_agents(
        self,
        pattern: str,
        *,
        ended_ago: float | str | timedelta | None = None,
        dry_run: bool = False,
        timeout: float | None = 600,
    ) -> list[str]:
        """See `Client.forget_agents`."""
        return self._thread().run(
            self._client.forget_agents(pattern, ended_ago=ended_ago, dry_run=dry_run, timeout=timeout)
        )

    def erase_agents(
        self, pattern: str, *, dry_run: bool = False, delete_folders: bool = False, timeout: float | None = 3600
    ) -> dict[str, Any]:
        """See `Client.erase_agents`."""
        return self._thread().run(
            self._client.erase_agents(pattern, dry_run=dry_run, delete_folders=delete_folders, timeout=timeout)
        )

    def blocked_turns(
        self,
        *,
        agent: str = "",
        kind: str = "",
        cause: Cause | None = None,
        partial: bool = False,
        timeout: float | None = 30,
    ) -> list[BlockedTurn]:
        """See `Client.blocked_turns`."""
        return self._thread().run(
            self._client.blocked_turns(agent=agent, kind=kind, cause=cause, partial=partial, timeout=timeout)
        )

    def accept_code(
        self, turns: BlockedTurn | Iterable[BlockedTurn], /, *, why: str = "", timeout: float | None = 60
    ) -> TurnDecision:
        """See `Client.accept_code`."""
        return self._thread().run(self._client.accept_code(turns, why=why, timeout=timeout))

    def end_turns(
        self, turns: BlockedTurn | Iterable[BlockedTurn], /, *, why: str = "", timeout: float | None = 60
    ) -> TurnDecision:
        """See `Client.end_turns`."""
        return self._thread().run(self._client.end_turns(turns, why=why, timeout=timeout))

    def start(
        self,
        workflow: type[Workflow[T, *Arguments]],
        name: str,
        /,
        *arguments: *Arguments,
        labels: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = 30,
    ) -> BlockingWorkflowHandle[T]:
        """See `Client.start`."""
        starting = self._client.start(workflow, name, *arguments, labels=labels, headers=headers, timeout=timeout)
        return BlockingWorkflowHandle(self._thread().run(starting), self._thread)

    def workflow(self, workflow: type[Workflow[T, *Arguments]], name: str, /) -> BlockingWorkflowHandle[T]:
        """See `Client.workflow`."""
        return BlockingWorkflowHandle(self._client.workflow(workflow, name), self._thread)

    def workflows(
        self,
        workflow: type[Workflow[T, *Arguments]],
        /,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        status: str = "",
        partial: bool = False,
        timeout: float | None = 30,
    ) -> Iterator[BlockingWorkflowHandle[T]]:
        """See `Client.workflows`."""
        thread = self._thread()
        handles = self._client.workflows(
            workflow, labels=labels, state=state, status=status, partial=partial, timeout=timeout
        )

        async def next_handle() -> WorkflowHandle[T] | None:
            return await anext(handles, None)

        while (handle := thread.run(next_handle())) is not None:
            yield BlockingWorkflowHandle(handle, self._thread)

    def wait_quiet(self, *, timers: bool = False, timeout: float | None = 60) -> int:
        """See `Client.wait_quiet`."""
        return self._thread().run(self._client.wait_quiet(timers=timers, timeout=timeout))


def _close(threads: dict[int, _LoopThread]) -> None:
    with suppress(KeyError):
        threads.pop(os.getpid()).close()


def _has_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def unpatched(name: str) -> Any:  # noqa: ANN401 - one of several functions
    """Return a function of ``_thread``, bypassing gevent's monkey patches."""
    return sys.modules["gevent.monkey"].get_original("_thread", name) if _has_gevent() else getattr(_thread, name)


def start_thread(work: Callable[[], None], name: str) -> Callable[[float], object]:
    """Run `work` in a new daemon OS thread. Returns its join function, which takes a timeout in seconds."""
    if not _has_gevent():
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread.join

    def with_own_hub() -> None:
        try:
            work()
        finally:
            # The hub has descriptors. And Python aborts if it ends while another thread switches greenlets.
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)
            runs.release()

    runs = unpatched("allocate_lock")()
    runs.acquire()
    unpatched("start_new_thread")(with_own_hub, ())
    return lambda seconds: runs.acquire(timeout=seconds)


class Wakeup:
    """An event that its creator waits for and another thread sets. Under gevent, other greenlets keep running."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self._hub = None
        if _has_gevent():
            gevent = sys.modules["gevent"]
            self._event = gevent.event.Event()
            self._hub = gevent.get_hub()

    def set(self) -> None:
        """End the wait."""
        if self._hub is None:
            self._event.set()
        else:
            self._hub.loop.run_callback_threadsafe(self._event.set)

    def wait(self) -> None:
        """Return once `set` was called."""
        # gevent reports a wait without a timeout as a deadlock if no other greenlet is waiting for anything.
        while not self._event.wait(_POLL_SECONDS):
            pass
