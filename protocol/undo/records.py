"""An agent's undo history, stored in the keyed state field `protocol.calls.UNDO_FIELD`.

The constants are its keys and key prefixes, and the values are the structs below, in msgpack. A task is all turns
caused by one input, and is identified by that input's token.
"""

from typing import Final, TypeAlias

import msgspec

from protocol.envelope import Envelope
from protocol.undo.report import InTheWorld

HEAD: Final = "head"
TURN: Final = "turn "
"""Followed by a number. The value is a `Record`."""
FILES: Final = "files "
"""Followed by the number of a message's first record. The value is its `Trees`."""
TASK: Final = "task "
"""Followed by a task's token. The value is the number of the task's first record at this agent."""
REDO: Final = "redo "
"""Followed by a number. The value is a `RedoRecord`."""
HOOK: Final = "hook "
"""Followed by a number. The value is the `Changes` of an ``on_restored`` since the last undo or redo."""
UNDONE: Final = "undone"
"""A list of `UndoneTask`."""
REWOUND: Final = "rewound"
"""A list of `Trees`: what a chat's newest edits have done to the files. Each `origin` names the replaced input."""
UNATTRIBUTED: Final = "beside other steps"
"""In `Effect.files`: files changed while the step ran, and another step may have written them."""

Changes: TypeAlias = dict[str, dict[bytes, tuple[int, bytes]]]
"""Field -> encoded key, empty for a single value -> how to get the other value from the present one."""
Timers: TypeAlias = dict[str, tuple[int, int, Envelope] | None]
"""Key -> when that timer is due, in nanoseconds since 1970, how long it had left, and its message; None: there is none.

It never waits longer than it had left, even if the clock has been set back since.
"""


class UndoIndex(msgspec.Struct, omit_defaults=True):
    """The index of the undo history."""

    first: int = 0
    end: int = 0
    """Records from `first` up to, but excluding, `end` are in effect. Later ones are undone."""
    inputs: int = 0
    """Number of records in effect that start a task."""
    redos: int = 0
    hooks: int = 0
    newest: int = -1
    """The first record of the newest message with `Trees`; -1: none."""
    stamp: bytes = b""
    """A version stamp that changes with every message."""
    letter: int = 0
    """The time of the newest dead letter that has a record."""
    dropped: int = 0
    """The time of the newest evicted record."""
    fresh: bool = False
    """The agent is known to have handled no message."""


class Sent(msgspec.Struct, array_like=True):
    """A message or request that a turn sent."""

    target: str
    id: bytes
    type: str
    failed_at: int = 0
    """For a failed or cancelled call, when it was made. Such a call may never have started a turn."""


class Handled(msgspec.Struct, array_like=True):
    """A message that the agent has handled."""

    number: int
    id: bytes
    source: str
    type: str
    origin: str
    at: int
    begins: bool
    """It is the first of its task here."""
    timer: str
    """The key of the timer that it comes from."""
    sent: list[Sent]
    keys: list[str]
    """Keys of the timers that its turn set or cancelled."""


class Effect(msgspec.Struct, array_like=True):
    """A non-repeatable step. `participant.agents.replay.history.Traits` describes the fields that are compared."""

    token: str
    name: str
    intent: bytes
    owner: str
    holds: bytes
    objects: bytes
    declared: bool
    """The intent was declared, and leaves out some arguments."""
    result: bytes | None = None
    """None: only the effect ledger knows how it ended."""
    files: str = ""
    """The step's note of what its function wrote in workspaces. See `written_trees`."""
    done: bool = False
    """Its turn saw it succeed."""
    started: bool = True
    """False: its last run never started it, so it happened only if the effect ledger has it."""
    inputs: str = ""
    """The step's note of the files that it was given. See `file_inputs`."""
    identity: bytes = b""
    """Empty if the intent was declared, and below data format 6."""


class IgnoredInput(msgspec.Struct, array_like=True):
    """The ignored files among `paths`, as a step left them. See `participant.runtime.workspaces.ignored_inputs`."""

    paths: list[bytes]
    digest: bytes
    ended: int
    """When the step ended, in nanoseconds since 1970. It is 0 if no change time needs comparing."""


class FileInput(msgspec.Struct, array_like=True):
    """The part of a workspace on which a step's result depends."""

    tree: str
    """The workspace when the step began. Empty if the step must be called again whatever the files are."""
    paths: list[bytes]
    """The empty path stands for the whole workspace."""
    ignored: IgnoredInput | None = None
    outputs: list[bytes] = []
    """The files that the step has overwritten. Reusing its result overwrites them too."""
    appended: list[bytes] = []
    """The files to which it has only appended. Reusing its result appends the same bytes."""


def file_inputs(note: str) -> dict[str, FileInput]:
    """Decode `Effect.inputs`, by workspace."""
    return msgspec.json.decode(note or "{}", type=dict[str, FileInput])


def written_trees(note: str) -> dict[str, tuple[str, str]]:
    """Decode `Effect.files`: workspace -> its trees before and after the step's function."""
    if note in {"", UNATTRIBUTED}:
        return {}
    return msgspec.json.decode(note, type=dict[str, tuple[str, str]])


class UndoneTask(msgspec.Struct, array_like=True):
    """The steps of an undone task, whose results later turns may take (`participant.agents.undo.effects`)."""

    effects: list[Effect]
    sender: str
    """The source of its first message; empty if that message was not undone."""
    openings: int
    """How many more tasks from that sender count as replacements."""
    heirs: list[str]
    """The tokens of the tasks that may take the results."""
    at: int
    """The record number of the undo, or of the newest replacement."""


class Record(msgspec.Struct, omit_defaults=True):
    """The data needed to undo one turn."""

    handled: Handled | None = None
    """None: the turn was ``on_restored``."""
    changes: Changes = {}
    timers: Timers = {}
    world: list[InTheWorld] = []
    effects: list[Effect] = []


class Trees(msgspec.Struct):
    """The workspace trees before and after one message, by field."""

    origin: str
    at: int
    before: dict[str, str]
    after: dict[str, str]
    changes: dict[str, list[tuple[str, str]]] | None = None
    """The agent's change sets between the two. None: everything that differs."""
    uncommitted: tuple[bytes, bytes] | None = None
    """The ids of the message and of its turn, if that has not committed. Only the journal has its change sets."""
    contested: dict[str, list[bytes]] = {}
    """The changed paths that another agent may have written, because its tool ran in the folder at the same time."""

    def change_sets(self, field: str) -> list[tuple[str, str]]:
        """What an undo reverts in one workspace, the oldest first."""
        if self.changes is not None:
            return self.changes.get(field, [])
        return [(self.before[field], self.after[field])] if field in self.before and field in self.after else []


class RedoRecord(msgspec.Struct):
    """The data needed to redo one undo."""

    order: bytes
    agents: list[str]
    """All agents that were undone together."""
    end: int
    changes: Changes
    timers: Timers
    trees: dict[str, str]
    """The workspaces before the undo."""
    undone_trees: dict[str, str] | None = None
    """The workspaces after the undo. None in data format 4, which restored them to before the oldest undone message."""
    timer_tasks: list[str] = []
    """See `protocol.undo.orders.Move`."""
