"""Leads one workspace's folder through the runs of turns, by the rules of `participant.agents.which_tree`.

It blocks, and is used inside `Book.opened`. A kill may come anywhere. So the book has a tree before the note names it, and the note
stops saying `Note.rests` before the folder is changed.
"""

from __future__ import annotations

import logging
import shlex
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from participant.agents import which_tree
from participant.agents.which_tree import Note
from participant.runtime.workspaces import children
from participant.runtime.workspaces.book import BY_STEP, LOST
from participant.state.warn_once import warn_once
from protocol.epochs.manifest import FileChange, Replaced
from protocol.errors import ConfigError
from protocol.ids import Digest
from protocol.trees.diff import as_text
from protocol.trees.merge import merge
from protocol.trees.nodes import EMPTY

if TYPE_CHECKING:
    from participant.runtime.workspaces.book import Book
    from participant.runtime.workspaces.noted_folder import NotedFolder

log = logging.getLogger("cleancut.participant.files")

_NOTED_STEPS_MAX: Final = 100
"""An extended attribute has room for 4 kB."""
_PASSED_OVER_MAX: Final = 10


class Step(msgspec.Struct, frozen=True):
    """A step, as far as files go."""

    message: bytes
    place: bytes
    token: str
    repeatable: bool
    around: tuple[bytes, ...] = ()
    """The places of the steps inside which it was taken."""


class Space:
    """One field of one agent.

    Args:
        name: Of the field.
        folder: Saves into `book`.
        book: The agent's.
        owner: A note with the cluster, the agent and the process.
    """

    def __init__(self, name: str, folder: NotedFolder, book: Book, owner: Note) -> None:
        self.name, self.folder, self._book = name, folder, book
        self.note = owner
        self.tree = ""
        """What the folder held at the last look."""
        self.committed = ""
        self._synced = self._seen = ""
        self._marks: list[str] = []
        self._turn = self._message = b""
        self._running: dict[bytes, tuple[str, int]] = {}
        """By place: the tree and the book's count when a step was called."""
        self._made: list[FileChange] = []
        self._ahead: list[FileChange] = []
        """People's changes during waits to which this run has not come yet."""
        self._waiting: list[tuple[str, str]] = []
        """People's changes to files that recorded steps have yet to make again."""
        self._carried: list[tuple[str, str]] = []
        """Those of them that earlier turns have met."""
        self._has_acted = False

    def begin(self, committed: str, turn: bytes, message: bytes) -> None:
        """A run of a turn begins. Without a turn, the folder is only brought into line with the state."""
        found = self._own_note()
        self._outlast(found)
        present = self.look()
        start = which_tree.at_start(committed, found, present)
        self.committed = start.tree
        try:
            if start.tree != present:
                self._book.secure(start.tree)
        except LOST:
            if committed:
                raise
            self.committed = present
        self.note = replace(found or self.note, process=self.note.process, first=found.first if found else present)
        self._turn, self._message, self._made, self._has_acted = turn, message, [], False
        self._marks = []
        for place in start.cut_off:
            self._book.record(
                FileChange(self.name, self.note.message, self.note.tree, present, place, self._book.count)
            )
        if start.edited and not (turn or self.note.wait):
            self._waiting.append((self.note.tree, present))
        elif start.edited:
            self._record_edit(present)
        self.tree = present
        self._meet_edits()
        target = self._with_edits(self.committed)
        self._write(rests=False, wait=b"", steps=(), durably=True)
        self._put_back(target, "the agent's saved state")
        self._synced = target
        if not turn:
            self._write(rests=True, tree=self.committed, durably=True)

    def _own_note(self) -> Note | None:
        found = self.folder.read_note()
        if found is None or found.cluster != self.note.cluster:
            return None
        if found.agent != self.note.agent:
            raise ConfigError(
                "workspace",
                f"{self._book.agent} cannot have {str(self.folder.path)!r}, which is the workspace of {found.agent}: put "
                "{kind} and {name} into the pattern, or move that folder away",
            )
        return found

    def _outlast(self, note: Note | None) -> None:
        if note is not None and note.steps and not note.rests and not self._running:
            since, end = min(each[1] for each in note.steps), all(each[2] for each in note.steps)
            children.outlast(self.folder.path, note.process, since, end=end)

    # --- people's changes ---------------------------------------------------------------------------------------------

    def _record_edit(self, present: str) -> None:
        note = self.note
        message, turn = (note.message, note.turn) if note.wait else (self._message, self._turn)
        self._book.record(FileChange(self.name, message, note.tree, present, note.wait, turn=turn))

    def _edits(self) -> list[FileChange]:
        changes = self._book.changes.get(self._message, ())
        return which_tree.edits_in(self._turn, (each for each in changes if each.field == self.name))

    def _meet_edits(self) -> None:
        self._ahead, self._carried = self._edits(), [*self._waiting]
        self._come_to(b"")

    def _come_to(self, wait: bytes | None) -> None:
        """The run has come to where people have made changes. None: to its end."""
        due = [each for each in self._ahead if wait in {None, each.place}]
        self._ahead = [each for each in self._ahead if each not in due]
        self._waiting += [(each.before, each.after) for each in due if not which_tree.is_covered(each, self._made)]

    def _with_edits(self, tree: str) -> str:
        """A tree with those of people's changes that fit it. The others wait on."""
        waiting, self._waiting = dict.fromkeys(self._waiting), []
        for before, after in waiting:
            with suppress(*LOST):  # their tree was set aside when it was replaced
                edited, conflicts = self._merged(before, after, tree)
                if conflicts:
                    self._waiting.append((self._merged(tree, edited, before)[0], after))
                tree = edited
        return tree

    def rest(self, wait: bytes) -> None:
        """The turn only waits from now on."""
        self.wake()
        self.tree = self.look()
        self._come_to(wait)
        self._put_back(self._with_edits(self.tree), BY_STEP)
        self._rest(wait=wait)

    def wake(self) -> None:
        """The turn goes on."""
        if self.note.rests and self.note.wait:
            self.tree = self.look()
            if self.tree != self.note.tree:
                self._record_edit(self.tree)
            self._write(rests=False, wait=b"", durably=True)

    def _rest(self, **changes: Any) -> None:  # noqa: ANN401 - fields of the note
        with suppress(*LOST):
            self.folder.sync_changes(self._synced, self.tree)
        self._synced = self.tree
        self._write(rests=True, **changes)

    # --- steps --------------------------------------------------------------------------------------------------------

    def _beside(self, step: Step) -> list[bytes]:
        return [place for place in self._running if place != step.place and place not in step.around]

    def ended_beside(self, step: Step) -> list[FileChange]:
        changes = which_tree.ended_beside(step.place, self._book.changes.get(step.message, ()))
        return [each for each in changes if each is self._book.by_step.get((self.name, each.place))]

    def call(self, step: Step) -> None:
        """The function of a step is about to be called."""
        self.wake()
        self._running[step.place], self._has_acted = (self.tree, self._book.count), True
        if not self.note.rests:
            self._write(
                steps=(*self.note.steps[1 - _NOTED_STEPS_MAX :], (step.place, children.ticks(), step.repeatable))
            )

    def mark(self) -> tuple[str, int]:
        """What `go_back` needs."""
        self.wake()
        self._marks.append(self.look())
        return self._marks[-1], len(self._made)

    def go_back(self, step: Step, mark: tuple[str, int]) -> None:
        """A call of a repeatable step has failed, and another follows. It finds what the first one has found, if it was alone."""
        self.wake()
        since = self._made[mark[1] :]
        if not self._beside(step) and all(each.place == step.place for each in since):
            self._outlast(self.note)
            self._put_back(mark[0], "a step's next attempt")
            self.tree = since[0].before if since else self.tree
            del self._made[mark[1] :]

    def returned(self, step: Step, *, ends: bool, runs_on: bool = False) -> bool:
        """The function has returned or raised. Returns whether a change was recorded.

        Args:
            step: The step.
            ends: It gets a result.
            runs_on: Its time is over, and what it has started may still run.
        """
        before, since = self._running.pop(step.place)
        self.wake()
        self.tree = self.look()
        records = self.tree != before or self.change_of(step) is not None
        if records:
            beside = tuple(self._beside(step)) if ends else ()
            change = FileChange(self.name, step.message, before, self.tree, step.place, since, step.token, beside)
            self._made.append(self._book.record(change))
        if not (self.note.rests or runs_on):
            # A server that this step has left running is no remnant of the steps around it.
            now, left = children.ticks(), (each for each in self.note.steps if each[0] != step.place)
            self._write(steps=tuple((at, now if at in step.around else began, again) for at, began, again in left))
        return records

    def given_up(self, step: Step) -> None:
        """The wait for the function was cancelled."""
        self._running.pop(step.place, None)
        self._outlast(self.note)

    def change_of(self, step: Step) -> FileChange | None:
        """What an earlier call of this step has changed."""
        by_step = self._book.by_step
        found = by_step.get((self.name, step.token))
        return by_step.get((self.name, step.place if found is None else found.place))

    def make_again(self, step: Step, change: FileChange | None, *, force: bool) -> list[str]:
        """Put back what a recorded step has left; None: the tree from before it.

        Returns the paths that have changed otherwise since. Without `force` nothing is done then. Raises one of `LOST`.
        """
        self.wake()
        beside = self._beside(step)
        if beside and (change is None or which_tree.is_covered(change, self._made)):
            return []
        target, conflicts = self.look() if beside else self.tree, list[bytes]()
        if change is not None:
            target, conflicts = self._merged(which_tree.base_of(change, self._made), change.after, target, force=True)
            if conflicts and not force:
                return [*map(as_text, conflicts)]
            self._made.append(change)
        self._put_back(self._with_edits(target), "a step from before other turns" if conflicts else BY_STEP, looks=True)
        return [*map(as_text, conflicts)]

    # --- the end of a turn --------------------------------------------------------------------------------------------

    def commit(self, wanted: str, *, last: bool) -> str:
        """The turn is about to commit, and this returns its tree. `wanted`: one that it has set. `last`: its handler has ended."""
        self.wake()
        self.tree = self.look()
        self._come_to(None)
        if wanted:
            self._book.secure(wanted)
        self._put_back(wanted or self._with_edits(self.tree), "going back" if wanted else BY_STEP)
        if wanted or self._has_acted:
            self._waiting = []
        if last:
            self._rest(steps=())
        elif self.note.steps and not self._running:
            self._write(steps=())
        return self.tree

    def go_on(self, committed: str, turn: bytes) -> None:
        """The turn has committed. If the handler goes on, that is this turn."""
        self.committed, self._turn, self._made, self._marks = committed, turn, [], []
        self._meet_edits()

    def abort(self) -> None:
        """The turn has not committed. Only people's changes stay."""
        self.wake()
        self._outlast(self.note)
        self.tree = self.look()  # if this fails, the note still names the steps whose changes are not saved
        self._write(rests=False, steps=(), durably=True)
        edits = self._edits()
        self._waiting = [*self._carried, *((each.before, each.after) for each in edits)]
        self._put_back(self._with_edits(self.committed), "the end of a turn that did not commit")
        self._rest(tree=self.committed, durably=True)
        if edits:
            self._book.record(which_tree.given_back(edits[0]))

    # --- the folder ---------------------------------------------------------------------------------------------------

    def _merged(self, before: str, after: str, onto: str, *, force: bool = False) -> tuple[str, list[bytes]]:
        book = self._book
        tree, conflicts = merge(book.get, book.put, Digest(before), Digest(after), Digest(onto), force=force)
        if tree not in {onto, self.tree}:
            book.secure(tree)
        return tree, conflicts

    def in_use(self) -> list[str]:
        """The trees that it may still need."""
        return [self.tree, self._seen, *self._marks, *(tree for tree, _ in self._running.values())]

    def look(self) -> str:
        """Save the folder as it is."""
        try:
            self._seen = self.folder.save()
        except Exception:
            self.folder.forget()  # it would rely on blobs that belong to no tree
            raise
        self._tell_what_is_passed_over()
        return self._seen

    def _tell_what_is_passed_over(self) -> None:
        for path, why in list(self.folder.passed_over.items())[:_PASSED_OVER_MAX]:
            warn_once(f"workspace {self.name} of an agent {self._book.agent.partition('/')[0]}: {path}: {why}")

    def _put_back(self, tree: str, why: str, *, looks: bool = False) -> None:
        """`looks`: the folder may have changed since the last look."""
        if tree == self.tree and not (looks or self.note.begun_from):
            return

        def saved(present: str) -> None:
            if present != EMPTY and (why != BY_STEP or present != self.tree):
                self._book.set_aside(Replaced(self.name, present, time.time_ns(), why))
                log.log(
                    logging.DEBUG if why == BY_STEP else logging.WARNING,
                    "agent %s: files in %s are replaced, because of %s. After the next epoch, "
                    "`cleancut files get %s --tree %s --out FOLDER` gives what was there",
                    self._book.agent, self.folder.path, why, shlex.quote(self._book.agent), present[3:15],
                )  # fmt: skip
            earlier = self.note.begun_from
            self._write(begun_from=(*earlier[:1], *earlier[1:][-2:], present), durably=True)

        self.folder.put_back(Digest(tree), saved, [Digest(each) for each in self.note.begun_from if self._has(each)])
        self._tell_what_is_passed_over()
        self.tree = tree
        self._write(begun_from=())

    def _has(self, tree: str) -> bool:
        with suppress(*LOST):
            self._book.secure(tree)
            return True
        return False

    def _write(self, *, durably: bool = False, **changes: Any) -> None:  # noqa: ANN401 - fields of the note
        self._book.flush()
        note = replace(self.note, **{"tree": self.tree, "turn": self._turn, "message": self._message} | changes)
        self.folder.write_note(note, durably=durably)
        self.note = note
