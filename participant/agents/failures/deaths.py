"""Finds the message that kills its process, from what the turns were doing at each death. Pure.

A failure policy never learns of a segfault, or of a process that ran out of memory. Without this, such a message would be
handled again after each start, and no other agent of the participant would ever be served.

At a first death only the open turns are known. They are suspects, and are watched when they run again
(`participant.runtime.user_code.watch`). A further death counts only against those whose code was running, so a turn that waits
for a model, a person or time is never blamed, however often somebody kills the process. A turn that has finished more
steps than ever before is on its way, and its count begins anew. One that computes gets more chances while the deaths are known
to be kills from outside.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from protocol.limits import WARY_MESSAGES_MAX, WARY_NS

if TYPE_CHECKING:
    from collections.abc import Iterable

DEATHS_MAX: Final = 3
"""A message is guilty after so many deaths, if no other turn may have been running at the last one."""
DEATHS_IN_A_CROWD_MAX: Final = 6
"""In a busy process some other turn always runs. Then it is guilty after so many, if it has more than each of them."""
KILLS_MAX: Final = 10
"""So many if the last was a kill from outside. That may be an operator, but also a supervisor that limits memory or time."""
NOT_COUNTED: Final = 0xFFFF
"""In place of a number of steps. No turn has so many."""


class State(IntEnum):
    """What is known of a message."""

    NOT_BEGUN = 0
    OPEN = 1
    """Its turn has begun, and is not watched."""
    WAITS = 2
    RUNS = 3
    GUILTY = 4
    ENDS = 5
    """Its code has just asked for the end of a process, as with ``os._exit``."""


class Mark(NamedTuple):
    """What a process leaves behind of one message."""

    message: bytes
    state: int
    deaths: int = 0
    """Earlier deaths that count against it."""
    steps_before: int = NOT_COUNTED
    """The most steps that its turn had finished at one of them."""
    steps: int = NOT_COUNTED
    """Steps that its turn has finished in this process."""


def after_death(left: Iterable[Mark], *, killed: bool = False) -> list[Mark]:
    """The marks with which a process begins.

    Args:
        left: The marks that the process before it has left.
        killed: That process is known to have neither crashed nor run out of memory.
    """
    left = list(left)
    killed = killed and all(mark.state != State.ENDS for mark in left)
    left = [mark._replace(state=State.RUNS) if mark.state == State.ENDS else mark for mark in left]
    marks = {mark.message: mark for mark in sorted(left, key=lambda mark: (mark.deaths, mark.state))}.values()
    somebody_ran = any(mark.state == State.RUNS for mark in marks)
    counted = [_counted(mark, somebody_ran=somebody_ran) for mark in marks]
    present = sorted(
        (mark for mark in counted if mark.state in {State.OPEN, State.RUNS}), key=lambda mark: -mark.deaths
    )
    guilty = present[0] if present and _is_guilty(present[0], present[1:], killed=killed) else None
    return [
        mark._replace(state=State.GUILTY if mark is guilty or mark.state == State.GUILTY else State.NOT_BEGUN)
        for mark in counted
        if mark.deaths
    ]


class Legacy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a worker leaves in the database for the next hosts of its agents.

    Turns cost no write while all is well, so nothing is known of a first death. The agents are *wary* afterwards: they note their
    messages before they begin. Those that are noted at the next death count as having seen both, and are watched from then on.
    """

    marks: tuple[Mark, ...] = ()
    noted: tuple[bytes, ...] = ()
    wary_ns: int = 0
    restless: bool = False
    """A turn that runs wakes so often that any kill would find it running."""

    def after_death(self) -> Legacy:
        """What follows if its worker was lost. Counting the result once more adds no death."""
        known = {mark.message for mark in self.marks if mark.deaths}
        marks = {mark.message: mark for mark in after_death(self.marks, killed=self.restless)}
        marks |= {each: Mark(each, State.NOT_BEGUN, DEATHS_MAX - 1) for each in self.noted if each not in known}
        return Legacy(marks=tuple(marks.values()), wary_ns=WARY_NS)

    def suspects(self) -> list[Mark]:
        """The marks with which the next host begins. The newest ones with the most deaths stay."""
        return [
            Mark(mark.message, State.GUILTY if mark.state == State.GUILTY else State.NOT_BEGUN, *mark[2:4])
            for mark in sorted(self.marks, key=lambda mark: mark.deaths)[-WARY_MESSAGES_MAX:]
            if mark.deaths
        ]


def _counted(mark: Mark, *, somebody_ran: bool) -> Mark:
    deaths, most = mark.deaths, mark.steps_before
    further = mark.steps != NOT_COUNTED and mark.steps > most
    if further or (most == NOT_COUNTED and mark.steps != NOT_COUNTED):
        most = mark.steps
    if mark.state in {State.OPEN, State.RUNS}:
        deaths = 1 if further else min(deaths + 1, 255)
    elif mark.state == State.WAITS and (further or not somebody_ran):
        # Somebody kills the process from outside, and may have done so before.
        deaths = min(deaths, 1)
    return Mark(mark.message, mark.state, deaths, most)


def _is_guilty(mark: Mark, others: list[Mark], *, killed: bool) -> bool:
    if mark.state != State.RUNS or (killed and mark.deaths < KILLS_MAX):
        return False
    if not others:
        return mark.deaths >= DEATHS_MAX
    return mark.deaths >= DEATHS_IN_A_CROWD_MAX and mark.deaths > others[0].deaths


def verdict(deaths: int) -> str:
    """The reason of a guilty message's dead letter."""
    return (
        f"it has killed the process {deaths} times: the process died while the code of this turn was running, as it does "
        "when memory runs out or a library crashes"
    )
