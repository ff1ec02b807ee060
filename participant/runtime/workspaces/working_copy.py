"""Keeps a workspace folder, its note and its journal consistent.

A *tree* is the digest of a saved folder. The *journal* (`protocol.trees.journal`) is the numbered list of changes
between trees. The *note* is metadata on the folder that records which journal entry it reflects, and whether it is
*idle* (none of the agent's code is running). An *outside edit* is a change by anyone but the agent.

To survive a kill at any point, the write order is always journal, files, note. So a note that is behind the journal
means that files remain to be written. That one rule finishes an interrupted checkout, fills the folder on a new worker,
and updates a folder that an agent returns to.

All methods block, and must be called inside `TreeStore.opened`.
"""

from __future__ import annotations

import shlex
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from participant.runtime.workspaces import attribution, children
from participant.runtime.workspaces.folder import Folder, Save
from participant.runtime.workspaces.note import (
    PARKED,
    UNSAVED_MAX,
    FolderNote,
    Heartbeat,
    JournalGap,
    down_since,
    newest_gap,
    read_any_note,
    read_note,
    write_note,
)
from participant.runtime.workspaces.tree_store import LOST, TreeStore
from participant.state.strict import StrictError
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.epochs.manifest import FileChange, Replaced
from protocol.errors import ConfigError
from protocol.ids import Digest
from protocol.trees import merge
from protocol.trees.authors import Authorship
from protocol.trees.diff import as_text
from protocol.trees.git import GIT
from protocol.trees.journal import (
    CHECKOUT,
    HANDLER,
    HIDDEN,
    IN_SYNC,
    INTERRUPTED,
    OUTSIDE,
    ROLLBACK,
    Journal,
    Rollback,
    by_agent,
    paths_of,
)
from protocol.trees.nodes import EMPTY, find
from protocol.trees.revert import Change, Reverted, revert_safely

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Sequence

    from participant.runtime.workspaces.claims import Claim

_PATHS_SHOWN: Final = 10


def shown_paths(paths: Collection[bytes]) -> str:
    """Format a bounded list of paths for a message."""
    text = ", ".join(as_text(path) for path in sorted(paths)[:_PATHS_SHOWN])
    return f"{text} and {len(paths) - _PATHS_SHOWN:,} more" if len(paths) > _PATHS_SHOWN else text


def _common_base(tree: str, number: int, head: FileChange) -> str:
    """The merge base of `head` and the `tree` that was saved at `number`. A folder that began later never had it."""
    return EMPTY if number < head.origin else tree


class UnclaimedFiles(StrictError):
    """A folder has files at its very first use, and the program has not said whose they are."""


class WorkingCopy:
    """The folder of one field of one agent. `owner` is a note with the cluster, the agent and the process."""

    def __init__(
        self, name: str, folder: Folder, store: TreeStore, claim: Claim, owner: FolderNote, heartbeat: Heartbeat
    ) -> None:
        self.name = name
        self.folder = folder
        self.store = store
        self.claim = claim
        self.shared = claim.shared
        self.may_have_files = True
        """Whether the folder may have files at its very first use."""
        self.note = self._owner = owner
        self._heartbeat = heartbeat
        self._recorded = Save("")
        self._scanned = Save("")
        self._synced = ""
        self.notices: list[str] = []
        """Messages for the task's history, which the caller consumes."""

    @property
    def journal(self) -> Journal:
        return self.store.journal(self.name)

    @property
    def tree(self) -> str:
        """The folder's content according to the journal."""
        return self._recorded.tree

    def in_use(self) -> list[str]:
        """The trees on whose blobs the next save relies."""
        return [self.tree, self._scanned.tree]

    def release(self) -> None:
        """Stop the heartbeat and release the folder's lock."""
        self._heartbeat.stop(self.folder.path)
        self.claim.release()

    # --- saving -------------------------------------------------------------------------------------------------------

    def scan(self) -> str:
        """Store the folder's content, without a journal entry."""
        began = attribution.file_clock()
        try:
            self._scanned = Save(self.folder.save(), began, self.folder.unsaved())
        except Exception:
            self.folder.forget()  # it would rely on blobs that belong to no tree
            raise
        for path, why in list(self.folder.skipped.items())[:_PATHS_SHOWN]:
            warn_once(f"workspace {self.name} of an agent {self.store.agent.partition('/')[0]}: {path}: {why}")
        return self._scanned.tree

    def record(self, kind: str, after: str = "", place: bytes = b"", **details: Any) -> FileChange:  # noqa: ANN401
        """Append a change from `tree` to `after`. The `details` are fields of `FileChange`."""
        change = FileChange(
            self.name, self.note.message, self.tree, after or self.tree, place, turn=self.note.turn, kind=kind
        )
        self._recorded = self._recorded._replace(tree=change.after)
        return self.store.record(replace(change, origin=self.note.origin, **details))

    def save_outside_edits(self) -> None:
        """Record all that has changed as somebody else's work."""
        self.scan()
        self._record_outside()

    def _record_outside(self) -> None:
        self.claim.written_for_others.clear()
        self.claim.activity.rivals.clear()
        present = self._scanned.tree
        with suppress(*LOST):
            if hidden := attribution.hidden(self.store.get, self.tree, self._scanned):
                without = merge.revert(self.store, [(self.tree, present)], present, keep=hidden)
                self.record(OUTSIDE, without.tree, HIDDEN)
        if present != self.tree:
            self.record(OUTSIDE, present, self.note.wait)
        self._recorded = self._scanned

    def save_own_changes(self, place: bytes = b"") -> FileChange | None:
        """Record all that has changed as the agent's work."""
        self.scan()
        foreign, contested = self._authorship()
        change = self._record_own(place, foreign | self.claim.written_for_others, contested)
        self.claim.written_for_others.clear()
        self.claim.activity.rivals.clear()
        if not self.claim.running_steps:
            self.claim.activity.tools_ended()
        return change

    def _authorship(self) -> Authorship:
        """Find the unsaved changes that other agents may have made, and tell those agents about this one's."""
        if not self.shared:
            return Authorship(set(), set())
        own = self.claim.activity
        changed = merge.changed_paths(self.store.get, self.tree, self._scanned.tree)
        for other in self.claim.others():
            if (since := other.activity.running_since) is not None:
                # A write in the same tick of the clock may have come after that save.
                overlap = attribution.changed_after(self.folder.path, changed, since - 1)
                own.add_rival(other.activity, overlap)
                other.activity.add_rival(own, overlap)
        return own.authorship(changed)

    def _record_own(
        self, place: bytes = b"", outside: Collection[bytes] = (), contested: Collection[bytes] = ()
    ) -> FileChange | None:
        present = self._scanned.tree
        if present != self.tree:
            exempt = attribution.not_by_agent(self.store.get, self.folder.path, self._recorded, self._scanned)
            if exempt:
                self.notices.append(f"Will not be reverted, since unsaved files are involved: {shown_paths(exempt)}.")
            if self.note.rewound:
                outside = {*outside, *self._paths_new_to_turn(present)}
            if exempt or outside:
                without = merge.revert(self.store, [(self.tree, present)], present, keep={*exempt, *outside})
                self.record(OUTSIDE, without.tree)
        change = self.record(HANDLER, present, place, kept=tuple(sorted(contested))) if present != self.tree else None
        self._recorded = self._scanned
        return change

    def _paths_new_to_turn(self, present: str) -> set[bytes]:
        """The changed paths that no earlier run of the turn has written."""
        earlier = filter(by_agent, self.journal.by_message.get(self.note.message, ()))
        changed = set(merge.changed_paths(self.store.get, self.tree, present))
        with suppress(*LOST):
            changed -= paths_of(self.store.get, earlier)
        return changed

    def write_note(self, *, durably: bool = False, **changes: Any) -> None:  # noqa: ANN401 - fields of the note
        """Make the journal durable, and note that the folder has all of it."""
        head = self.journal.head
        tree, saved_at, unsaved = self._recorded
        number = head.number if head else 0
        note = replace(self.note, tree=tree, saved_at=saved_at, unsaved=unsaved[:UNSAVED_MAX], number=number, **changes)
        note = replace(note, last_edit=self._last_edit())
        if note.idle and not self.note.idle:
            with suppress(*LOST):
                self.folder.sync_changes(self._synced, tree)
        if note.idle or self.note.idle:
            self._synced = tree
        self._write(note, durably=durably)

    def _last_edit(self) -> int:
        return max((edit.number for edit in self.store.edits if edit.field == self.name), default=0)

    def _write(self, note: FolderNote, *, durably: bool) -> None:
        # The journal must be durable before the note refers to it.
        self.store.flush()
        path = self.folder.path
        other = read_note(path) if self.shared else None
        if other is None or other.cluster != note.cluster:
            write_note(path, note, durably=durably)
        elif other.agent == note.agent or not other.begun_from:  # else its agent needs it to finish a checkout
            fetched = newest_gap(note.fetched, other.fetched)
            resumed = newest_gap(note.resumed, other.resumed)
            number = note.number if note.begun_from else max(note.number, other.number)
            origin = min(note.origin, other.origin)
            merged = replace(note, number=number, fetched=fetched, resumed=resumed, origin=origin)
            write_note(path, merged, durably=durably)
        self.note = note
        self.claim.activity.running_since = None if note.idle else note.saved_at
        if note.idle:
            self.claim.activity.tools_ended()
        if note.idle or self.shared:
            self._heartbeat.stop(path)
        else:
            self._heartbeat.start(path)

    # --- writing files ------------------------------------------------------------------------------------------------

    def checkout(self, target: str, why: str, kind: str = CHECKOUT, **details: Any) -> list[bytes]:  # noqa: ANN401
        """Record a change to `target`, and make it. The folder must just have been saved.

        Returns the paths that were left alone. Without `why`, the history is not told what is displaced.
        """
        if target == self.tree:
            self.record(kind, **details)
            return []
        self.store.secure(target)
        self.write_note(begun_from=(self.tree,), durably=True)
        self._keep_displaced(target, why)
        self.record(kind, target, **details)
        # Journal before files, so that the next process can finish an interrupted checkout.
        self.store.flush()
        try:
            left = self._write_files(target)
        except Exception:
            # Record how far the checkout got, so that a rollback can revert exactly that.
            self.record(CHECKOUT, self.scan())
            self.write_note(begun_from=(), durably=True)
            raise
        if self.claim.running_steps:
            self.save_own_changes()
        else:
            self.save_outside_edits()
        self.write_note(begun_from=())
        return left

    def _write_files(self, target: str, begun_from: Sequence[str] = ()) -> list[bytes]:
        if self.shared:
            self.claim.announce_writes(merge.changed_paths(self.store.get, self._scanned.tree, target))
        return self.folder.checkout(target, begun_from)

    def _keep_displaced(self, target: str, why: str) -> None:
        present = self._scanned.tree
        displaced = [path for path, old, _ in merge.changed_entries(self.store.get, present, target) if old]
        if displaced:
            command = self._set_aside(present, why or "a replay")
            if why:
                self.notices.append(f"Files were replaced because of {why}. {command}: {shown_paths(displaced)}.")

    def _set_aside(self, tree: str, why: str) -> str:
        """Retain a tree for as long as epochs are kept, and return instructions for retrieving it."""
        self.store.set_aside(Replaced(self.name, tree, time.time_ns(), why))
        options = f"{shlex.quote(self.store.agent)} --field {self.name} --tree {tree[3:15]}"
        return f"After the next epoch, `cleancut files get {options} --out FOLDER` retrieves them"

    def roll_back(self, committed: str, rollback: Rollback, why: str) -> None:
        """Revert the agent's changes that the state `committed` does not include."""
        if not rollback.change_sets:
            return
        changes = []
        unknown = False
        # For a gap in the journal, only the paths of outside edits are known. Data format 4 has not even these.
        edited = {edit.path for edit in self.store.edits if edit.field == self.name and edit.number > rollback.since}
        # A checkout contains no one else's commits, so a failed undo or redo is rolled back completely.
        by_code = {(change.before, change.after) for change in rollback.changes if change.kind == HANDLER}
        for before, after in rollback.change_sets:
            try:
                if (before, after) not in rollback.gaps:
                    merge.changed_paths(self.store.get, before, after)  # a lost tree must not block the others
                    changes.append(Change(before, after, self.shared and (before, after) in by_code))
                elif b"" in edited or (self.shared and not rollback.since):
                    unknown = True
                else:
                    changed = merge.file_changes_only(self.store, before, after)
                    changes.append(Change(before, changed, self.shared, edited))
            except LOST:
                unknown = True
        try:
            reverted = revert_safely(self.store, changes, self.tree, may_replay=True)
        except LOST:
            reverted = Reverted(self.tree, {})
            unknown = True
        kept = tuple(sorted(path for path, reason in reverted.conflicts.items() if reason != "changed"))
        blocked = self.checkout(reverted.tree, why, ROLLBACK, since=rollback.since, kept=kept)
        conflicts = {*reverted.conflicts, *blocked}
        if unknown:
            command = self._set_aside(committed or EMPTY, "changes of unknown origin")
            self.notices.append(f"Changes of unknown origin stay, so the saved files may differ. {command}.")
        if conflicts and why:
            self.notices.append(f"Not reverted, because they may hold somebody else's work: {shown_paths(conflicts)}.")

    def wait_for_programs(self) -> None:
        """End or wait for the programs that interrupted steps have left running."""
        note = self.note
        # The programs of a step that still runs, perhaps for another agent, would look the same.
        if note.steps and not note.idle and not self.claim.folder_has_running_steps():
            since = min(ticks for _, ticks, _ in note.steps)
            repeatable = all(repeatable for _, _, repeatable in note.steps)
            children.wait_for_children(self.folder.path, note.process, since, end=repeatable)

    def save_at_shutdown(self) -> None:
        """Save the work of a turn that a graceful stop has interrupted, so that all later changes are outside edits."""
        note = self.note
        if note.idle or not note.tree:
            return
        started = [ticks for _, ticks, _ in note.steps]
        if started and children.any_left(self.folder.path, note.process, min(started)):
            return
        self.save_own_changes()
        for (place, _, _), since in zip(note.steps, note.since, strict=True):
            self.record(INTERRUPTED, place=place, since=since)
        self.write_note(idle=True, wait=PARKED, steps=(), since=(), durably=True)

    # --- attaching ----------------------------------------------------------------------------------------------------

    def read_note(self) -> FolderNote | None:
        """The folder's note, if it is of this cluster. Raises `ConfigError` if the folder is another agent's."""
        on_disk = read_note(self.folder.path)
        if on_disk is None or on_disk.cluster != self._owner.cluster:
            return None
        if on_disk.agent != self._owner.agent and not self.shared:
            raise ConfigError(
                "workspace",
                f"{self.store.agent} cannot have {str(self.folder.path)!r}, which is the workspace of {on_disk.agent}: "
                "put {kind} and {name} into the pattern, declare it with shared=True, or move that folder away",
            )
        return on_disk

    def attach(self, committed: str, open_turns: Container[bytes]) -> None:
        """Reconcile the journal with whatever has happened to the folder since the agent last used it."""
        on_disk = self.read_note()
        own_number = self.note.number
        if on_disk is not None and on_disk.agent == self._owner.agent:
            self.note = on_disk
            self.wait_for_programs()
        present = self.scan()
        if present != EMPTY and not (self.may_have_files or committed or self.journal.head):
            self._refuse_unknown_files()
        if on_disk is None:
            self.note = replace(self._owner, first=present, tree=present, idle=True, saved_at=self._scanned.at)
        elif on_disk.agent != self._owner.agent:
            number = max(own_number, on_disk.number)
            self.note = replace(
                self._owner, first=on_disk.first, tree=on_disk.tree, number=number, fetched=on_disk.fetched, idle=True
            )
        head = self.journal.head
        is_behind = head is not None and head.number > self.note.number
        self.store.count = max(self.store.count, self.note.number)
        is_new = head is None and not committed
        head = head or self._start_journal(committed, open_turns)
        self._recorded = Save(head.after)
        self.store.copy_from_epoch(head)
        # A shared folder without a repository has at most starter files. A clone is complete, on whatever branch.
        needs_files = present == EMPTY
        if on_disk is None and self.shared:
            needs_files = find(self.store.get, Digest(present), GIT) is None
        if on_disk is not None:
            self.note = replace(self.note, origin=on_disk.origin)
        elif self.shared and needs_files:
            self.note = replace(self.note, origin=head.number if is_new else head.origin)
        gap = on_disk.gap_at(head.number) if on_disk and self.shared else None
        if on_disk is None and present not in {EMPTY, self.tree} and not self.shared:
            self._restore_saved_files(head)
        elif on_disk is None and (not needs_files or (is_new and self.shared)):
            self._adopt()
            if self.shared:  # other agents may have saved files that this one does not know
                base = EMPTY if needs_files else ""
                self.note = replace(self.note, fetched=JournalGap(base, 0, self.record(OUTSIDE).number))
        elif on_disk is None:
            is_first_tree = present == self.store.first_trees().get(self.name)
            self._catch_up(present if is_first_tree else EMPTY, head)
        elif is_behind:
            self._catch_up(_common_base(self.note.tree, self.note.number, head), head)
        elif gap and gap.base:
            self._catch_up(_common_base(gap.base, gap.after, head), head, gap.before)
        elif head.number < on_disk.origin:
            self._catch_up(EMPTY, head)
        elif gap:
            self._adopt()
            self.record(OUTSIDE)  # leaves the gap, even if no file differs
        elif self.shared:
            if on_disk.fetched and head.number <= on_disk.fetched.after:
                self._accept_newer_save()
            self._record_outside()
        else:
            self._attribute_by_note()
        if self.shared and on_disk and on_disk.number and on_disk.process != self._owner.process:
            self.note = replace(
                self.note, resumed=JournalGap(on_disk.tree, on_disk.number, self.record(OUTSIDE).number)
            )
        self._synced = self.tree
        self.note = replace(self.note, process=self._owner.process, steps=(), since=(), begun_from=())

    def _refuse_unknown_files(self) -> None:
        """Raise unless an agent has used the folder. A failed turn would revert what the files' owner saves there."""
        if read_any_note(self.folder.path) is None:
            self.folder.forget()  # it would rely on blobs that belong to no tree
            mistake = (
                f"agent {self.store.agent}: its workspace {str(self.folder.path)!r} already has files, and a failed "
                "turn would revert what somebody else saves there. If people or other programs work in it, "
                "declare workspace(..., shared=True). If only the agent does, declare workspace(..., shared=False)"
            )
            raise UnclaimedFiles(checks.UNCLAIMED_FILES.describe(mistake))

    def _start_journal(self, committed: str, open_turns: Container[bytes]) -> FileChange:
        tree = committed or (self._scanned.tree if self.shared else self.note.first)
        if not (committed or self._has(tree)):
            tree = self._scanned.tree
        # Data format 4 has no checkpoints, but has the outside edits that open turns have seen. An empty one says
        # that its turn has failed, and left those before it in the folder.
        edits: list[FileChange] = []
        for change in self.journal.after(0):
            if change.turn in open_turns:
                edits = [*edits, change] if change.before != change.after else []
        for edit in edits:
            with suppress(*LOST):
                tree = merge.apply(self.store, (edit.before, edit.after), tree, overwrite=True).tree
        self._recorded = Save(tree)
        return self.record(IN_SYNC, token=committed)

    def _restore_saved_files(self, head: FileChange) -> None:
        """Bring the saved files into a private folder of unknown history, such as one from a container image."""
        present = self._scanned.tree
        self.store.secure(self.tree)
        if not self.store.once_had(self.name, present):
            self.record(OUTSIDE, self._with_saved_files(present))
        # From here on the folder is merely behind the journal, so the next process can finish the checkout.
        self.note = replace(self.note, tree=present, steps=(), since=(), begun_from=(), idle=True)
        self._catch_up(present, head)

    def _with_saved_files(self, present: str) -> str:
        """Lay the saved files over a folder. A new clone of an unchanged repository keeps its newer files."""
        get = self.store.get
        first = self.store.first_trees().get(self.name, EMPTY)
        with suppress(*LOST):
            are_clones = all(find(get, Digest(tree), GIT) for tree in (first, present))
            if are_clones and GIT not in merge.changed_paths(get, first, self.tree):
                updated = merge.apply(self.store, (first, self.tree), present, overwrite=True)
                if not updated.conflicts:
                    return merge.overlay(self.store, self.tree, updated.tree)
        return merge.overlay(self.store, present, self.tree)

    def _adopt(self) -> None:
        """Accept a folder of unknown history as it is, recording all differences as outside edits."""
        if self.tree not in {EMPTY, self._scanned.tree}:
            command = self._set_aside(self.tree, "an adopted folder")
            self.notices.append(f"{self.folder.path} was adopted as it is, in place of the saved files. {command}.")
        self._record_outside()

    def _accept_newer_save(self) -> None:
        """Another agent has brought a newer save, but may have made it on a disk that lacked this agent's work."""
        with suppress(*LOST):
            changed = merge.changed_entries(self.store.get, self.tree, self._scanned.tree)
            if paths := [path for path, saved, _ in changed if saved]:
                command = self._set_aside(self.tree, "another agent's newer save")
                self.notices.append(f"A newer save stays in place of saved files. {command}: {shown_paths(paths)}.")
        self.record(OUTSIDE)  # so that later edits are not reported

    def _catch_up(self, base: str, head: FileChange, gap_end: int = 0) -> None:
        """Write what the journal has, and the folder does not.

        `gap_end` is that of the `JournalGap` with `head`, if any.
        """
        note = self.note
        present = self._scanned.tree
        self.store.secure(self.tree)
        try:
            if note.steps and not (note.idle or note.begun_from or self.shared):
                # The step that was interrupted here has been dealt with elsewhere.
                before = Save(base, note.saved_at, note.unsaved)
                keep = attribution.not_by_agent(self.store.get, self.folder.path, before, self._scanned)
                changed = merge.file_changes_only(self.store, base, present)
                present = merge.revert(self.store, [(base, changed)], present, keep=keep).tree
            target, conflicts = merge.apply(self.store, (base, self.tree), present, resume=bool(note.begun_from))
        except LOST:
            if self.shared:
                self._adopt()
            else:
                self._restore_saved_files(head)
            return
        if conflicts:
            command = self._set_aside(self.tree, "outside edits")
            self.notices.append(f"Outside edits stay in place of saved files. {command}: {shown_paths(conflicts)}.")
        if target != self._scanned.tree or note.begun_from:
            self._keep_displaced(target, "" if note.begun_from else "the agent's work on another worker")
            begun_from = (*note.begun_from[:1], *note.begun_from[1:][-2:], self._scanned.tree)
            self._write(replace(note, begun_from=begun_from), durably=True)
            self._write_files(target, [tree for tree in note.begun_from if self._has(tree)])
            self.scan()
        if not note.message:
            self.note = replace(self.note, message=head.message, turn=head.turn)
        if self.shared:
            self.note = replace(self.note, origin=min(note.origin, head.origin))
            arrival = self.record(OUTSIDE)
            self.note = replace(self.note, fetched=JournalGap(head.after, head.number, gap_end or arrival.number))
        self._record_outside()

    def _attribute_by_note(self) -> None:
        """Attribute unsaved changes to the agent or to outside edits, based on what the note says was running."""
        note = self.note
        present = self._scanned.tree
        if note.tree != self.tree:
            if not self._can_bridge_gap():
                self._adopt()
                return
            # The entries that lead to the note's tree are on another worker. This one makes the gap visible.
            self._recorded = Save(note.tree)
            self.record(OUTSIDE)
        self._recorded = Save(note.tree, note.saved_at, note.unsaved)
        count = self.store.count
        if note.idle:
            self._record_outside()
        elif not note.saved_at:
            self.record(HANDLER, merge.file_changes_only(self.store, self.tree, present))
            self._record_outside()
        elif note.steps:
            self._record_own()
        else:
            paths = merge.changed_paths(self.store.get, self.tree, present)
            self._record_own(outside=attribution.changed_after(self.folder.path, paths, down_since(self.folder.path)))
        for (place, _, _), since in zip(note.steps, note.since or [count] * len(note.steps), strict=True):
            self.record(INTERRUPTED, place=place, since=since)

    def _can_bridge_gap(self) -> bool:
        """Whether the agent's changes can be identified in a folder that is ahead of the journal."""
        head = self.journal.head
        if self.note.last_edit > max(self._last_edit(), head.number if head else 0):
            return False
        with suppress(*LOST):
            merge.changed_paths(self.store.get, self.note.tree, self._scanned.tree)
            return True
        return False

    def _has(self, tree: str) -> bool:
        with suppress(*LOST):
            self.store.secure(tree)
            return True
        return False
