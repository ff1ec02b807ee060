"""Records the change sets of a turn in one workspace, and replays or reverts them. It blocks.

A save costs one ``lstat`` for each file, so a private folder is not saved before a step: what the handler has written
since the last save belongs to that step's change set. A replay discards the handler's repeated writes, and applies
the change set. In a shared folder nothing may be discarded, so it is also saved before each step.

Terms:
    * A *tree* is the digest of a saved folder, and a *change set* is a (before, after) pair of trees.
    * The *journal* is the workspace's numbered list of changes. The *note* is the metadata attached to the folder.
    * An *outside edit* is a change by anyone but the agent. A folder is *idle* while none of the agent's code runs.
    * A *place* is a hash of the position of a step or wait in its turn, and is the same in every replay.
    * Steps are *entangled* if they overlapped with an interrupted step, so that their changes cannot be separated.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from participant.runtime.workspaces import children
from participant.runtime.workspaces.access import WHOLE
from participant.runtime.workspaces.note import PARKED, STEPS_MAX
from participant.runtime.workspaces.tree_store import LOST
from participant.runtime.workspaces.unsaved_repository import committed_files
from participant.runtime.workspaces.working_copy import WorkingCopy, shown_paths
from protocol.epochs.manifest import FileChange
from protocol.ids import Digest
from protocol.trees import journal, merge
from protocol.trees.git import GIT
from protocol.trees.journal import CHECKOUT, COMMIT, FAILED, HANDLER, IN_SYNC, INTERRUPTED, OUTSIDE, STEP, Entangled
from protocol.trees.merge import ChangeSet, Merged
from protocol.trees.nodes import EMPTY, below, find
from protocol.trees.revert import Change, Reverted, revert_safely

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Sequence

    from protocol.undo.report import ConflictReason

_UNDO: Final = b"undo"
"""The place of the checkout of an undo, a redo or a copy."""


class Step(msgspec.Struct, frozen=True):
    """Identifies a step for file tracking. `token` is its step id."""

    message: bytes
    place: bytes
    token: str
    repeatable: bool
    around: tuple[bytes, ...] = ()
    """The places of its enclosing steps."""


class PreparedCommit(msgspec.Struct, frozen=True):
    """The tree that a turn is about to commit, and what an undo needs to know of it."""

    tree: str
    change_sets: list[ChangeSet]
    contested: list[bytes]


class _RunState(msgspec.Struct):
    """What is remembered of one run of a turn, up to its next commit. All numbers are those of journal entries."""

    start: int = 0
    section: int = 0
    """Changes after this number belong to the next step."""
    passed: set[bytes] = set()
    """The places of the waits and steps that are over."""
    since: dict[bytes, int] = {}
    """By place: where a step's change set begins."""
    first_attempt: dict[bytes, int] = {}
    """By place: where the first attempt of a step with retries began."""
    replayed: set[int] = set()
    superseded: list[ChangeSet] = []
    """The parts of replayed change sets that outside edits have replaced. An undo reports them as conflicts."""
    entangled: Entangled | None = None
    provisional: dict[bytes, FileChange] = {}
    """By place: the replay of a step that may turn out not to have happened."""
    unfinished: set[bytes] = set()
    """The places of the steps at which the previous run has stopped. See `Note.rewound`."""


def _undone_messages(changes: Sequence[FileChange]) -> set[bytes]:
    """The undo commands, and the messages that they have certainly undone, in the journal since an undone step."""
    undone: set[bytes] = set()
    messages: list[bytes] = []
    for change in changes:
        if change.place == _UNDO:
            # The first undo went back to the step. A later one may have gone back by only one message.
            undone.update(messages[-1:] if undone else messages)
            undone.add(change.message)
        elif change.kind in {HANDLER, COMMIT}:
            messages.append(change.message)
    return undone


class ChangeTracker:
    """Tracks one workspace field of one agent. For `last_restore`, see `Ancestry.last_restore`."""

    def __init__(self, copy: WorkingCopy, last_restore: Callable[[], int]) -> None:
        self.copy = copy
        self._last_restore = last_restore
        self.name = copy.name
        self._store = copy.store
        self._committed = ""
        self._run = _RunState()
        self._running: dict[bytes, Step] = {}

    def in_use(self) -> list[str]:
        """The trees that are needed, although neither the state nor the journal may name them."""
        return [*self.copy.in_use(), *(tree for tree, _ in self._run.superseded)]

    # --- turns --------------------------------------------------------------------------------------------------------

    def begin(self, committed: str, turn: bytes, message: bytes, open_turns: Container[bytes], *, idle: bool) -> None:
        """Synchronize the folder with the agent's state, for a run of a turn or, without `turn`, for a read.

        With `idle`, none of the agent's own code will run.
        """
        copy = self.copy
        copy.attach(committed, open_turns)
        self._committed = committed
        rollback = copy.journal.rollback(committed, turn, self._restore_point())
        changes = rollback.changes
        checkpoints = [change for change in changes if change.kind in journal.CHECKPOINTS]
        # A restore that leaves out the input of an interrupted turn finds no checkpoint after its changes.
        abandoned = [change for change in changes if journal.by_agent(change) and change.turn not in open_turns]
        was_requested = any(change.incarnation < self._last_restore() for change in (*checkpoints, *abandoned))
        is_restore = was_requested or any(change.kind == IN_SYNC or change.turn != turn for change in checkpoints)
        is_open = copy.note.turn in open_turns and (copy.note.wait or any(map(journal.by_agent, changes)))
        if is_open and not turn and not is_restore:
            # The turn is waiting, perhaps for a decision about a step, so operators must be able to see its files.
            copy.write_note(idle=True, wait=copy.note.wait or PARKED, durably=True)
            return
        resumes = copy.note.turn == turn and copy.note.idle and copy.note.wait != PARKED
        copy.note = replace(copy.note, wait=b"", rewound=False)
        keeps_lost_turns = copy.shared and bool(checkpoints) and not was_requested
        if is_restore and not keeps_lost_turns:
            copy.roll_back(committed, rollback, "a restore")
        elif not is_restore and (not copy.shared or any(change.place == _UNDO for change in changes)):
            copy.roll_back(committed, rollback, "" if resumes else "an interrupted turn")
        # A checkpoint would hide the kept changes from a later restore. Only an undo needs one, in case it fails.
        if not keeps_lost_turns or (turn and idle):
            self._checkpoint(IN_SYNC, committed, turn)
        self._new_run()
        if not (idle or copy.shared):
            self._run.unfinished = copy.journal.unfinished_steps(message, turn)
        copy.write_note(idle=idle, turn=turn, message=message, rewound=bool(self._run.unfinished), durably=True)

    def _restore_point(self) -> int:
        if not self.copy.shared:
            return 0
        in_epoch = (change.number for change in self._store.stored.changes if change.field == self.name)
        return self.copy.journal.restore_point(self._committed, max(in_epoch, default=0), self._last_restore())

    def _end_rewind(self) -> None:
        """The agent's code may write new paths from now on."""
        if self.copy.note.rewound:
            self.copy.write_note(rewound=False)

    def _new_run(self) -> None:
        self._run = _RunState(start=self._store.count, section=self._store.count)

    def _checkpoint(self, kind: str, committed: str, open_turn: bytes = b"") -> None:
        checkpoint = self.copy.journal.checkpoint(committed, open_turn)
        if checkpoint is None or checkpoint is not self.copy.journal.head:
            self.copy.record(kind, token=committed)

    def commit(self, assigned: str, *, last: bool) -> PreparedCommit:
        """Prepare a commit.

        Args:
            assigned: A tree that the handler has assigned to the field, if any.
            last: The handler has ended.
        """
        copy = self.copy
        self._end_rewind()
        self._end_section(b"")
        if assigned and assigned != copy.tree:
            copy.checkout(assigned, "an assignment to the field")
        if copy.shared:
            copy.record(COMMIT, token=copy.tree)  # even without changes, for `Journal.kept_by_recovery`
        else:
            self._checkpoint(COMMIT, copy.tree)
        if self._running and not last:
            copy.write_note()
        else:
            copy.write_note(idle=last, steps=(), since=())
        change_sets = [*self._run.superseded, *self.change_sets(copy.note.message, copy.note.turn)]
        return PreparedCommit(copy.tree, merge.coalesce(change_sets), self.contested(copy.note.message, copy.note.turn))

    def change_sets(self, message: bytes, turn: bytes) -> list[ChangeSet]:
        """What a turn has changed, as far as it has not been reverted."""
        changes = self.copy.journal.unreverted(message, turn)
        return merge.coalesce((change.before, change.after) for change in changes)

    def contested(self, message: bytes, turn: bytes) -> list[bytes]:
        """The paths in a turn's change sets that another agent may have written."""
        return sorted({path for change in self.copy.journal.unreverted(message, turn) for path in change.kept})

    def committed(self, tree: str, next_turn: bytes) -> None:
        """The handler continues after `Context.commit`."""
        self._committed = tree
        self._new_run()
        self.copy.write_note(turn=next_turn)

    def abort(self) -> None:
        """Save the folder after a turn that did not commit, and revert the turn's changes where that is safe."""
        copy = self.copy
        copy.wait_for_programs()
        self._end_section(b"")  # if this fails, the note still names the steps whose changes are not saved
        turn = copy.note.turn
        if not copy.shared or any(change.place == _UNDO for change in copy.journal.after(self._run.start)):
            copy.roll_back(self._committed, copy.journal.rollback(self._committed, turn), "a turn that did not commit")
        self._checkpoint(IN_SYNC, self._committed, turn)
        copy.write_note(idle=True, steps=(), since=(), durably=True)

    # --- waits --------------------------------------------------------------------------------------------------------

    def mark_idle(self, wait: bytes, *, suspended: bool = False) -> None:
        """Record that the turn is now only waiting. If a drain `suspended` it, `wait` is its next step's place."""
        if not self.copy.note.idle:
            self._save_handler_writes(wait)
            # A replay does not repeat a suspension, so the handler's writes must stay in the step's change set.
            if not suspended:
                self._run.section = self._store.count
        self.copy.write_note(idle=True, wait=wait)

    def wake(self, ended: bytes = b"") -> None:
        """Save outside edits before the agent's code continues. `ended` is the place of a finished wait, if any."""
        copy = self.copy
        self._run.passed.add(ended)
        if copy.note.idle and copy.note.wait:
            self._run.passed.add(copy.note.wait)
            copy.save_outside_edits()
            copy.write_note(idle=False, wait=b"", durably=True)

    def save_outside_edits(self) -> None:
        """Save the folder, if the turn waits."""
        if self.copy.note.idle and self.copy.read_note() is not None:
            self.copy.save_outside_edits()
            self.copy.write_note()

    def _end_section(self, place: bytes) -> None:
        self._save_handler_writes(place)
        self._run.section = self._store.count

    def _save_handler_writes(self, place: bytes) -> None:
        """Save the handler's writes, and revert those that only repeat an earlier run over newer content."""
        copy = self.copy
        self.wake()
        if copy.note.idle:
            copy.save_outside_edits()
        elif (change := copy.save_own_changes(place)) is not None:
            with suppress(*LOST):
                self._revert_repeated_writes(change)

    def _revert_repeated_writes(self, change: FileChange) -> None:
        copy = self.copy
        get = self._store.get
        newer = copy.journal.edited_ahead(get, change.message, change.turn, self._run.passed)
        if copy.shared and change.place:
            earlier = (old for old in copy.journal.unreverted(change.message, change.turn) if old.kind == HANDLER)
            newer |= journal.paths_of(get, (old for old in earlier if old.place == change.place and old != change))
        if copy.shared and not self._running:
            kept = copy.journal.kept_by_recovery(change.message, change.turn, change.incarnation)
            newer |= journal.paths_of(get, kept)
        written = journal.paths_of(get, [change]) if newer else set()
        if repeated := merge.overlapping(written, newer):
            without = merge.revert(self._store, [(change.before, change.after)], copy.tree, keep=written - repeated)
            why = ""
            if copy.shared and self._has_new_content(change, repeated):
                why = "a repeated handler, whose writes cannot be told from simultaneous edits"
            copy.checkout(without.tree, why)
            for first in copy.journal.by_message[change.message]:
                if first.kind == HANDLER and first.place == change.place and not copy.shared:
                    self._note_superseded((first.before, first.after), repeated)
                    break

    def _has_new_content(self, change: FileChange, paths: set[bytes]) -> bool:
        """Whether a change gives one of these paths content that no earlier run of its handler has produced."""
        for earlier in self.copy.journal.by_message[change.message]:
            if earlier.number <= self._run.start and earlier.kind in {HANDLER, COMMIT}:
                with suppress(*LOST):
                    paths = paths & merge.changed_paths(self._store.get, earlier.after, change.after)
        return bool(paths)

    def _note_superseded(self, change_set: ChangeSet, paths: set[bytes]) -> None:
        before, after = change_set
        self._run.superseded.append((merge.apply(self._store, change_set, before, keep=paths).tree, after))

    # --- calling steps ------------------------------------------------------------------------------------------------

    def _concurrent_steps(self, step: Step) -> list[Step]:
        return [other for place, other in self._running.items() if place != step.place and place not in step.around]

    def call(self, step: Step, *, has_retries: bool) -> None:
        """Prepare the folder just before a step's function is called."""
        copy = self.copy
        run = self._run
        self.wake()
        self._end_rewind()
        if self._was_edited_while_suspended(step):
            self._save_handler_writes(step.place)
        if copy.shared:
            self._end_section(step.place)
        elif (provisional := run.provisional.pop(step.place, None)) is not None:
            self._revert([provisional], "a step that did not happen")
            run.replayed.difference_update(provisional.copies)
        elif step.place in run.first_attempt:
            self._revert_failed_attempts(step)
        if has_retries and step.place not in run.first_attempt and not copy.shared:
            copy.save_own_changes()
            run.first_attempt[step.place] = self._store.count
        run.passed.add(step.place)
        run.since.setdefault(step.place, run.section)
        self._running[step.place] = step
        copy.claim.running_steps = len(self._running)
        if not copy.note.idle:
            self._note_steps([*copy.note.steps, (step.place, children.ticks(), step.repeatable)])

    def _was_edited_while_suspended(self, step: Step) -> bool:
        """Whether this run's handler may have overwritten an edit that was made during a drain before this step."""
        if step.place in self._run.passed:
            return False
        changes = self.copy.journal.by_message.get(step.message, ())
        return any(change.kind == OUTSIDE and change.place == step.place for change in changes)

    def present_tree(self) -> str:
        """Save the folder in the middle of a turn, and return its tree."""
        self.wake()
        if not self.copy.note.idle:
            self.copy.save_own_changes()
            self.copy.write_note()
        return self.copy.tree

    def differs_from(self, tree: str, paths: Collection[bytes]) -> bool:
        """Whether any of these paths, or what is below them, differs from `tree` now. True if that cannot be told."""
        if not tree:
            return True
        try:
            changed = merge.changed_paths(self._store.get, tree, self.copy.scan())
        except LOST:
            return True
        return bool(changed if WHOLE in paths else merge.overlapping(changed, paths))

    def conflicts_with(self, change_set: ChangeSet) -> bool:
        """Whether `write` would skip a reverted path, or restore a commit of other files. Raises one of `LOST`."""
        get = self._store.get
        before, after = change_set
        target, conflicts = self._plan_write(change_set)
        if any(map(merge.is_repository, merge.changed_paths(get, before, after))):
            # A commit or an index is a copy of files that the step has only read.
            conflicts.extend(merge.changed_paths(get, after, target))
        return bool(conflicts) and not self._left_by_undo(change_set).issuperset(conflicts)

    def _plan_write(self, change_set: ChangeSet) -> Merged:
        """Apply an undone step's changes, also over undone work that a shared folder has kept with its commit."""
        get = self._store.get
        present = self.present_tree()
        merged = merge.apply(self._store, change_set, present)
        later = self._changes_after(change_set)
        undone = _undone_messages(later)
        if not (self.copy.shared and undone and merged.conflicts):
            return merged
        others = (change for change in later if change.kind == OUTSIDE or change.message not in undone)
        protected = journal.paths_of(get, others)
        protected.update(path for change in later for path in change.kept)
        protected.update(filter(merge.is_repository, merged.conflicts))
        keep = merge.overlapping(merged.conflicts, protected)
        forced = merge.apply(self._store, change_set, present, overwrite=True, keep=keep)
        return forced._replace(conflicts=sorted(keep.union(forced.conflicts)))

    def _changes_after(self, change_set: ChangeSet) -> Sequence[FileChange]:
        """The journal since a step last made this change."""
        changes = self.copy.journal.after(0)
        ends = [change.number for change in changes if change.kind == HANDLER and change.after == change_set[1]]
        return self.copy.journal.after(ends[-1]) if ends else []

    def _left_by_undo(self, change_set: ChangeSet) -> set[bytes]:
        """The paths that still had a step's changes after its undo, such as a log that a server keeps writing."""
        get = self._store.get
        later = self._changes_after(change_set)
        undo = next((change for change in later if change.place == _UNDO), None)
        if undo is None:
            return set()
        repositories = set(filter(merge.is_repository, merge.changed_paths(get, *change_set)))
        left = repositories - journal.paths_of(get, [undo])
        for edit in later:
            if edit.kind == OUTSIDE and edit.number < undo.number:
                left |= journal.paths_of(get, [edit]) - merge.changed_paths(get, edit.after, undo.after)
        return left

    def write(self, change_set: ChangeSet) -> None:
        """Apply a change set as the work of the running step. Raises one of `LOST`."""
        target, left = self._plan_write(change_set)
        replaces_files = target != merge.apply(self._store, change_set, self.copy.tree).tree
        if left:
            self.copy.notices.append(f"Later changes stay in place of a recorded step's: {shown_paths(left)}.")
        self.copy.checkout(target, "a step that is reused after an undo" if replaces_files else "")
        self.copy.write_note()

    def _note_steps(self, steps: Sequence[tuple[bytes, int, bool]]) -> None:
        steps = steps[-STEPS_MAX:]
        since = tuple(self._run.since.get(place, self._run.start) for place, _, _ in steps)
        self.copy.write_note(steps=tuple(steps), since=since)

    def _revert_failed_attempts(self, step: Step) -> None:
        """Restore the files that the first attempt saw, unless other steps' changes are mixed in."""
        copy = self.copy
        start = self._run.first_attempt[step.place]
        others = (change for change in copy.journal.after(start) if change.place != step.place)
        if self._concurrent_steps(step) or any(change.kind in journal.STEP_ENDS or change.copies for change in others):
            return
        copy.wait_for_programs()
        self._revert([*filter(journal.by_agent, copy.journal.after(start))], "a step's next attempt")

    def _revert(self, changes: list[FileChange], why: str) -> None:
        """Revert changes of a step that is about to be called again. It was not running since the last save."""
        if self._running or self.copy.note.steps:
            late = self.copy.save_own_changes()
            if late is not None and not self._running:  # the program of a step that timed out has written on
                changes = [*changes, late]
        else:
            self.copy.save_outside_edits()
        change_sets = [(change.before, change.after) for change in changes]
        self.copy.checkout(merge.revert(self._store, change_sets, self.copy.tree).tree, why)

    def returned(self, step: Step, error: Exception | None, waiting: Container[bytes]) -> bool:
        """Record that a step's function has returned or raised. Returns whether the step has a change set.

        Args:
            step: The step.
            error: What it has raised.
            waiting: The places of running steps that write nothing, since they wait for something inside them.
        """
        copy = self.copy
        self._stop(step)
        beside = [other for other in self._concurrent_steps(step) if other.place not in waiting and error is None]
        has_changes = self._record_end(step, STEP if error is None else FAILED, beside)
        self._run.passed.add(PARKED)
        steps = list(copy.note.steps)
        if not isinstance(error, TimeoutError):  # else what it has started may still run
            # A server that this step has left running is no remnant of the steps around it.
            now = children.ticks()
            steps = [
                (place, now if place in step.around else ticks, repeatable)
                for place, ticks, repeatable in steps
                if place != step.place
            ]
        self._note_steps(steps)
        return has_changes

    def given_up(self, step: Step) -> None:
        """Record a step as interrupted, after the wait for its function was cancelled."""
        if step.place in self._running:
            self._stop(step)
            self.copy.wait_for_programs()
            if not self.copy.note.idle:
                self._record_end(step, INTERRUPTED, [])
                self.copy.write_note()

    def _stop(self, step: Step) -> None:
        self._running.pop(step.place, None)
        self.copy.claim.running_steps = len(self._running)

    def _record_end(self, step: Step, kind: str, beside: list[Step]) -> bool:
        copy = self.copy
        self.wake()
        if copy.note.idle:  # the step has outlived its turn, so no rollback is meant for it
            copy.save_outside_edits()
            return False
        copy.save_own_changes()
        since = self._run.since.get(step.place, self._run.start)
        has_changes = any(map(journal.by_agent, copy.journal.after(since)))
        # Even an empty change set must replace that of an earlier call.
        is_needed = has_changes or bool(self.changes_of(step))
        if is_needed:
            copy.record(
                kind,
                place=step.place,
                since=since,
                token=step.token,
                beside=tuple(other.place for other in beside if has_changes),
                repeatable=all(other.repeatable for other in (step, *beside)),
            )
        self._run.section = self._store.count
        return is_needed

    # --- replaying steps ----------------------------------------------------------------------------------------------

    def changes_of(self, step: Step) -> list[FileChange]:
        """See `Journal.changes_of`."""
        return self.copy.journal.changes_of(step.token, step.place)

    def _entangled(self, step: Step, recorded: Container[bytes]) -> Entangled:
        # It is decided once for each run, since the steps that are called again change the evidence.
        if self._run.entangled is None:
            self._run.entangled = self.copy.journal.entangled(step.message, recorded, self._run.start)
        return self._run.entangled

    def must_repeat(self, step: Step, recorded: Container[bytes]) -> bool:
        """Whether a recorded step's change set may include the half-done work of an interrupted step."""
        return not self.copy.shared and step.place in self._entangled(step, recorded).repeat

    def reach(self, step: Step, recorded: Container[bytes], *, may_repeat: bool) -> bool:
        """A replay has come to a step without a recorded result. Returns whether its files put it in doubt."""
        copy = self.copy
        if copy.shared:
            return False
        entangled = self._entangled(step, recorded)
        in_doubt = step.place in entangled.in_doubt
        with suppress(*LOST):  # The error recurs when the steps that made these changes are replayed.
            # First apply the steps that finished while this one originally ran, regardless of replay order.
            for other in copy.journal.step_ends(step.message):
                if step.place in other.beside and other.place in recorded and other.place not in entangled.repeat:
                    self._apply(step, copy.journal.changes_of("", other.place), force=False)
            changes = self.changes_of(step)
            if changes and (in_doubt or not may_repeat):
                # Resolvers and operators need to see the files that the step left.
                section = self._run.section
                self._apply(step, changes, force=True)
                for change in copy.journal.after(section):
                    if changes[-1].number in change.copies:
                        self._run.provisional[step.place] = change
                self._run.since.setdefault(step.place, section)
        return in_doubt

    def replay(self, step: Step, changes: list[FileChange], *, force: bool) -> bool:
        """Apply the change set of a recorded step. Raises one of `LOST`.

        Returns False, and applies nothing, if its paths have changed since. With `force`, it replaces the agent's
        own later changes instead.
        """
        if self._run.provisional.pop(step.place, None) is not None:
            self._run.passed.add(PARKED)
            self.copy.save_outside_edits()
        return self._apply(step, changes, force=force)

    def pass_step(self, step: Step) -> None:
        """Record that the replay has delivered a step's result or error."""
        self._run.passed.add(step.place)
        if step.place in self._run.unfinished:
            self._end_rewind()

    def _apply(self, step: Step, changes: list[FileChange], *, force: bool) -> bool:
        copy = self.copy
        run = self._run
        self.wake()
        changes = [change for change in changes if self._is_missing(change)]
        if self._concurrent_steps(step) and not changes:
            return True
        if copy.shared:
            self._end_section(step.place)
        else:
            copy.save_own_changes()
        target = copy.tree
        if not self._concurrent_steps(step):
            repeated = filter(journal.by_agent, copy.journal.after(run.section))
            target = merge.revert(self._store, [(change.before, change.after) for change in repeated], target).tree
        why = ""
        if copy.note.rewound and target != copy.tree:
            why = "the replay of an interrupted turn"  # an outside edit may be among the discarded writes
        for change in changes:
            change_set = self._change_set(change)
            keep = copy.journal.superseded(self._store.get, change) if change.before != change.after else set()
            merged = merge.apply(self._store, change_set, target, keep=keep)
            if copy.shared and all(map(merge.is_repository, merged.conflicts)):
                merged.conflicts.clear()  # the restore has kept the commits, and another call would duplicate them
            if merged.conflicts and not force:
                copy.write_note()
                return False
            if merged.conflicts:
                why = "a step from before other turns"
                merged = self._force(change, target, merged.conflicts, keep)
            if keep:
                self._note_superseded(change_set, keep)
            target = merged.tree
        copies = {number for change in changes for number in (change.number, *change.copies)}
        if copies or target != copy.tree:
            copy.checkout(target, why, copies=tuple(sorted(copies)))
        run.replayed |= copies
        run.section = self._store.count
        copy.write_note()
        return True

    def _is_missing(self, change: FileChange) -> bool:
        if self._run.replayed.issuperset(change.copies or [change.number]):
            return False
        return not (self.copy.shared and self.copy.journal.is_applied(change))

    def _change_set(self, change: FileChange) -> ChangeSet:
        if not change.kind:
            # In data format 4, the change of a step includes those that were recorded while it ran.
            included = [other for other in self.copy.journal.after(change.since) if other.number < change.number]
            if included:
                return included[-1].after, change.after
        return change.before, change.after

    def _force(self, change: FileChange, tree: str, conflicts: list[bytes], keep: set[bytes]) -> Merged:
        edits = (later for later in self.copy.journal.after(change.number) if journal.kind_of(later) == OUTSIDE)
        edited = merge.overlapping(conflicts, journal.paths_of(self._store.get, edits))
        merged = merge.apply(self._store, self._change_set(change), tree, overwrite=True, keep=keep | edited)
        if left := edited.union(merged.conflicts):
            self.copy.notices.append(f"Later changes stay in place of a recorded step's: {shown_paths(left)}.")
        return merged

    # --- undo, redo and copy ------------------------------------------------------------------------------------------

    def earlier_undos(self) -> list[FileChange]:
        """The checkouts that earlier runs of this turn have made in `undo`."""
        changes = self.copy.journal.by_message.get(self.copy.note.message, ())
        return [change for change in changes if change.place == _UNDO]

    def plan_undo(
        self, change_sets: Sequence[ChangeSet], tree: str, keep: Collection[bytes], *, overwrite: bool
    ) -> Reverted:
        """What an undo makes of `tree`. The paths in `keep` stay even with `overwrite`."""
        if overwrite:
            target, conflicts = merge.revert(self._store, change_sets, tree, overwrite=True, keep=keep)
            return Reverted(target, dict.fromkeys(conflicts, "changed"))
        get = self._store.get
        change_sets = merge.coalesce(change_sets)
        committed: set[bytes] = set()
        if below(find(get, Digest(tree), GIT)) == EMPTY:
            paths = {path for change_set in change_sets for path in merge.changed_paths(get, *change_set)}
            committed = committed_files(self.copy.folder.path, paths)
        changes = [Change(before, after, self.copy.shared, keep, committed) for before, after in change_sets]
        return revert_safely(self._store, changes, tree)

    def undo(
        self, change_sets: Sequence[ChangeSet], why: str, *, overwrite: bool, contested: Collection[bytes] = ()
    ) -> tuple[ChangeSet, dict[bytes, ConflictReason]]:
        """Revert change sets, and prepare the commit. Returns the change that this has made, and the conflicts."""
        copy = self.copy
        copy.save_outside_edits()
        for undo in self.earlier_undos():
            if copy.shared and copy.journal.is_applied(undo):
                # Crash recovery has kept its result, and that of later turns.
                copy.record(COMMIT, token=undo.after)
                copy.write_note()
                return (undo.before, undo.after), {}
        # After a restore the command runs again, but permission to overwrite was given only for what was there.
        keep = {path for undo in self.earlier_undos() for path in copy.journal.superseded(self._store.get, undo)}
        before = copy.tree
        keep.update(contested)
        target, conflicts = self.plan_undo(change_sets, before, keep, overwrite=overwrite)
        if blocked := copy.checkout(target, why, CHECKOUT, place=_UNDO):
            # Somebody has saved these files since the plan was made. Put back what must stay with them.
            planned = target
            target, conflicts = self.plan_undo(change_sets, before, keep.union(blocked), overwrite=overwrite)
            copy.checkout(merge.apply(self._store, (planned, target), copy.tree, keep=blocked, resume=True).tree, "")
            conflicts.update((path, "changed") for path in blocked)
        copy.record(COMMIT, token=target)
        copy.write_note()
        return (before, target), conflicts
