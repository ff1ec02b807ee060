"""An agent's undo stack: one record per turn, plus the data needed to redo. No I/O.

Its rows are stored in an ordinary keyed field, and change in the commit of the turn that they describe. So epochs,
logs, sleep and rollbacks treat them like any other state. A *task* is all the turns that one input causes.

Rows:
    * `HEAD`: the range of records that can be undone, counters, and a *stamp* that changes with each turn.
    * `TURN` and `FILES`, by record number: how to revert a turn's state and its workspaces.
    * `TASK`, by origin: the number of the task's first record.
    * `REDO`: how to revert an undo. `HOOK`: what ``on_restored`` changed while a redo was possible.
    * `UNDONE`: the results of undone steps, which later turns may reuse.
    * `REWOUND`: the files that a chat's edits have reverted, which its page can bring back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
from blake3 import blake3

from participant.agents.undo.effects import UndoneTasks
from participant.agents.undo.values import StateOverlay
from participant.state.history import DELETED
from protocol.calls import UNDO_FIELD, encode
from protocol.envelope import OUTSIDE
from protocol.limits import UNDO_TURNS_MAX
from protocol.undo.orders import Move, View
from protocol.undo.records import (
    FILES,
    HEAD,
    HOOK,
    REDO,
    REWOUND,
    TASK,
    TURN,
    UNDONE,
    Changes,
    Effect,
    Handled,
    Record,
    RedoRecord,
    Timers,
    Trees,
    UndoIndex,
    UndoneTask,
    file_inputs,
    written_trees,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.state.fields import AgentState


class UndoTarget(msgspec.Struct):
    """The target of an undo or redo, as a difference from the agent's current state."""

    end: int
    records: list[Record]
    """The records between the current state and the target."""
    state: StateOverlay
    timers: Timers
    trees: dict[str, str]
    """The workspaces as they were at that point."""
    files: list[Trees] = []
    """What is to be reverted in them, the oldest first."""

    def timer_tasks(self) -> list[str]:
        """The tasks whose timers had fired, and are set again."""
        fired = {record.handled.timer for record in self.records if record.handled}
        return sorted({timer[2].origin for key, timer in self.timers.items() if timer and key in fired})


def messages_in(records: Iterable[Record]) -> list[Handled]:
    """The messages that these records handled. The records of a message that committed several times are merged."""
    messages: list[Handled] = []
    for handled in filter(None, (record.handled for record in records)):
        if messages and messages[-1].id == handled.id and not handled.begins:
            messages[-1].sent += handled.sent
            messages[-1].keys += handled.keys
        else:
            messages.append(handled)
    return messages


def _joined(earlier: list[tuple[str, str]], later: list[tuple[str, str]]) -> list[tuple[str, str]]:
    from protocol.trees.merge import coalesce

    return coalesce([*earlier, *later])


def _trees_before(rows: list[Trees]) -> dict[str, str]:
    return {name: tree for row in reversed(rows) for name, tree in row.before.items()}


class UndoStack:
    """A draft of the undo stack on top of the committed rows. `keeps` is the number of inputs to retain."""

    def __init__(self, state: AgentState, keeps: int) -> None:
        self._state = state
        self._cell = state.cells[UNDO_FIELD]
        self._keeps = keeps
        self._draft: dict[str, Any] = {}
        self.undone = UndoneTasks(self._get(UNDONE, list[UndoneTask]) if self._has(UNDONE) else [])
        self.is_new = not self._has(HEAD)
        self.head = UndoIndex() if self.is_new else self._get(HEAD, UndoIndex)

    def _has(self, key: str) -> bool:
        return self._draft[key] is not DELETED if key in self._draft else key in self._cell.data

    def _get[T](self, key: str, wanted: type[T]) -> T:
        return msgspec.msgpack.decode(self._draft.get(key) or self._cell.data[key], type=wanted)

    def _pop[T](self, key: str, wanted: type[T]) -> T:
        row = self._get(key, wanted)
        self._draft[key] = DELETED
        return row

    def _records(self, first: int, end: int) -> list[Record]:
        return [self._get(f"{TURN}{number}", Record) for number in range(first, end)]

    def save(self) -> None:
        """Write the draft into the open turn."""
        # Tasks that no replacement ever reaches would pile up otherwise.
        undone = encode(self.undone.tasks[-UNDO_TURNS_MAX:]) if self.undone.tasks else None
        if undone != self._cell.data.get(UNDONE):
            self._draft[UNDONE] = undone or DELETED
        for row, data in (self._draft | {HEAD: encode(self.head)}).items():
            self._cell.stage(row, data)

    # --- as turns end -------------------------------------------------------------------------------------------------

    def stamp(self, *ids: bytes) -> None:
        """Change the stamp, which invalidates the undo plans that others have made for this agent."""
        self.head.stamp = blake3(b"".join((self.head.stamp, *ids))).digest(12)

    def add(self, record: Record, *, continues: bool, trees: Trees | None = None) -> None:
        """Add a message's turn. `goes_on`: it has committed before."""
        head = self.head
        handled = record.handled
        assert handled is not None, "hooks have `add_hook`"
        self._end_redos()
        # A plan names records by their numbers. After a rollback, those of `on_restored` may have shifted them.
        self.stamp(encode(head.end), handled.id, *(sent.id for sent in handled.sent))
        head.fresh = False
        handled.number = head.end
        handled.begins = self._enter(handled.source, handled.origin, follows=continues or bool(handled.timer))
        self.undone.take(handled.origin, record.effects)
        if handled.begins:
            head.inputs += 1
            self._draft[TASK + handled.origin] = encode(head.end)
        if trees is not None:
            self._add_trees(handled, trees, continues=continues)
        self._push(record)
        self._evict()

    def _add_trees(self, handled: Handled, trees: Trees, *, continues: bool) -> None:
        head = self.head
        trees.origin = handled.origin
        trees.at = handled.at
        has_row = continues and trees.uncommitted is None and head.first <= head.newest < head.end
        if has_row and messages_in(self._records(head.newest, head.newest + 1))[0].id == handled.id:
            earlier = self._get(f"{FILES}{head.newest}", Trees)
            trees.changes = {name: _joined(earlier.change_sets(name), trees.change_sets(name)) for name in trees.after}
            trees.before = earlier.before
            trees.contested = trees.contested | {
                name: sorted({*paths, *trees.contested.get(name, ())}) for name, paths in earlier.contested.items()
            }
        else:
            head.newest = head.end
        self._draft[f"{FILES}{head.newest}"] = encode(trees)
        if trees.uncommitted is not None:
            head.newest = -1

    def _file_rows(self, first: int, end: int) -> list[Trees]:
        keys = (f"{FILES}{number}" for number in range(first, end))
        return [self._get(key, Trees) for key in keys if self._has(key)]

    def _enter(self, source: str, origin: str, *, follows: bool) -> bool:
        """Whether a turn is the first of its task here. It then replaces undone tasks."""
        if follows or (source != OUTSIDE and origin and self._has(TASK + origin)):
            return False
        self.undone.task_begins(origin, source, self.head.end)
        return True

    def offered_to(self, source: str, origin: str, *, follows: bool) -> list[Effect]:
        """The undone steps whose results the next turn may take. Do not save the draft afterwards.

        `follows`: the turn handles a timer, or comes after a commit.
        """
        self._end_redos()
        self._enter(source, origin, follows=follows)
        return self.undone.offered_to(origin)

    def add_hook(self, changes: Changes) -> None:
        """Add what ``on_restored`` has changed. A restart must neither end a redo nor outdate a plan."""
        head = self.head
        self._draft[f"{HOOK}{head.hooks}"] = encode(changes)
        head.hooks += 1
        if not head.redos or head.hooks > UNDO_TURNS_MAX:
            self._end_redos()
            self._evict()

    def _push(self, record: Record) -> None:
        self._draft[f"{TURN}{self.head.end}"] = encode(record)
        self.head.end += 1

    def _end_redos(self) -> None:
        """Make the pending undos final: drop their records, and keep their steps' results for reuse."""
        head = self.head
        redos = [self._pop(f"{REDO}{number}", RedoRecord) for number in range(head.redos)]
        end = max((redo.end for redo in redos), default=0)
        if redos:
            timer_tasks = {task for redo in redos for task in redo.timer_tasks}
            self.undone.add(self._records(head.end, end), timer_tasks, head.end)
        for number in range(head.end, end):
            self._drop(number)
        for number in range(head.hooks):
            self._push(Record(changes=self._pop(f"{HOOK}{number}", Changes)))
        head.redos = head.hooks = 0

    def _drop(self, number: int) -> Handled | None:
        handled = self._pop(f"{TURN}{number}", Record).handled
        self._draft[f"{FILES}{number}"] = DELETED
        if handled is not None and self._has(task := TASK + handled.origin) and self._get(task, int) == number:
            self._draft[task] = DELETED
        return handled

    def _evict(self) -> None:
        head = self.head
        while head.inputs > self._keeps or head.end - head.first > (UNDO_TURNS_MAX if head.inputs else 0):
            # Evict the oldest input, with all records up to the next input.
            while True:
                if (handled := self._drop(head.first)) is not None:
                    head.inputs = head.inputs - handled.begins
                    head.dropped = handled.at
                head.first += 1
                if head.first == head.end or any(
                    message.begins for message in messages_in(self._records(head.first, head.first + 1))
                ):
                    break
            if self._has(REWOUND):
                self._draft[REWOUND] = encode([row for row in self.rewound() if row.at >= head.dropped])

    # --- undo and redo ------------------------------------------------------------------------------------------------

    def view(self) -> View:
        """The summary from which an undo across agents is planned."""
        head = self.head
        view = View(self._keeps, head.stamp, messages_in(self._records(head.first, head.end)), head.dropped)
        if head.redos:
            redo = self._get(f"{REDO}{head.redos - 1}", RedoRecord)
            view.order = redo.order
            view.together = redo.agents
        return view

    def _without_hooks(self) -> StateOverlay:
        state = StateOverlay(self._state)
        for number in reversed(range(self.head.hooks)):
            state.apply(self._get(f"{HOOK}{number}", Changes))
        return state

    def goal(self, first: int | None) -> UndoTarget:
        """The target for undoing back to before record `first`, or for a redo if `first` is None."""
        head = self.head
        state = self._without_hooks()
        if first is None:
            redo = self._get(f"{REDO}{head.redos - 1}", RedoRecord)
            state.apply(redo.changes)
            undo = Trees("", 0, redo.trees, redo.undone_trees or _trees_before(self._file_rows(head.end, redo.end)))
            return UndoTarget(redo.end, self._records(head.end, redo.end), state, redo.timers, redo.trees, [undo])
        rows = self._file_rows(first, head.end)
        goal = UndoTarget(first, self._records(first, head.end), state, {}, _trees_before(rows), rows)
        for record in reversed(goal.records):
            state.apply(record.changes)
            goal.timers |= record.timers
        return goal

    def move_to(self, goal: UndoTarget, move: Move, timers: Timers, files: Trees) -> None:
        """Move the stack to `goal`. An undo saves the current `timers` and its `files` changes for a later redo."""
        head = self.head
        inputs = sum(record.handled.begins for record in goal.records if record.handled)
        if goal.end < head.end:
            changes = goal.state.changes_to(self._without_hooks())
            agents = [place.agent for place in move.places]
            redo = RedoRecord(
                move.order, agents, head.end, changes, timers, files.before, files.after, move.timer_tasks
            )
            self._draft[f"{REDO}{head.redos}"] = encode(redo)
            head.redos = head.redos + 1
            head.inputs = head.inputs - inputs
        else:
            head.redos = head.redos - 1
            head.inputs = head.inputs + inputs
            self._draft[f"{REDO}{head.redos}"] = DELETED
        self._draft.update((f"{HOOK}{number}", DELETED) for number in range(head.hooks))
        head.end = goal.end
        head.hooks = 0
        head.newest = -1

    def rewound(self) -> list[Trees]:
        """What a chat's newest edits have done to the files, the oldest first."""
        return self._get(REWOUND, list[Trees]) if self._has(REWOUND) else []

    def add_rewound(self, files: Trees) -> None:
        """Keep the files that a chat's edit has reverted. The new message ends the redo that has them now."""
        self._draft[REWOUND] = encode([*self.rewound(), files][-self._keeps :])

    def files(self) -> tuple[set[str], set[bytes]]:
        """The trees that the committed rows name, and the messages whose change sets only the journal has."""
        trees: set[str] = set()
        messages: set[bytes] = set()
        effects = [effect for task in self.undone.tasks for effect in task.effects]
        for key in self._cell.data:
            if key.startswith(FILES):
                row = self._get(key, Trees)
                trees.update(row.before.values(), row.after.values())
                trees.update(*(change_set for name in row.after for change_set in row.change_sets(name)))
                if row.uncommitted is not None:
                    messages.add(row.uncommitted[0])
            elif key.startswith(REDO):
                redo = self._get(key, RedoRecord)
                trees.update(redo.trees.values(), (redo.undone_trees or {}).values())
            elif key.startswith(TURN):
                effects += self._get(key, Record).effects
        for row in self.rewound():
            trees.update(row.before.values(), row.after.values())
        for effect in effects:
            trees.update(*written_trees(effect.files).values())
            trees.update(given.tree for given in file_inputs(effect.inputs).values() if given.tree)
        return trees, messages
