"""The journal of a workspace (a folder that is part of an agent's state): who changed it, in order. No I/O.

A rollback cannot simply put an old copy of the folder back, because people edit the folder too. So the journal says
who made each change, and only the agent's changes are reverted.

A *tree* is one saved content of the folder, and a *change set* is a pair of trees. Each `FileChange` leads from the
tree of the previous one to the next. *Checkpoints* tie the journal to the agent's state. For example:

    number  kind      trees
    1       COMMIT    A -> A   a checkpoint of the agent's state
    2       STEP      A -> B   the next turn's step writes report.txt
    3       OUTSIDE   B -> C   a person edits notes.txt
    4       ROLLBACK  C -> D   the turn has failed: report.txt is reverted, and notes.txt stays (``since=1``)
    5       CHECKOUT  D -> C   the retry replays the step: report.txt is written again (``copies=(2,)``)

Rules:
    * To make the folder match a state, the agent's changes since that state's checkpoint are reverted.
    * A revert is a change of the agent too. So the journal only grows, and a restore can also go forward again.
    * A replayed step is not called again. Its change set is applied instead, except where others have edited since.
    * Parallel steps write to the same folder, so one's change set may include half of another's work. See `entangled`.

A step or wait is identified by its *place*, a digest of its turn's id and its position in that turn. Changes in data
format 4 have an empty `FileChange.kind`, and form no chain.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from protocol.limits import EDITED_PATHS_MAX
from protocol.trees.merge import ChangeSet, changed_paths, overlapping

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from protocol.epochs.manifest import EditedPath, FileChange
    from protocol.trees.nodes import Get

COMMIT: Final = "commit"
"""A checkpoint: a turn is about to commit `FileChange.token` as the field's value."""
IN_SYNC: Final = "in-line"
"""A checkpoint: nothing in the folder has to be reverted if the field's value is `FileChange.token`."""
OUTSIDE: Final = "outside"
"""Somebody else's edit. `FileChange.place` is the wait during which it was made, if any."""
HANDLER: Final = "handler"
"""What the agent's code has written before the wait, step or commit at `FileChange.place`."""
STEP: Final = "step"
FAILED: Final = "failed"
INTERRUPTED: Final = "interrupted"
"""These three end a step's call. Its change set is all of the agent's changes after `FileChange.since`."""
CHECKOUT: Final = "checkout"
"""Cleancut has written files for the agent. In a replay, `FileChange.copies` names the original changes."""
ROLLBACK: Final = "rollback"
"""Cleancut has reverted the agent's changes after `FileChange.since`."""

HIDDEN: Final = b"hidden"
"""The place of an outside edit whose paths have only left the tree, because they are now ignored or skipped."""
CHECKPOINTS: Final = frozenset({COMMIT, IN_SYNC})
STEP_ENDS: Final = frozenset({STEP, FAILED, INTERRUPTED})


def kind_of(change: FileChange) -> str:
    """Data format 4 has no kinds. It has only steps, and outside edits, which name a turn."""
    return change.kind or (OUTSIDE if change.turn else STEP)


def by_agent(change: FileChange) -> bool:
    """Whether a rollback reverts this change."""
    return kind_of(change) != OUTSIDE and change.kind not in CHECKPOINTS


class Rollback(NamedTuple):
    """The changes to revert so that a folder matches an agent state."""

    since: int
    changes: list[FileChange]
    """All journal entries after the state's checkpoint."""
    change_sets: list[ChangeSet]
    """What to revert, oldest first."""
    gaps: set[ChangeSet]
    """The change sets that are missing from the journal, because they were made on another worker."""


class Entangled(NamedTuple):
    """What to do about steps whose change sets may include the half-done work of an interrupted parallel step."""

    repeat: set[bytes]
    """The places of finished steps that are called again, instead of having their changes replayed."""
    in_doubt: set[bytes]
    """The places of interrupted steps whose work cannot be separated in this way."""


class Journal:
    """The known changes of one workspace, ordered by number. Old ones and those of other workers may be missing."""

    def __init__(self) -> None:
        self._changes: list[FileChange] = []
        self._step_ends: dict[str | bytes, FileChange] = {}
        """The newest end of each step, by its place (bytes) and also by its step id (text)."""
        self.by_message: dict[bytes, list[FileChange]] = {}

    def append(self, change: FileChange) -> None:
        """Add the newest change."""
        self._changes.append(change)
        self.by_message.setdefault(change.message, []).append(change)
        if kind_of(change) in STEP_ENDS:
            self._step_ends[change.place] = change
            if change.token:
                self._step_ends[change.token] = change

    @property
    def head(self) -> FileChange | None:
        """The newest change. Those of data format 4 form no chain, and do not count."""
        return self._changes[-1] if self._changes and self._changes[-1].kind else None

    @property
    def first_tree(self) -> str:
        """The tree with which the workspace began, or "" if the journal no longer reaches back that far."""
        if self._changes and self._changes[0].kind == IN_SYNC and not self._changes[0].token:
            return self._changes[0].after
        return ""

    def after(self, number: int) -> list[FileChange]:
        """The changes with higher numbers."""
        return self._changes[bisect_right(self._changes, number, key=lambda change: change.number) :]

    # --- rollbacks and restores ---------------------------------------------------------------------------------------

    def checkpoint(self, committed: str, open_turn: bytes = b"", until: int = 0) -> FileChange | None:
        """The newest checkpoint of a state, up to the number `until` if that is given.

        One that an `open_turn` has prepared was never committed.
        """
        for change in reversed(self._changes):
            if until and change.number > until:
                continue
            is_uncommitted = change.kind == COMMIT and change.turn == open_turn
            if change.kind in CHECKPOINTS and change.token == committed and not is_uncommitted:
                return change
        return None

    def restore_point(self, committed: str, epoch_end: int, last_restore: int) -> int:
        """The number of the checkpoint to which a restore must return, if a newer one would hide changes; else 0.

        A failed turn in a shared folder leaves its files, so one state can have checkpoints with different files.

        Args:
            committed: The restored state.
            epoch_end: The highest number in the restored epoch; 0 if it lacks the workspace.
            last_restore: The incarnation that the restore has begun.
        """
        newest = self.checkpoint(committed)
        if newest is None or newest.incarnation >= last_restore:
            return 0  # a checkpoint from after the restore already reflects it
        restored = self.checkpoint(committed, until=epoch_end or self._changes[0].number)
        if restored is None:
            return 0
        hidden = (change for change in self.after(restored.number) if change.number < newest.number)
        return restored.number if any(map(by_agent, hidden)) else 0

    def rollback(self, committed: str, open_turn: bytes = b"", until: int = 0) -> Rollback:
        """The agent's changes that the state `committed` does not include. The arguments choose its `checkpoint`."""
        checkpoint = self.checkpoint(committed, open_turn, until)
        since, tree = 0, committed
        if checkpoint is not None:
            since, tree = checkpoint.number, checkpoint.after
        changes = [change for change in self.after(since) if change.kind]
        change_sets: list[ChangeSet] = []
        gaps: set[ChangeSet] = set()
        for change in changes:
            if tree and change.before != tree:
                # The chain is broken: what lies between these trees was done on another worker.
                gap = (tree, change.before)
                change_sets.append(gap)
                gaps.add(gap)
            if by_agent(change):
                change_sets.append((change.before, change.after))
            tree = change.after
        return Rollback(since, changes, change_sets, gaps)

    def unreverted(self, message: bytes, turn: bytes) -> list[FileChange]:
        """The changes of a turn, from all of its runs, that no rollback has reverted."""
        own = (change for change in self.by_message.get(message, ()) if change.turn == turn and by_agent(change))
        return [change for change in own if change.kind != ROLLBACK and not self._is_reverted(change)]

    def _is_reverted(self, change: FileChange) -> bool:
        return any(_reverts(later, change) for later in self.after(change.number))

    # --- replaying a step ---------------------------------------------------------------------------------------------

    def step_ends(self, message: bytes) -> list[FileChange]:
        """The newest end of each step of a message."""
        return [change for change in self.by_message.get(message, ()) if change is self._step_ends.get(change.place)]

    def changes_of(self, token: str, place: bytes) -> list[FileChange]:
        """The change set of a step's newest call, with what steps inside and beside it have written meanwhile.

        It is empty only if the step has never changed a file.
        """
        # The id comes first, because after a rollback another turn may have taken the step over, at another place.
        end_with_id = self._step_ends.get(token)
        end = self._step_ends.get(end_with_id.place if end_with_id else place)
        if end is None:
            return []
        candidates = self.by_message[end.message]
        return [change for change in candidates if end.since < change.number <= end.number and by_agent(change)]

    def is_applied(self, change: FileChange) -> bool:
        """Whether the folder still has a change, from its original call or from a replay."""
        return not all(map(self._is_reverted, self._applications(change)))

    def superseded(self, get: Get, change: FileChange) -> set[bytes]:
        """The paths that a replay of this change must not touch: others have edited them, or a rollback kept them."""
        paths: set[bytes] = set()
        for applied in self._applications(change):
            for later in self.after(applied.number):
                if _reverts(later, applied):
                    paths.update(later.kept)
                    break
                if kind_of(later) == OUTSIDE and later.place != HIDDEN:
                    paths |= paths_of(get, [later])
        return paths

    def _applications(self, change: FileChange) -> list[FileChange]:
        """The change itself, and each replay that has written it again."""
        return [change, *(later for later in self.after(change.number) if change.number in later.copies)]

    # --- replaying a handler's own writes -----------------------------------------------------------------------------

    def edited_ahead(self, get: Get, message: bytes, turn: bytes, passed: Container[bytes]) -> set[bytes]:
        """The paths that others have edited at a point which the replay of a turn has not reached yet.

        A handler that writes a draft and asks a person to edit it writes that draft again in each replay. `passed` has
        the places of the waits that the replay has already left behind.
        """
        paths: set[bytes] = set()
        written = []
        for change in self.by_message.get(message, ()):
            if change.turn != turn:
                continue
            if by_agent(change):
                written.append(change)
            elif change.kind == COMMIT:
                # The turn had reached its end before, so all edits since then lie ahead of the replay.
                paths |= self.superseded(get, change)
            elif kind_of(change) == OUTSIDE and change.place not in {b"", HIDDEN} and change.place not in passed:
                edited = paths_of(get, [change])
                if change.kind:  # data format 4 has not recorded what handlers wrote
                    edited = overlapping(edited, paths_of(get, written))
                paths |= edited
        return paths

    def kept_by_recovery(self, message: bytes, turn: bytes, incarnation: int) -> list[FileChange]:
        """If crash recovery has lost a turn's commit and kept its files: the agent's changes from that turn on."""
        own = [change for change in self.by_message.get(message, ()) if change.turn == turn]
        commits = (change for change in own if change.kind == COMMIT and change.incarnation < incarnation)
        if all(map(self._is_reverted, commits)):
            return []
        lost = (change for change in self.after(own[0].number - 1) if change.incarnation < incarnation)
        return [change for change in lost if by_agent(change)]

    # --- interrupted steps --------------------------------------------------------------------------------------------

    def unfinished_steps(self, message: bytes, turn: bytes) -> set[bytes]:
        """The places of the steps at which a turn has stopped, and which may be in doubt."""
        places = set()
        for end in reversed(self.step_ends(message)):
            # Only a step that its own turn has cancelled is recorded as interrupted with a token.
            has_crashed = end.kind == INTERRUPTED and not end.token
            may_have_acted = end.kind == FAILED and not end.repeatable
            if end.turn != turn or not (has_crashed or may_have_acted):
                break
            places.add(end.place)
        return places

    def entangled(self, message: bytes, recorded: Container[bytes], until: int) -> Entangled:
        """Decide what a replay does about steps that ended while another one was running, which then never finished.

        Suppose that A finished when B had written half of its files, and then the process crashed. A's change set
        includes that half. If it were replayed, B would run again on top of its own partial work. So A is called again
        instead, if that is allowed. Otherwise B is in doubt.

        Args:
            message: The message whose turn is replayed.
            recorded: The places of the steps that have a recorded result.
            until: The number of the last change before this run.
        """
        ends_by_interrupted: dict[bytes, list[FileChange]] = {}
        for end in self.step_ends(message):
            if not end.kind or end.number > until:
                continue
            for place in end.beside:
                if not self._ran_to_end(place, end.number, recorded):
                    ends_by_interrupted.setdefault(place, []).append(end)
        decision = Entangled(set(), set())
        for place, ends in ends_by_interrupted.items():
            if all(end.repeatable for end in ends):
                decision.repeat.update(end.place for end in ends)
            else:
                decision.in_doubt.add(place)
        return decision

    def _ran_to_end(self, place: bytes, running_at: int, recorded: Container[bytes]) -> bool:
        """Whether the call of a step that was running at a change's number later returned or raised."""
        end = self._step_ends.get(place)
        if end is None or not end.since < running_at < end.number:
            return False  # that call has no end; one from another call does not count
        return end.kind == FAILED or place in recorded


def paths_of(get: Get, changes: Iterable[FileChange]) -> set[bytes]:
    """All paths that these changes touch."""
    return {path for change in changes for path in changed_paths(get, change.before, change.after)}


def newest_edits(edits: Iterable[EditedPath]) -> list[EditedPath]:
    """Return the newest edit per path. If there are too many, the deepest paths are replaced by their folders."""
    newest = {(edit.field, edit.path): edit for edit in sorted(edits, key=lambda edit: edit.number)}
    if len(newest) <= EDITED_PATHS_MAX:
        return list(newest.values())
    depth = max(path.count(b"/") for _, path in newest)
    return newest_edits(replace(edit, path=b"/".join(edit.path.split(b"/")[:depth])) for edit in newest.values())


def _reverts(later: FileChange, change: FileChange) -> bool:
    return later.kind == ROLLBACK and (later.since < change.number or not change.kind)
