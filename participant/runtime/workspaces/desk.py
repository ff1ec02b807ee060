"""Goes around the handlers, steps, waits and commits of one agent with workspaces, and has threads do what `Space` needs then.

Work on the folders is done in the order in which it was asked for, and to its end, even if nobody waits for it any more.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import sys
import threading
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import msgspec
from blake3 import blake3

from participant.agents.agent import Agent, Handler
from participant.agents.cancelling import why_left_out
from participant.agents.inner import InnerContext, top_of
from participant.agents.reading import ReadContext
from participant.agents.steps.arguments import respelled
from participant.agents.steps.rules import NotDone, Parking, StepCall, finished_of
from participant.agents.which_tree import Note
from participant.effects.entries import intent_digest, plain_name
from participant.runtime.base.threads import in_thread
from participant.runtime.replay.run import run_of
from participant.runtime.workspaces.book import LOST, Book
from participant.runtime.workspaces.children import this_process
from participant.runtime.workspaces.noted_folder import NotedFolder, read_note
from participant.runtime.workspaces.place import claim, folder_of
from participant.runtime.workspaces.space import Space, Step
from participant.state.fields import TURN_CONTEXT
from protocol.envelope import START_TYPE
from protocol.epochs.journal import note_in
from protocol.epochs.manifest import FileChange, Files
from protocol.epochs.packs import ChunkReader
from protocol.epochs.shelves import Shelves
from protocol.errors import RecoveryError, SnapshotError, StoreError, describe
from protocol.limits import LEFT_PROGRAMS_SECONDS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable
    from pathlib import Path

    from participant.agents.context import Context
    from participant.agents.files import AgentFiles
    from participant.agents.steps.rules import Call
    from participant.runtime.workspaces.place import Claim
    from participant.runtime.workspaces.site import Site
    from participant.state.workspace import WorkspaceField
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.trees.nodes import Get

log = logging.getLogger("cleancut.participant.files")

T = TypeVar("T")

_SAVED: Final = "files "
"""Begins the note of a step's result: the workspaces that it has changed, in brackets."""
_PARKED: Final = b"parked"


class Desk:
    """It outlasts a rollback, as running steps do."""

    def __init__(self, site: Site, files: AgentFiles) -> None:
        self._site, self.files, self._agent = site, files, files.host.id
        self.book = Book(self._agent, site.pages, site.store, self._writing, site.unused)
        self.spaces: dict[str, Space] = {}
        self.in_use: dict[str, int] = {}
        """Trees that the folders have held, each with the newest epoch at that time."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.lent: list[tuple[frozenset[str], int, asyncio.Future[Files]]] = []
        self._paths: dict[str, Path] = {}
        self._claims: list[Claim] = []
        self._lock = asyncio.Lock()
        self._loaded: object = None
        self._in_line: object = None
        """The `_load` with whose state the folders are in line."""
        self._tidying: asyncio.Task[None] | None = None
        self._steps: dict[asyncio.Task[Any], None] = {}
        self._threads: set[threading.Event] = set()
        self._calling: dict[Step, str] = {}
        """Steps whose functions run, each with its `StepCall.inside`."""
        self._waits: dict[bytes, tuple[bytes, ...]] = {}
        """By place, each with the steps around it."""
        self._saved: tuple[object, dict[str, str]] = None, {}
        self._left_clean, self._released = True, False
        self.serve(files)

    def serve(self, files: AgentFiles) -> None:
        """This is the agent's host now."""
        self.files, files.desk = files, self
        for name, cell in files.cells.items():
            cell.folder = partial(self._path_for_code, name)

    @property
    def _load(self) -> object:
        return self.files, self.files.loads

    def path(self, name: str) -> Path:
        """The folder of a field."""
        if name not in self._paths:
            self._paths[name] = self._site.folder(self._agent, cast("WorkspaceField", self.files.cells[name].spec))
        return self._paths[name]

    def stands_for(self, given: Path) -> Path | None:
        """Where a path is here that lies in a workspace's pattern, or in what that gives; None: it lies in none."""
        for name, cell in self.files.cells.items():
            pattern = self._site.pattern(cast("WorkspaceField", cell.spec))
            for root in (self.path(name), pattern.resolve(), folder_of(pattern, self._agent)):
                if given.is_relative_to(root):
                    return self.path(name) / given.relative_to(root)
        return None

    def _path_for_code(self, name: str) -> Path | None:
        unfetched = self._in_line != self._load and isinstance(TURN_CONTEXT.get(), ReadContext)
        return None if unfetched else self.path(name)

    # --- threads ------------------------------------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        def ended(task: asyncio.Task[T]) -> None:
            del self.tasks[task]
            if not task.cancelled() and (error := task.exception()) is not None:
                log.info("agent %s: work on its files has failed: %s", self._agent, describe(error))
            self.files.host.touch()

        # In a context of its own it is no strand of the turn.
        task = contextvars.Context().run(asyncio.get_running_loop().create_task, work)
        self.tasks[task] = None
        task.add_done_callback(ended)
        return task

    def _do(self, work: Callable[[], T]) -> asyncio.Task[T]:
        async def in_order() -> T:
            async with self._lock:
                if self._site.stopped:
                    raise asyncio.CancelledError
                return await in_thread(self.with_book, work)

        return self._spawn(in_order())

    def with_book(self, work: Callable[[], T]) -> T:
        """Do something with the open book. Blocks."""
        with self.book.opened():
            load, self.book.stored = self._load, self.files.stored
            if self._loaded != load:
                self._loaded, self.in_use = load, {}
                self.forget_what_is_saved()
            try:
                return work()
            finally:
                self.in_use.update((space.tree, self._site.epoch()) for space in self.spaces.values())

    def forget_what_is_saved(self) -> None:
        """Have the next save rely on nothing but the last epoch."""
        self.book.begin_anew()
        for space in self.spaces.values():
            space.folder.forget()

    def _writing(self) -> None:
        self.files.writes += 1

    def open(self) -> dict[str, Space]:
        """Take the folders. Blocks."""
        if self._released:
            return {}  # a step of a forgotten agent may end late
        for name, cell in self.files.cells.items():
            if name not in self.spaces:
                spec, several = cast("WorkspaceField", cell.spec), len(self.files.cells) > 1
                self._claims.append(claim(self.path(name), self._agent + f" ({name})" * several, self._site.own))
                owner = Note(self._site.cluster(), self.files.host.lineage, "", "", process=this_process())
                folder = NotedFolder(self.path(name), self.book, spec.ignore, spec.bytes_max)
                self.spaces[name] = Space(name, folder, self.book, owner)
        return self.spaces

    def _soon(self, work: Callable[[Space], T]) -> asyncio.Task[dict[str, T]]:
        return self._do(lambda: {name: work(space) for name, space in self.open().items()})

    def _each(self, work: Callable[[Space], T]) -> asyncio.Future[dict[str, T]]:
        return asyncio.shield(self._soon(work))

    def release(self) -> None:
        """Give the folders up."""
        self._released = True
        while self._claims:
            self._claims.pop().release()

    @property
    def busy(self) -> bool:
        """Whether a step or other work may still write."""
        return bool(self.tasks or self._steps)

    # --- turns --------------------------------------------------------------------------------------------------------

    def around(self, handler: Handler, context: Context) -> Handler:
        """The handler of a turn that begins now."""
        host, kind = self.files.host, type(self.files.host.agent)
        # The first message of an agent on demand follows at once, and its sender should learn if the folder is refused.
        starts = host.mailbox[0][0].type == START_TYPE and host.on_demand and kind.on_start is Agent.on_start
        if host.migrating or (starts and self._turn_follows()):
            return handler
        only_tidies = starts or (host.restoring and kind.on_restored is Agent.on_restored)

        async def run(agent: Agent, _: Context, message: object) -> None:
            async def handle() -> None:
                if hasattr(result := handler.function(agent, context, message), "__await__"):
                    await result

            if not only_tidies:
                await self._turn(context, handle)
                return
            await handle()
            if not self._turn_follows():
                await self.undo_files()

        # A cancellation must reach the handler at one of its own waits.
        run_of(context).order.paused = not only_tidies
        return Handler(handler.name, run)

    def _turn_follows(self) -> bool:
        return not all(why_left_out(message) for message, _ in islice(self.files.host.mailbox, 1, None))

    async def undo_files(self) -> None:
        """Put the folders back if they have what a rollback has undone."""
        files = self.files
        try:
            if await asyncio.shield(self._do(self._is_out_of_line)) and self.files is files:
                await self._begin(b"", b"")
        except (SnapshotError, OSError) as error:
            log.warning("agent %s: its files are put back with its next message: %s", self._agent, describe(error))

    def _is_out_of_line(self) -> bool:
        notes = [(read_note(self.path(name)), cell.committed) for name, cell in self.files.cells.items()]
        return any(note and not (note.rests and note.tree == tree) for note, tree in notes)

    async def fetch(self) -> None:
        """Bring the folders into line with the state, unless a turn does that."""
        if self.files.host.turn is None and self._in_line != self._load and not self.busy:
            await self._begin(b"", b"")

    async def _begin(self, turn: bytes, message: bytes) -> None:
        load, trees = self._load, {name: cell.committed for name, cell in self.files.cells.items()}
        if self._tidying is not None and not self._tidying.done():
            await asyncio.wait({self._tidying})
        if not self._left_clean or self._in_line != load:
            await self._outlast()
        self._waits.clear()
        self._left_clean = not turn
        await self._each(lambda space: space.begin(trees[space.name], turn, message))
        self._in_line = load

    async def _outlast(self) -> None:
        """Wait for the steps of a turn that is over. They would write into the tree that is put back."""
        if self._steps and (await asyncio.wait(self._steps, timeout=LEFT_PROGRAMS_SECONDS))[1]:
            names = ", ".join(task.get_name() for task in self._steps)
            log.warning("agent %s puts its files back and goes on when this has ended: %s", self._agent, names)
            await asyncio.wait(self._steps)
        for ended in list(self._threads):
            if not await in_thread(ended.wait, LEFT_PROGRAMS_SECONDS):
                log.warning("agent %s goes on, though the thread of a stopped step may still write files", self._agent)
            self._threads.discard(ended)

    async def _turn(self, context: Context, handle: Callable[[], Awaitable[None]]) -> None:
        files, order, task = self.files, run_of(context).order, cast("asyncio.Task[None]", asyncio.current_task())
        await self._begin(context.turn_id, bytes(context.message_id))
        files.at_start = {name: space.tree for name, space in self.spaces.items()}
        order.paused = False
        order.changed()
        try:
            await handle()
            context.check_open()
            if context.calls is not None and context.calls.parking is not None:
                raise context.calls.parking  # noqa: TRY301 - the handler has swallowed it
            order.paused = True
            trees = await self._save(last=True)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if not context.closed:
                order.paused = True
                parks = isinstance(error, Parking) or (context.calls is not None and context.calls.parking is not None)
                # The caller learns of the end when the files are back, unless a step goes on.
                goes_on = not all(step.done() or step.cancelling() for step in self._steps)
                tidying = self._tidying = self._spawn(self._tidy(task if goes_on else None, parks=parks))
                if not goes_on:
                    await asyncio.wait({tidying})
            raise
        self._set(trees)
        self._left_clean = True

        def ended(_: object) -> None:
            undone = any(files.cells[name].committed != tree for name, tree in trees.items())
            if undone and files.host.turn is None and self._in_line == self._load:
                self._tidying = self._spawn(self._tidy(None, parks=False))

        task.add_done_callback(ended)

    async def _tidy(self, turn: asyncio.Task[None] | None, *, parks: bool) -> None:
        if turn is not None:
            await asyncio.wait({turn})
        await self._outlast()
        await self._each(lambda space: space.rest(_PARKED) if parks else space.abort())

    def _save(self, *, last: bool) -> asyncio.Future[dict[str, str]]:
        wanted = {name: cell.current for name, cell in self.files.cells.items() if cell.touched}
        return self._each(lambda space: space.commit(wanted.get(space.name, ""), last=last))

    def _set(self, trees: dict[str, str]) -> None:
        for name, cell in self.files.cells.items():
            if cell.current != trees[name]:
                cell.set(trees[name])

    def commit_if_saved(self, context: Context, commit: Callable[[], None]) -> asyncio.Task[None] | None:
        """Make a `Context.commit`, if the turn has been at rest since the folders were saved. Otherwise return what saves them."""
        (moment, trees), self._saved = self._saved, (None, {})
        now = context.run, run_of(context).order.begun, context.cancelled

        async def save() -> None:
            self._saved = now, await self._save(last=False)

        if self.files.host.migrating:
            commit()
            return None
        if moment != now:
            return self._spawn(save())
        self._set(trees)
        commit()
        turn = context.turn_id
        self._soon(lambda space: space.go_on(trees[space.name], turn))
        return None

    # --- waits --------------------------------------------------------------------------------------------------------

    async def wait(self, context: Context, of: Position, work: Callable[[], Awaitable[T]]) -> T:
        """Wait for a person, an agent or the time. What changes in the folders meanwhile is somebody else's work."""
        if self.files.host.migrating:
            return await work()
        place = _place(context.turn_id + context.within.encode(), of)
        self._waits[place] = self._around(context)
        try:
            await self._rest_if_waiting(context)
            return await work()
        finally:
            self._waits.pop(place, None)
            # The collector ends the coroutines of a loop that is gone.
            if not (top_of(context).closed or self._site.stopped or isinstance(sys.exception(), GeneratorExit)):
                with suppress(SnapshotError, OSError):  # the commit meets it again
                    await self._each(Space.wake)

    async def _rest_if_waiting(self, context: Context) -> None:
        around = {place for places in self._waits.values() for place in places}
        if self._waits and all(step.place in around for step in self._calling) and not top_of(context).closed:
            with suppress(SnapshotError, OSError):  # as above
                await self._each(partial(Space.rest, wait=next(reversed(self._waits))))

    # --- steps --------------------------------------------------------------------------------------------------------

    def respell(self, call: Call) -> None:
        """Let the arguments of a step or question be the same wherever the folders are."""
        for name, path in self._paths.items():
            if (declared := respelled(call.declared, str(path), f"<workspace {name}>")) is not call.declared:
                call.declared, call.intent = declared, intent_digest(declared)

    def _may_write(self, call: StepCall) -> bool:
        asks_a_model = hasattr(getattr(call.function, "__self__", None), "__cleancut_no_files__")
        return not (asks_a_model or self.files.host.migrating)

    def claims(self, call: StepCall) -> None:
        """The running task does this step."""
        if self._may_write(call):
            task = cast("asyncio.Task[Any]", asyncio.current_task())
            self._steps[task] = None
            task.add_done_callback(lambda _: self._steps.pop(task, None))

    def _around(self, context: Context) -> tuple[bytes, ...]:
        tokens = set()
        while isinstance(context, InnerContext):
            tokens.add(context.within)
            context = context.outer
        return tuple(step.place for step, inside in self._calling.items() if inside in tokens)

    def _step(self, context: Context, call: StepCall, token: str) -> Step:
        place = _place(call.turn_id, call.position)
        return Step(bytes(context.message_id), place, token, call.repeatable, self._around(context))

    async def call(
        self,
        context: Context,
        call: StepCall,
        token: str,
        function: Callable[..., Any],
        make: Callable[..., Awaitable[T]],
    ) -> T:
        """Have `make` call a step's function, and save what that has changed. `StepCall.files` says so afterwards."""
        if not self._may_write(call):
            return await make(function)
        step = self._step(context, call, token)
        self._calling[step] = call.inside
        try:
            try:
                await self._prepare(context, call, step)
            except (SnapshotError, OSError) as error:
                raise NotDone(f"its workspace is not ready: {describe(error)}") from error
            try:
                value = await make(function if call.is_async else partial(self._in_thread, function))
            except Exception as error:
                await self._returned(call, step, error)
                raise
            await self._returned(call, step, None)
        except (asyncio.CancelledError, NotDone):
            self._soon(lambda space: space.given_up(step))
            raise
        finally:
            self._calling.pop(step, None)
        await self._rest_if_waiting(context)
        return value

    def _in_thread(self, function: Callable[..., T], /, *arguments: object, **keywords: object) -> T:
        self._threads.add(ended := threading.Event())
        try:
            return function(*arguments, **keywords)
        finally:
            self._threads.discard(ended)
            ended.set()

    async def _prepare(self, context: Context, call: StepCall, step: Step) -> None:
        host, run = self.files.host, run_of(top_of(context))
        if run.has_past and not context.closed:
            journal = host.journals.get(call.turn_id, {})
            ended = {*journal, *run.earlier.ranks, *(finished_of(each).position for each in run.inside if each.ended)}
            places = {_place(call.turn_id, position) for position in ended}

            def catch_up(space: Space) -> None:
                for change in space.ended_beside(step):
                    if change.place in places:
                        with suppress(*LOST):  # the step of that change meets it again
                            space.make_again(step, change, force=False)

            await self._each(catch_up)
        if (marks := call.marks) is not None:
            await self._each(lambda space: space.go_back(step, marks[space.name]))
        elif call.repeatable and call.retry.attempts > 1:
            call.marks = await self._each(Space.mark)
        await self._each(lambda space: space.call(step))

    async def _returned(self, call: StepCall, step: Step, error: Exception | None) -> None:
        def returned(space: Space) -> bool:
            try:
                return space.returned(step, ends=error is None, runs_on=isinstance(error, TimeoutError))
            except (SnapshotError, OSError) as failure:
                # The step has happened, so it must get its end. The turn cannot commit until a save succeeds.
                log.warning("agent %s: the files of step %s are not saved: %s", self._agent, call.name, failure)
                return True

        changed = await self._each(returned)
        call.files = f"{_SAVED}[{' '.join(name for name, has in changed.items() if has)}]"

    async def recorded(self, context: Context, call: StepCall, token: str, end: FinishedStep | None) -> bool:
        """A step gets the end of an earlier call; None: its error. Returns False if it must be called again for its files.

        Raises:
            RecoveryError: Its files are not here, and it must not be repeated.
        """
        if call.files or not self._may_write(call) or context.closed:
            return True
        step, said = self._step(context, call, token), "" if end is None else note_in(end.reason, _SAVED)
        repeats = call.repeatable and self._site.repeats and bool(said)
        # With a key, a turn that has committed may have made the step, and later ones may have changed its files.
        foreign = bool(call.key) and end is not None and end.message_id != call.turn_id
        name, changed = plain_name(call.name), said.strip("[]").split()

        def make_again(space: Space) -> bool:
            change = space.change_of(step) if space.name in changed or not said else None
            if change is None and space.name in changed:
                change = self._of_original(space.name, token)
            if (change is None and not said) or (foreign and (change is None or change.before != space.tree)):
                return True
            with suppress(*LOST):
                if change is not None or space.name not in changed:
                    conflicts = space.make_again(step, change, force=not repeats)
                    if conflicts and not repeats:
                        paths = ", ".join(conflicts[:5])
                        log.warning(
                            "agent %s: the recorded step %s replaces later changes: %s", self._agent, name, paths
                        )
                    return not (conflicts and repeats)
            why = (
                f"agent {self._agent}: step {name} has changed files of self.{space.name} that no log or epoch here has"
            )
            if not (repeats or foreign or self._site.is_trial):
                raise RecoveryError(f"{why}. Run the agent where the step was done, or drop the message")
            log.warning("%s; %s", why, "it is called again" if repeats else "the turn goes on without them")
            return not repeats

        made = all((await self._each(make_again)).values())
        await self._rest_if_waiting(context)
        return made

    def _of_original(self, field: str, token: str) -> FileChange | None:
        """A fork has the result of a step that its original has done after the epoch. Copy what that has changed."""
        if (pages := self._site.original_pages()) is None:
            return None
        theirs = Book(self._agent, pages, self._site.store, lambda: None, ())
        theirs.stored = self.files.stored
        with suppress(StoreError), theirs.opened():
            if (change := theirs.by_step.get((field, token))) is not None:
                self.book.count = max(self.book.count, change.number)
                for tree in (change.before, change.after):
                    self._copy(tree, theirs.get)
            return change
        return None

    def _copy(self, tree: str, get: Get) -> None:
        try:
            self.book.secure(tree)
        except LOST:
            self.book.secure(tree, get)

    # --- for going back -----------------------------------------------------------------------------------------------

    async def read(self, work: Callable[[Get], T]) -> T:
        """Run a function in a thread, which gets a way to the agent's blobs."""
        return await asyncio.shield(self._do(partial(work, self.book.get)))

    async def present(self) -> dict[str, str]:
        """The trees as they are now."""
        await self.fetch()
        if self._in_line != self._load:
            return {name: cell.committed for name, cell in self.files.cells.items()}
        return await self._each(Space.look)

    async def lend(self, trees: Iterable[str]) -> bytes:
        """Wait until an epoch has these trees. With the result, an agent on any host can `take` them."""
        wanted, stored = frozenset(trees) - {""}, self.files.stored
        if not wanted <= set(stored.kept):
            future: asyncio.Future[Files] = asyncio.get_running_loop().create_future()
            self.lent.append((wanted, self._site.epoch(), future))
            self._site.want_epoch(f"the files of {self._agent} are copied")
            stored = await future
        return msgspec.msgpack.encode(Files(shelves=stored.shelves))

    async def take(self, ticket: bytes, trees: Iterable[str]) -> None:
        """Copy the blobs of trees that another agent has lent."""
        shelves = Shelves(ChunkReader(self._site.store), msgspec.msgpack.decode(ticket, type=Files).shelves)

        def copy() -> None:
            for tree in filter(None, trees):
                self._copy(tree, shelves.get)
                self.in_use[tree] = self._site.epoch() + 1

        await asyncio.shield(self._do(copy))


def _place(turn: bytes, position: Position) -> bytes:
    return blake3(msgspec.msgpack.encode((bytes(turn), position))).digest(12)
