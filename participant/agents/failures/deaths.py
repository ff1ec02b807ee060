"""Identifies a poison message from what the turns were doing each time the process died. No I/O.

A failure policy never sees a segfault or an out-of-memory kill. Without this module, a message that causes one would
be handled again after each restart, and the participant's other agents would never be served.

A message whose turn is running when the process dies is a suspect, and the death counts against it. After repeated
deaths the suspects run one at a time (`isolation`). A suspect is guilty once it has enough deaths and was the only
suspect running at the last one. A turn that waits for a person, a call or a timer is not running. A turn that gets
further than before starts a new count.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple

import msgspec

from protocol.limits import WARY_MESSAGES_MAX, WARY_NS


class Cause(NamedTuple):
    """How many deaths it takes to act, given what is known about the last one. Weaker evidence needs more."""

    isolate_after: int
    poison_after: int


CRASHED: Final = Cause(isolate_after=2, poison_after=3)
"""The process had a fatal error, or ran out of memory."""
UNKNOWN: Final = Cause(isolate_after=3, poison_after=6)
KILLED: Final = Cause(isolate_after=7, poison_after=10)
"""The process did not crash. An operator may have killed it, but so may a supervisor that limits memory or time."""
_NOTED_DEATHS: Final = 2
"""The count with which a worker's message becomes a suspect; see `CrashRecords`."""
NOT_COUNTED: Final = 0xFFFF
"""Sentinel for an unknown number of steps. No turn has this many."""


class State(IntEnum):
    """What a message's turn was doing when it was last recorded."""

    NOT_BEGUN = 0
    OPEN = 1
    """Its turn has begun, and is not watched."""
    WAITS = 2
    RUNS = 3
    GUILTY = 4
    ENDS = 5
    """Its turn raised an error that ends the process, such as a panic in a Rust library."""
    RUNS_NEWEST = 6
    """It is running, and started after the other running suspects."""
    GOES_FIRST = 7
    """It has not begun, and was `RUNS_NEWEST` at the last death."""


RUNNING: Final = frozenset({State.OPEN, State.RUNS, State.ENDS, State.RUNS_NEWEST})


class CrashMark(NamedTuple):
    """The record of one message that survives the death of the process."""

    message: bytes
    state: int
    deaths: int = 0
    """Earlier deaths that count against it."""
    steps_before: int = NOT_COUNTED
    """The most steps that its turn had finished at one of them."""
    steps: int = NOT_COUNTED
    """Steps that its turn has finished in this process."""


def after_death(left: Iterable[CrashMark], cause: Cause) -> list[CrashMark]:
    """The marks with which a process starts, given those that the dead process left."""
    unique = {mark.message: mark for mark in sorted(left, key=lambda mark: (mark.deaths, mark.state))}
    counted = [_counted(mark) for mark in unique.values()]
    poison = _find_poison([mark for mark in counted if mark.state in RUNNING], cause)
    marks = []
    for mark in counted:
        if mark is poison or mark.state == State.GUILTY:
            marks.append(mark._replace(state=State.GUILTY))
        elif poison is not None:
            # The deaths are explained, so they no longer count against the others.
            marks.append(mark._replace(state=State.NOT_BEGUN, deaths=min(mark.deaths, 1)))
        elif mark.state == State.RUNS_NEWEST:
            marks.append(mark._replace(state=State.GOES_FIRST))
        else:
            marks.append(mark._replace(state=State.NOT_BEGUN))
    return [mark for mark in marks if mark.deaths]


class CrashRecords(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The crash records that a worker stores in the database for the next hosts of its agents.

    Normally turns write nothing here, so nothing is known about a first death. For `wary_ns` afterwards, agents record
    each message id in `noted` before its turn starts. Messages that are recorded at the next death are charged with
    both deaths, and are monitored from then on.
    """

    marks: tuple[CrashMark, ...] = ()
    noted: tuple[bytes, ...] = ()
    wary_ns: int = 0

    def after_death(self) -> CrashRecords:
        """The records after the worker has died. Applying this to its own result counts no further death."""
        known = {mark.message for mark in self.marks if mark.deaths}
        marks = {mark.message: mark for mark in after_death(self.marks, UNKNOWN)}
        marks |= {key: CrashMark(key, State.NOT_BEGUN, _NOTED_DEATHS) for key in self.noted if key not in known}
        return CrashRecords(marks=tuple(marks.values()), wary_ns=WARY_NS)

    def suspects(self) -> list[CrashMark]:
        """The marks with which the next host starts. Beyond a limit, the newest with the most deaths are kept."""
        return [
            CrashMark(
                mark.message,
                mark.state if mark.state in {State.GUILTY, State.GOES_FIRST} else State.NOT_BEGUN,
                *mark[2:4],
            )
            for mark in sorted(self.marks, key=lambda mark: mark.deaths)[-WARY_MESSAGES_MAX:]
            if mark.deaths
        ]


def _counted(mark: CrashMark) -> CrashMark:
    deaths = mark.deaths
    most_steps = mark.steps_before
    further = mark.steps != NOT_COUNTED and mark.steps > most_steps
    if further or (most_steps == NOT_COUNTED and mark.steps != NOT_COUNTED):
        most_steps = mark.steps
    if mark.state in RUNNING:
        deaths = 1 if further else min(deaths + 1, 255)
    elif mark.state == State.WAITS:
        # It reached its wait without a crash.
        deaths = min(deaths, 1)
    return CrashMark(mark.message, mark.state, deaths, most_steps)


def _find_poison(running: list[CrashMark], cause: Cause) -> CrashMark | None:
    for mark in running:
        if mark.state == State.ENDS:
            return mark if mark.deaths >= CRASHED.poison_after else None
    suspects = [mark for mark in running if mark.state != State.OPEN]
    if len(suspects) != 1:
        return None
    needed = cause.poison_after
    if len(running) > 1:
        # New messages are never delayed, and one of them may have caused this death.
        needed = max(needed, UNKNOWN.poison_after)
    return suspects[0] if suspects[0].deaths >= needed else None


def verdict(deaths: int) -> str:
    """The reason of a guilty message's dead letter."""
    return (
        f"it has killed the process {deaths} times: the process died while this turn was running, as it does "
        "when memory runs out or a library crashes"
    )
