"""The messages of undo, redo and copy. Each is a call, which every agent answers without a handler of its own."""

from typing import Any

import msgspec

from protocol.calls import LOOK_TYPE, MOVE_TYPE, UNDO_PREFIX
from protocol.errors import Refused
from protocol.undo.records import Handled, Timers


class Undo(msgspec.Struct, frozen=True):
    """From outside. Without `before` it means the newest input."""

    __cleancut_message__ = (UNDO_PREFIX + "undo", 1, ())
    before: str = ""
    alone: bool = False
    overwrite: bool = False


class Redo(msgspec.Struct, frozen=True):
    """From outside."""

    __cleancut_message__ = (UNDO_PREFIX + "redo", 1, ())
    alone: bool = False
    overwrite: bool = False


class Copy(msgspec.Struct, frozen=True, omit_defaults=True):
    """From outside, to the new agent."""

    __cleancut_message__ = (UNDO_PREFIX + "copy", 1, ())
    source: str
    before: str = msgspec.field(default_factory=str)  # always encoded, so that a repeated token has the same body
    timers: bool = True


class Place(msgspec.Struct, frozen=True):
    """Where one agent is to go, if it still has this `Head.stamp`."""

    agent: str
    stamp: bytes
    first: int | None
    """The oldest record to undo; None: redo."""


class Move(msgspec.Struct, frozen=True, omit_defaults=True):
    """From each agent of `places` to the next one."""

    __cleancut_message__ = (MOVE_TYPE, 1, ())
    order: bytes
    places: list[Place]
    overwrite: bool | msgspec.UnsetType = msgspec.UNSET
    timer_tasks: list[str] = []
    """The tasks whose timers had fired at the first agent, and will fire again."""


class Look(msgspec.Struct, frozen=True):
    """A read. Its answer is a `View`; with `place` an `AgentChange`; with `copy` a `Whole`."""

    __cleancut_message__ = (LOOK_TYPE, 1, ())
    waiting: bool = False
    """Take the running turn and the inputs that wait as cancelled."""
    place: Place | None = None
    copy: Copy | None = None
    attempt: int = 0
    overwrite: bool | msgspec.UnsetType = msgspec.UNSET
    """Unset stands for False, so that calls which data format 4 has recorded still compare equal."""


class View(msgspec.Struct):
    """What an agent keeps."""

    keeps: int
    """Its ``undo=``."""
    stamp: bytes = b""
    handled: list[Handled] = []
    dropped: int = 0
    """See `Head.dropped`."""
    order: bytes = b""
    together: list[str] = []
    """These two are of the undo that a redo would take back."""
    busy: str = ""
    """The type of a message that it has not handled."""


class Whole(msgspec.Struct):
    """An agent's state, for its copy."""

    version: int
    values: list[tuple[str, bytes, bytes]]
    timers: Timers
    trees: dict[str, str]
    ticket: bytes


def refusal(error: Refused) -> dict[str, str]:
    """An answer that says no. It is no failure of the turn."""
    return {"refused": error.code, "why": str(error)}


def read_answer(answer: Any, wanted: Any) -> Any:  # noqa: ANN401 - the wanted type
    """An order is answered with plain data, which people read in the history, and a look with msgpack. Raises `Refused`."""
    if isinstance(answer, bytes):
        return msgspec.msgpack.decode(answer, type=wanted)
    if "refused" in answer:
        raise Refused(answer["refused"], answer["why"])
    return msgspec.convert(answer, wanted)
