"""Says which tree a workspace's folder is to hold. Pure; `participant.runtime.workspaces.space` carries it out.

A folder that differs from the state may have a person's work, or what a turn has left that never committed. Its `Note` tells the
two apart. A turn begins with the committed tree and people's changes. A recorded step makes its changes again, path by path,
because other turns may have committed since it ran.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from protocol.trees.nodes import EMPTY

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from protocol.epochs.manifest import FileChange


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    """Stays with a folder, and says what its agent has last done there."""

    cluster: str
    agent: str
    first: str
    """The tree that the agent found when it began."""
    tree: str
    """The one that was saved or put back last."""
    rests: bool = False
    """No code of the agent runs, so all that differs from `tree` is somebody else's work."""
    message: bytes = b""
    turn: bytes = b""
    wait: bytes = b""
    """The place of the question, call or sleep at which that turn rests."""
    steps: tuple[tuple[bytes, int, bool], ...] = ()
    """Those that were called and have not returned: place, since when, and whether it may be repeated."""
    process: str = ""
    begun_from: tuple[str, ...] = ()
    """What the folder held when a putting back began that has not ended."""


class Start(NamedTuple):
    """What to make of a folder before a turn."""

    tree: str
    """The turn begins with it, and with people's changes."""
    edited: bool = False
    """People have made the folder's present tree of that in the note."""
    cut_off: tuple[bytes, ...] = ()
    """Or these steps have. That counts if it turns out that they have happened."""


def at_start(committed: str, note: Note | None, present: str) -> Start:
    """The rule for the beginning of a turn.

    Args:
        committed: The tree in the agent's state; "": it has none yet.
        note: The folder's; None: it has none of this agent, so nothing is known of what it holds.
        present: The folder's tree.
    """
    if note is None:
        return Start(committed or present)
    tree = committed or note.first
    if present == note.tree:
        return Start(tree)
    return Start(tree, edited=True) if note.rests else Start(tree, cut_off=tuple(place for place, *_ in note.steps))


def is_covered(change: FileChange, made: Iterable[FileChange]) -> bool:
    """Whether one of the changes that were made again has this one in it, because its step ran around it."""
    return any(other.since < change.number <= other.number for other in made)


def base_of(change: FileChange, made: Sequence[FileChange]) -> str:
    """The rule for a recorded step: the tree from which its `after` differs by what is still to be made."""
    if is_covered(change, made):
        return change.after
    meanwhile = [other for other in made if change.since < other.number < change.number]
    return max(meanwhile, key=lambda other: other.number).after if meanwhile else change.before


def ended_beside(place: bytes, changes: Iterable[FileChange]) -> list[FileChange]:
    """The rule for a step that is called again: what other steps have ended with while it ran comes first."""
    return [change for change in changes if place in change.beside]


def edits_in(turn: bytes, changes: Iterable[FileChange]) -> list[FileChange]:
    """People's changes that runs of this turn have taken in, without those that are back in the folder (`given_back`)."""
    found: list[FileChange] = []
    for change in changes:
        if change.turn == turn:
            found = [] if change.before == change.after else [*found, change]
    return found


def given_back(edit: FileChange) -> FileChange:
    """Says that a turn has left people's changes to the next one. They may take them back before it runs again."""
    return msgspec.structs.replace(edit, before=EMPTY, after=EMPTY)
