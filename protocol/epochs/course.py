"""How a step or question came to its end. Only people read it: no turn goes by it."""

# No postponed annotations here: msgspec would compile each of them at every start.

from typing import Final

import msgspec

RAN: Final = "ran"
RECORDED: Final = "recorded"
RESOLVED: Final = "resolved"
SETTLED: Final = "settled"
IN_DOUBT: Final = "in-doubt"
GIVEN_UP: Final = "cancelled"
ANSWERED: Final = "answered"
EXPIRED: Final = "expired"
PROGRAM: Final = "program"
"""Who has decided, if a method of `Participant` was called."""
_NOTE: Final = "course ["
_ENDS: Final = frozenset({RAN, RESOLVED, SETTLED, ANSWERED, EXPIRED})


class Course(msgspec.Struct, array_like=True, gc=False, omit_defaults=True):
    """`protocol.offline.history.Step` says what the values mean. Append-only."""

    how: str = ""
    incarnation: int = 0
    """In which that happened."""
    runs: int = 0
    exact: bool = True
    by: str = ""
    decision: str = ""
    token: str = ""
    """Of the step, while it has no end."""
    claim: bytes = b""
    """The newest claim of which `runs` has all calls."""

    def __hash__(self) -> int:
        """Dead letters can be hashed, with their steps. The course of a finished step changes no more."""
        return hash(msgspec.structs.astuple(self))

    def final(self) -> "Course":
        """Without what is needed only to go on counting."""
        return Course(self.how, self.incarnation, self.runs, self.exact, self.by, self.decision)

    def recorded(self) -> "Course":
        """As a turn has it that takes this end from the record. `runs` are then those of the earlier turn."""
        return Course(RECORDED, 0, self.runs, self.exact, self.by, self.decision)

    def seen_in(self, incarnation: int) -> "Course":
        """As a turn of this incarnation has it."""
        return self.recorded() if self.incarnation != incarnation and self.how in _ENDS else self

    def after(self, notes: str = "") -> str:
        """The notes of an entry of the effect ledger, with this as their last line."""
        note = f"course {msgspec.json.encode(self.final()).decode()}"
        return f"{notes}\n{note}" if notes else note


_decode: Final = msgspec.json.Decoder(Course).decode


def course_in(notes: str) -> Course | None:
    """What `Course.after` has added; None: nothing."""
    last = notes.rpartition("\n")[2]
    try:
        return _decode(last[len(_NOTE) - 1 :]) if last.startswith(_NOTE) else None
    except msgspec.DecodeError:
        return None  # the text of an error may begin with any words


def without_course(notes: str) -> str:
    """The other notes."""
    return notes if course_in(notes) is None else notes.rpartition("\n")[0]
