"""The kinds of faults, and the injector that fires a planned sequence of them.

The programs and the bank *offer* a fault wherever it could happen, by asking `Injector.fires`. A fault of the plan is
armed once the one before it has fired. The offers after the last one are the faults that could follow, so a new offer
is enumerated without being listed anywhere.
"""

import asyncio
from enum import StrEnum
from typing import NamedTuple


class Kind(StrEnum):
    REFUSED = "refused"
    """The bank, the called agent or the last check of the handler declines, now and at every later attempt."""
    DOWN = "down"
    """The bank refuses a few connections."""
    LOST = "lost"
    """The bank pays, and its answer is lost."""
    LATE = "late"
    """The bank or the called agent answers after the caller's time limit."""
    ERROR = "error"
    """The handler raises an error that a retry cures."""
    REJECT = "reject"
    """The handler raises `Rejected`, now and in every later run."""
    SLOW = "slow"
    """The handler's own code outlasts its time limit once, as behind a rate limiter."""
    CRASH = "crash"
    """The participant is killed, and continues from its log."""
    CANCEL = "cancel"
    """The turn is cancelled from outside."""
    CYCLE_THEIRS_LAST = "cycle-theirs-last"
    """The called agent is in a turn that calls back, after the program's call."""
    CYCLE_OURS_LAST = "cycle-ours-last"
    """It has called back before the program's call."""
    PAID_CYCLE_THEIRS_LAST = "paid-cycle-theirs-last"
    """As `CYCLE_THEIRS_LAST`, and that turn has paid."""
    PAID_CYCLE_OURS_LAST = "paid-cycle-ours-last"
    """As `CYCLE_OURS_LAST`, and that turn has paid."""


CYCLES = (Kind.CYCLE_THEIRS_LAST, Kind.CYCLE_OURS_LAST, Kind.PAID_CYCLE_THEIRS_LAST, Kind.PAID_CYCLE_OURS_LAST)


class Fault(NamedTuple):
    kind: Kind
    point: str
    """Such as ``start``, ``end``, ``pay0`` or ``pay0.after``. The digit is the number of the action."""

    def __str__(self) -> str:
        return f"{self.kind}@{self.point}"

    @property
    def gives_up(self) -> bool:
        """Whether it cancels or rejects the turn. A callee's refusal is a rejection, unless the program catches it."""
        return self.kind in {Kind.CANCEL, Kind.REJECT} or (self.kind == Kind.REFUSED and self.point.startswith("take"))


class Injector:
    """Fires the faults of one run, in order."""

    def __init__(self, plan: tuple[Fault, ...]) -> None:
        self.unfired = list(plan)
        self.fired: list[Fault] = []
        self.offered: dict[Fault, None] = {}
        """The offers since the last fault fired, in order."""
        self.for_runner: asyncio.Queue[tuple[Kind, asyncio.Event]] = asyncio.Queue()
        """Faults that only the runner can cause, each with an event that lets the program continue."""

    def fires(self, kind: Kind, point: str) -> bool:
        """Offer a fault, and return whether it happens now."""
        fault = Fault(kind, point)
        if self.unfired[:1] != [fault]:
            self.offered[fault] = None
            return False
        self.fired.append(self.unfired.pop(0))
        self.offered.clear()
        return True

    def lasts(self, kind: Kind, point: str) -> bool:
        """Like `fires`, for a fault that stays once it has fired."""
        return Fault(kind, point) in self.fired or self.fires(kind, point)

    def ask_runner(self, point: str, *kinds: Kind) -> asyncio.Event | None:
        """Offer faults that the runner causes, as soon as the cluster is idle. Return the event of one that fires."""
        for kind in kinds:
            if self.fires(kind, point):
                caused = asyncio.Event()
                self.for_runner.put_nowait((kind, caused))
                return caused
        return None

    async def pause(self, point: str, *kinds: Kind) -> None:
        """Like `ask_runner`, and stay at this point until the fault has happened."""
        if (caused := self.ask_runner(point, *kinds)) is not None:
            await caused.wait()
