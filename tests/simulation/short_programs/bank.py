"""The bank outside the cluster. No crash or rollback changes its books.

Each action of a program has an entry, named by its number, which should be paid at most once.
"""

import asyncio
from collections import Counter

from cleancut import DidNotHappen, NotDone, StepFailed
from tests.simulation.short_programs.faults import Injector, Kind

OUTAGE_REQUESTS = 3
"""Enough to use up a step's own ``retry=``, and too few to use up the default policy."""
LATE_SECONDS = 20
"""Longer than a program's own time limit, and shorter than a step's default one."""


class Bank:
    def __init__(self, injector: Injector) -> None:
        self.paid: Counter[int] = Counter()
        self.requests = 0
        self.unanswered: set[str] = set()
        """The point of each request whose caller cannot know the outcome."""
        self.begun: set[str] = set()
        """The point of each payment that has been requested."""
        self._injector = injector
        self._tokens: set[str] = set()
        self._refusals_left = 0

    async def pay(self, operation: str, entry: int, token: str = "") -> None:
        """Pay once for each token, or at each request if there is none."""
        point = f"{operation}{entry}"
        self.begun.add(point)
        self._connect(point)
        is_repeat = token in self._tokens
        if not is_repeat and self._injector.lasts(Kind.REFUSED, point):
            raise StepFailed("declined")
        self.unanswered.add(point)
        await self._injector.pause(f"{point}.before", Kind.CRASH, Kind.CANCEL)
        if not is_repeat:
            self.paid[entry] += 1
        if token:
            self._tokens.add(token)
        await self._injector.pause(f"{point}.after", Kind.CRASH, Kind.CANCEL)
        if self._injector.fires(Kind.LOST, point):
            raise ConnectionError("the connection was reset")
        # Only a card is charged within a time limit.
        if operation == "card" and self._injector.fires(Kind.LATE, point):
            await asyncio.sleep(LATE_SECONDS)
        self.unanswered.discard(point)

    async def refund(self, entry: int) -> None:
        """Take an entry's payment back, if it has one."""
        point = f"refund{entry}"
        self._connect(point)
        if self._injector.lasts(Kind.REFUSED, point):
            raise StepFailed("declined")
        self.unanswered.add(point)
        await self._injector.pause(f"{point}.before", Kind.CRASH, Kind.CANCEL)
        self.paid[entry] = max(0, self.paid[entry] - 1)
        await self._injector.pause(f"{point}.after", Kind.CRASH, Kind.CANCEL)
        if self._injector.fires(Kind.LOST, point):
            raise ConnectionError("the connection was reset")
        self.unanswered.discard(point)

    def find(self, token: str) -> DidNotHappen | None:
        self._connect("find")
        return None if token in self._tokens else DidNotHappen()

    def _connect(self, point: str) -> None:
        self.requests += 1
        if not self._refusals_left and self._injector.fires(Kind.DOWN, point):
            self._refusals_left = OUTAGE_REQUESTS
        if self._refusals_left:
            self._refusals_left -= 1
            raise NotDone("connection refused")
