"""Saves an agent's workspaces around its steps and waits, and replays the file changes of recorded steps.

A *place* is a hash of the position of a step or wait in its turn, and is the same in every replay. A *token* is a step
id. While the turn only waits, its folders are *idle*: any change is then an *outside edit*, which rollbacks preserve.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
from contextlib import nullcontext, suppress
from functools import partial
from subprocess import CalledProcessError
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from blake3 import blake3

from participant.agents.steps.arguments import replace_text
from participant.agents.steps.heuristics.forms import bound_values
from participant.agents.steps.nested import InnerContext, top_of
from participant.agents.steps.rules import Call, NotDone, StepCall, finished_of
from participant.agents.steps.spec import spec_of
from participant.effects.entries import intent_digest, plain_name
from participant.legacy.digests import values_bound_to
from participant.runtime.base.threads import in_thread
from participant.runtime.execution.replay.run import run_of
from participant.runtime.workspaces import ignored_inputs
from participant.runtime.workspaces.access import FileAccess, current_access
from participant.runtime.workspaces.appends import missing_appends
from participant.runtime.workspaces.tracker import ChangeTracker, Step
from participant.runtime.workspaces.tree_store import LOST, TreeStore
from protocol.epochs.journal import GIVEN, WROTE, FinishedStep, Position, note_in
from protocol.errors import RecoveryError, SnapshotError, StoreError, describe
from protocol.limits import LEFT_PROGRAMS_SECONDS
from protocol.trees.merge import changed_paths, with_paths_from
from protocol.undo.records import UNATTRIBUTED, FileInput, IgnoredInput, file_inputs, written_trees

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container

    from participant.agents.context import Context
    from participant.runtime.workspaces.agent_folders import AgentFolders
    from protocol.epochs.manifest import FileChange

log = logging.getLogger("cleancut.participant.files")


_SAVED: Final = "files "
"""Prefix of the annotation on a step's result that lists the workspaces it changed, in brackets."""
_UNRECORDED_MAX: Final = 256
"""Limits `AgentFiles.unrecorded_inputs`. An entry is needed only until its turn has ended."""
_ENDING_SECONDS: Final = 1.0
"""How long a shutdown waits for cancelled steps to end."""


class StepHooks:
    """The workspace hooks for one agent's steps. Survives a rollback, because running steps do too."""

    def __init__(self, folders: AgentFolders) -> None:
        self._folders = folders
        self._agent = folders.agent
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks of running steps that may write files."""
        self.enabled = False
        """False in turns that do not use the folders, such as a migration."""
        self._threads: set[threading.Event] = set()
        self._has_lost_thread = False
        """An adapter's tool was cancelled in this run, and its framework may still be calling it in a thread."""
        self._calling: dict[Step, str] = {}
        """Steps whose functions run, each with its `StepCall.nesting_id`."""
        self._accesses: dict[Step, FileAccess] = {}
        self._overlapped: dict[Step, list[FileAccess]] = {}
        """For each running step that has overlapped with others, what those have used."""
        self._waits: dict[bytes, tuple[bytes, ...]] = {}
        """Maps the place of each active wait to the places of its enclosing steps."""
        self._suspended: list[bytes] = []
        """The places of the steps that a drain holds back, oldest first. They are among the waits."""

    def new_turn(self, *, enabled: bool) -> None:
        """Reset for a new run of a turn."""
        self.enabled = enabled
        self._waits.clear()
        self._has_lost_thread = False

    def new_access(self, outer: FileAccess | None = None) -> FileAccess:
        """An observer for one call of a step or handler."""
        return FileAccess({name: tracker.copy.claim for name, tracker in self._folders.trackers.items()}, outer)

    async def have_ended(self) -> bool:
        """Wait briefly for cancelled steps, and return whether none can write any more."""
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=_ENDING_SECONDS)
        return not (self.tasks or self._threads or self._has_lost_thread)

    async def wait_for_leftovers(self) -> None:
        """Wait for the steps of a turn that is over. They would write into the folder after its rollback."""
        if self.tasks and (await asyncio.wait(self.tasks, timeout=LEFT_PROGRAMS_SECONDS))[1]:
            names = ", ".join(task.get_name() for task in self.tasks)
            log.warning("agent %s is waiting for these steps to stop using its files: %s", self._agent, names)
            await asyncio.wait(self.tasks)
        for ended in list(self._threads):
            if not await in_thread(ended.wait, LEFT_PROGRAMS_SECONDS):
                log.warning(
                    "agent %s is resuming, but a stopped step's thread may still write to its files", self._agent
                )
            self._threads.discard(ended)

    # --- waits --------------------------------------------------------------------------------------------------------

    async def wait[T](self, context: Context, of: Position, work: Callable[[], Awaitable[T]]) -> T:
        """Wait for a person, an agent or the time. What changes in the folders meanwhile is an outside edit."""
        if not self.enabled:
            return await work()
        place = _wait_place(context, of)
        try:
            await self._begin_wait(context, place)
            return await work()
        finally:
            await self._end_wait(context, place)

    async def suspend(self, context: Context, call: StepCall, wait: Callable[[], Awaitable[None]]) -> None:
        """Wait while a drain holds a step back. What changes in the folders meanwhile is an outside edit."""
        if not (self.enabled and self._may_write(call)):
            await wait()  # a model request or a read-only tool is a wait already
            return
        place = _place(call.turn_id, call.position)
        self._suspended.append(place)
        try:
            await self._begin_wait(context, place)
            await wait()
        finally:
            self._suspended.remove(place)
            await self._end_wait(context, place)

    async def _begin_wait(self, context: Context, place: bytes) -> None:
        self._waits[place] = self._enclosing(context)
        await self._mark_idle_if_waiting(context)

    async def _end_wait(self, context: Context, place: bytes) -> None:
        # The garbage collector ends the coroutines of a loop that is gone.
        is_collected = isinstance(sys.exception(), GeneratorExit)
        if top_of(context).closed or self._folders.site.is_closing() or is_collected:
            return
        self._waits.pop(place, None)
        with suppress(SnapshotError, OSError):  # A persistent error is raised again at commit.
            await self._folders.for_all(lambda tracker: tracker.wake(place))
        await self._mark_idle_if_waiting(context)

    async def _mark_idle_if_waiting(self, context: Context) -> None:
        waiting = {place for places in self._waits.values() for place in places}
        if self._waits and all(step.place in waiting for step in self._calling) and not top_of(context).closed:
            wait = next(reversed(self._waits))
            suspended = wait in self._suspended
            if suspended:
                wait = self._suspended[0]  # the next run starts this step first
            with suppress(SnapshotError, OSError):  # A persistent error is raised again at commit.
                await self._folders.for_all(lambda tracker: tracker.mark_idle(wait, suspended=suspended))

    # --- steps --------------------------------------------------------------------------------------------------------

    async def enter(self, context: Context, call: StepCall) -> None:
        """Called when the turn reaches a step. One that writes no files counts as a wait, with its retry delays."""
        if not self.enabled:
            return
        if not self._may_write(call):
            await self._begin_wait(context, _wait_place(context, call.position))
        elif run_of(top_of(context)).records.exist:
            step = self._step(context, call, "")
            recorded = self._recorded_places(context, call)
            if step.place not in recorded:
                reach = partial(ChangeTracker.reach, step=step, recorded=recorded, may_repeat=call.idempotent)
                call.files_in_doubt = any((await self._folders.for_all(reach)).values())

    async def leave(self, context: Context, call: StepCall) -> None:
        """The step is about to return or raise."""
        if self.enabled and not self._may_write(call):
            await self._end_wait(context, _wait_place(context, call.position))
        elif self._suspended and isinstance(sys.exception(), Exception):
            await self._mark_idle_if_waiting(context)  # the last running step may have failed

    def respell(self, call: Call) -> None:
        """Make the arguments of a step or question compare equal wherever the folders are."""
        if (encoded := self.portable_intent(call.encoded_intent)) is not call.encoded_intent:
            call.encoded_intent = encoded
            call.intent = intent_digest(encoded)

    def portable_intent(self, encoded: bytes) -> bytes:
        """Replace the paths of the folders in encoded arguments."""
        for name, path in self._folders.paths.items():
            encoded = replace_text(encoded, str(path), f"<workspace {name}>")
        return encoded

    def portable(self, text: str) -> str:
        """Replace the paths of the folders in a text."""
        for name, path in self._folders.paths.items():
            text = text.replace(str(path), f"<workspace {name}>")
        return text

    def _may_write(self, call: StepCall) -> bool:
        return not (spec_of(call.function).no_files or self._folders.files.host.migrating)

    def claims(self, call: StepCall) -> None:
        """Register the current task as the one that executes this step."""
        if self._may_write(call):
            task = cast("asyncio.Task[Any]", asyncio.current_task())
            self.tasks[task] = None
            task.add_done_callback(lambda _: self.tasks.pop(task, None))

    def _enclosing(self, context: Context) -> tuple[bytes, ...]:
        tokens = set()
        while isinstance(context, InnerContext):
            tokens.add(context.within)
            context = context.outer
        return tuple(step.place for step, inside in self._calling.items() if inside in tokens)

    def _step(self, context: Context, call: StepCall, token: str) -> Step:
        place = _place(call.turn_id, call.position)
        return Step(bytes(context.message_id), place, token, call.repeatable, self._enclosing(context))

    def _recorded_places(self, context: Context, call: StepCall) -> set[bytes]:
        run = run_of(top_of(context))
        journal = self._folders.files.host.journals.get(call.turn_id, {})
        nested = (finished_of(entry).position for entry in run.nested.entries if entry.ended)
        return {_place(call.turn_id, position) for position in (*journal, *run.records.earlier.ranks, *nested)}

    async def call[T](
        self,
        context: Context,
        call: StepCall,
        token: str,
        function: Callable[..., Any],
        make: Callable[..., Awaitable[T]],
    ) -> T:
        """Call a step's function through `make`, save its file changes, and record them in `StepCall.files`."""
        if not self._may_write(call):
            return await make(function)
        step = self._step(context, call, token)
        has_retries = call.repeatable and call.retry.attempts > 1
        call.files_in_doubt = False
        self._calling[step] = call.nesting_id
        before: dict[str, str] = {}
        files = self._folders.files
        is_external = _is_external(call)
        access = self.new_access(None if is_external else current_access())
        is_observed = files.host.undo is not None or bool(files.shared)
        self._add_access(step, access)
        try:
            if is_observed:
                access.give_arguments([*call.arguments, *call.keywords.values(), *values_bound_to(call.function)])
                access.give_arguments(value for value, _ in bound_values(call.function, (), lambda _: ""))  # defaults
            try:
                await self._folders.for_all(lambda tracker: tracker.call(step, has_retries=has_retries))
                if files.host.undo is not None and not (call.harmless or call.key):
                    before = await self._folders.for_all(ChangeTracker.present_tree)
            except (SnapshotError, OSError) as error:
                raise NotDone(f"its workspace is not ready: {describe(error)}") from error
            try:
                with access.observing() if is_observed else nullcontext():
                    value = await make(function if call.is_async else partial(self._in_thread, function))
            except Exception as error:
                # A failed build is a known outcome, but leaves no result to reuse.
                has_exited = isinstance(error, CalledProcessError)
                self._keep_inputs(token, _inputs_note(access, before, unknown=before if has_exited else ()))
                await self._returned(call, step, error)
                raise
            await self._returned(call, step, None)
            if before:
                await self._note_files(call, step, access, before)
        except (asyncio.CancelledError, NotDone) as error:
            if isinstance(error, asyncio.CancelledError):
                self._has_lost_thread |= call.is_async and call.needs_thread
                self._keep_inputs(token, _inputs_note(access, before, unknown=()))
            self._folders.submit_to_all(lambda tracker: tracker.given_up(step))
            raise
        finally:
            self._calling.pop(step, None)
            self._accesses.pop(step, None)
            self._overlapped.pop(step, None)
        await self._mark_idle_if_waiting(context)
        return value

    def _add_access(self, step: Step, access: FileAccess) -> None:
        for other, other_access in self._accesses.items():
            if other.place not in step.around:
                self._overlapped.setdefault(step, []).append(other_access)
                self._overlapped.setdefault(other, []).append(access)
        self._accesses[step] = access

    async def _only_others_wrote(self, step: Step, access: FileAccess, changes: dict[str, tuple[str, str]]) -> bool:
        """Whether a step has not used the workspaces, and the steps beside it were seen to make all these changes."""
        others = self._overlapped.get(step)
        if not others or access.inputs or access.written:
            return False

        def is_explained(tracker: ChangeTracker) -> bool:
            if tracker.name not in changes:
                return True
            seen = set[bytes]().union(*(other.written.get(tracker.name, ()) for other in others))
            return changed_paths(tracker.copy.store.get, *changes[tracker.name]) <= seen

        return all((await self._folders.for_all(is_explained)).values())

    def _keep_inputs(self, token: str, note: str) -> None:
        unrecorded = self._folders.files.unrecorded_inputs
        if note:
            unrecorded[token] = note
        if len(unrecorded) > _UNRECORDED_MAX:
            del unrecorded[next(iter(unrecorded))]

    async def _note_files(self, call: StepCall, step: Step, access: FileAccess, before: dict[str, str]) -> None:
        """Record what `is_stale` and `write_again` need. The step's change set also has the handler's writes."""
        is_overlapped = step in self._overlapped

        def own_result(tracker: ChangeTracker) -> str:
            name = tracker.name
            if is_overlapped and access.only_saves(name):
                return with_paths_from(tracker.copy.store, before[name], tracker.copy.tree, access.written[name])
            return tracker.copy.tree

        after = await self._folders.for_all(own_result)
        # An output counts even if the file had that content already, since it may have another one next time.
        written = {
            name: (before[name], tree) for name, tree in after.items() if tree != before[name] or access.outputs(name)
        }
        # If files changed beside another step, nobody knows which version this one has read.
        unknown = [name for name in written if is_overlapped and not access.only_saves(name)]
        if written and not await self._only_others_wrote(step, access, written):
            note = UNATTRIBUTED if unknown else msgspec.json.encode(written).decode()
            call.files += f"\n{WROTE}{note}"
        if not (access.inputs or any(map(access.outputs, before)) or any(map(access.appended, before))):
            return

        def record_ignored(tracker: ChangeTracker) -> IgnoredInput:
            # An ignored file that each payment updates, such as a cached access token, does not tell payments apart.
            only_read = access.inputs.get(tracker.name, set()) - access.written.get(tracker.name, set())
            return ignored_inputs.record(tracker.copy.folder, only_read)

        ignored = await self._folders.for_all(record_ignored)
        if inputs := _inputs_note(access, before, unknown=unknown, ignored=ignored):
            call.files += f"\n{GIVEN}{inputs}"

    async def is_stale(self, call: StepCall, note: str) -> bool:
        """Whether an undone step that equals `call` was given other files than there are now. See `Effect.inputs`."""
        if _is_external(call):
            return False
        if spec_of(call.function).no_files:
            return True  # what a read-only tool reads is not recorded, because repeating it is harmless
        inputs = file_inputs(note)
        if (outer := current_access()) is not None:
            for name, given in inputs.items():
                for path in given.paths:
                    outer.give(name, path)

        def differs(tracker: ChangeTracker) -> bool:
            given = inputs.get(tracker.name)
            if given is None or not given.paths:
                return False
            if tracker.differs_from(given.tree, given.paths):
                return True
            return given.ignored is not None and ignored_inputs.have_changed(tracker.copy.folder, given.ignored)

        return any((await self._folders.for_all(differs)).values())

    async def write_again(self, context: Context, call: StepCall, token: str, note: str, inputs: str) -> bool:
        """Make the changes of an undone step as those of `call`, path by path, without calling its function.

        Returns False if they are unknown or lost, or if one of their paths has changed in another way.
        """
        if note == UNATTRIBUTED:
            return False
        written = written_trees(note)
        # A step that never depends on files overwrites none that has changed: an operator decides instead.
        saved = {} if _is_external(call) else file_inputs(inputs)
        appends: dict[str, dict[bytes, bytes]] = {}

        def changes(tracker: ChangeTracker) -> tuple[str, str]:
            before, after = written[tracker.name]
            if tracker.name in saved and (paths := saved[tracker.name].outputs):
                before = with_paths_from(tracker.copy.store, before, tracker.present_tree(), paths)
            return before, with_paths_from(tracker.copy.store, after, before, appends.get(tracker.name, ()))

        def conflicts(tracker: ChangeTracker) -> bool:
            name = tracker.name
            if name not in written or not tracker.conflicts_with(changes(tracker)):
                return False
            paths = saved[name].appended if name in saved else []
            appends[name] = missing_appends(tracker.copy.store.get, written[name], tracker.present_tree(), paths)
            return not appends[name] or tracker.conflicts_with(changes(tracker))

        def write(tracker: ChangeTracker) -> None:
            if tracker.name in written:
                tracker.write(changes(tracker))
            for path, data in appends.get(tracker.name, {}).items():
                with (tracker.copy.folder.path / os.fsdecode(path)).open("ab") as file:
                    file.write(data)

        try:
            if any((await self._folders.for_all(conflicts)).values()):
                return False
            await self.call(context, call, token, call.function, lambda _: self._folders.for_all(write))
        except LOST:
            call.files = ""
            return False
        call.files = f"{call.files.splitlines()[0]}\n{WROTE}{note}"
        return True

    def _in_thread[T](self, function: Callable[..., T], /, *arguments: object, **keywords: object) -> T:
        ended = threading.Event()
        self._threads.add(ended)
        try:
            return function(*arguments, **keywords)
        finally:
            self._threads.discard(ended)
            ended.set()

    async def _returned(self, call: StepCall, step: Step, error: Exception | None) -> None:
        waiting = {place for places in self._waits.values() for place in places}
        waiting.update(place for other in self._calling for place in other.around)

        def returned(tracker: ChangeTracker) -> bool:
            try:
                return tracker.returned(step, error, waiting)
            except (SnapshotError, OSError) as failure:
                # The step has happened, so it must get its result. The turn cannot commit until a save succeeds.
                log.warning("agent %s: the files of step %s are not saved: %s", self._agent, call.name, failure)
                return True

        changed = await self._folders.for_all(returned)
        call.files = f"{_SAVED}[{' '.join(name for name, has_changes in changed.items() if has_changes)}]"

    async def recorded(self, context: Context, call: StepCall, token: str, result: FinishedStep | None) -> bool:
        """Replay a recorded step's file changes. Returns False if it must run again to recreate them.

        `result` is None if the step failed.

        Raises:
            RecoveryError: Its files are not here, and it must not be repeated.
        """
        if call.files or not self._may_write(call) or context.closed:
            return True
        site = self._folders.site
        step = self._step(context, call, token)
        recorded = self._recorded_places(context, call)
        note = "" if result is None else note_in(result.notes, _SAVED)
        may_repeat = call.repeatable and site.repeats and bool(note)
        # With a key, a turn that has committed may have made the step, and later ones may have changed its files.
        of_other_turn = bool(call.key) and result is not None and result.message_id != call.turn_id

        def replay(tracker: ChangeTracker) -> bool:
            if may_repeat and tracker.must_repeat(step, recorded):
                return False
            has_changes = tracker.name in note.strip("[]").split()
            changes = tracker.changes_of(step) if has_changes or not note else []
            if has_changes and not changes:
                changes = self._changes_in_original(tracker.name, token)
            if not (changes or note) or (of_other_turn and not (changes and changes[0].before == tracker.copy.tree)):
                return True
            with suppress(*LOST):
                if changes or not has_changes:
                    return tracker.replay(step, changes, force=not may_repeat)
            name = plain_name(call.name)
            why = f"step {name} changed files of self.{tracker.name}, but no log or epoch here has those changes"
            if not (may_repeat or of_other_turn or site.is_trial):
                remedy = "Run the agent where the step was done, or drop the message"
                raise RecoveryError(f"agent {self._agent}: {why}. {remedy}")
            outcome = "it is called again" if may_repeat else "the turn continues without them"
            log.warning("agent %s: %s; %s", self._agent, why, outcome)
            return not may_repeat

        def replay_and_pass(tracker: ChangeTracker) -> bool:
            replayed = replay(tracker)
            if replayed:
                tracker.pass_step(step)
            return replayed

        replayed = all((await self._folders.for_all(replay_and_pass)).values())
        await self._mark_idle_if_waiting(context)
        return replayed

    def _changes_in_original(self, field: str, token: str) -> list[FileChange]:
        """In a fork, copy the changes of a step that the original cluster finished after the forked epoch."""
        folders = self._folders
        if (pages := folders.site.original_pages()) is None:
            return []
        original = TreeStore(self._agent, folders.site, pages, lambda: None)
        original.stored = folders.files.stored
        with suppress(StoreError), original.opened():
            changes = original.journal(field).changes_of(token, b"")
            for change in changes:
                folders.store.fetch(change.before, original.get)
                folders.store.fetch(change.after, original.get)
            return changes
        return []


def _is_external(call: StepCall) -> bool:
    """Whether the program has declared what identifies this step, so that files are no part of that."""
    return bool(call.key) or call.wants_token or call.declares_intent or spec_of(call.function).external


def _inputs_note(
    access: FileAccess,
    before: dict[str, str],
    *,
    unknown: Container[str],
    ignored: dict[str, IgnoredInput] | None = None,
) -> str:
    """Encode `Effect.inputs`. `unknown` names the workspaces that no later content equals."""
    inputs = {
        name: FileInput(
            "" if name in unknown else tree,
            sorted(access.inputs.get(name, ())),
            (ignored or {}).get(name),
            access.outputs(name),
            access.appended(name),
        )
        for name, tree in before.items()
        if name in access.inputs or access.outputs(name) or access.appended(name)
    }
    return msgspec.json.encode(inputs).decode() if inputs else ""


def _wait_place(context: Context, position: Position) -> bytes:
    return _place(context.turn_id + context.within.encode(), position)


def _place(turn: bytes, position: Position) -> bytes:
    return blake3(msgspec.msgpack.encode((bytes(turn), position))).digest(12)
