"""Enforces one rate, of requests or of model tokens. No I/O.

Two rules must both allow a grant:

* The *window* is the guarantee. An amount counts from its grant until one period after its start was reported. So no
  delay between the grant and the start can put more than the quota into any one period.
* The *pace* spreads the quota over the period (the generic cell rate algorithm). Without it a batch would spend a
  minute's quota in seconds, and an urgent step would have to wait for the rest of that minute.
"""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from protocol.control.permits import Rate

NEVER: Final = 1 << 62
"""The instant of something that waits for an event, and not for time to pass."""
_TRANSIT: Final = 0.04
_TRANSIT_NS_MAX: Final = 1_000_000_000
"""The window is longer than the period by that fraction, up to this, since requests take varying time to arrive."""
_STRETCH: Final = 1.05
"""The pace spreads the quota over this many periods, which leaves room in the window for the bursts below."""
_BURST: Final = 0.02
_URGENT_BURST: Final = 0.03
"""The fraction of the period by which steps may run ahead of the pace, without and with priority."""
_BURST_NS_MIN: Final = 100_000_000
"""Lets a short period catch up after a late timer."""
_UNKNOWN_WAIT_NS_MAX: Final = 5_000_000_000
"""The longest that a new leader waits for the sake of use that it may not know of."""


class Charge(msgspec.Struct):
    """What one permit has taken from a meter."""

    amount: int
    paced: float
    """The amount by which it has advanced the pace."""
    in_window: bool = True


class Meter:
    """The recent use of one rate. Without a rate it allows everything and remembers nothing."""

    def __init__(self) -> None:
        self.rate: Rate | None = None
        self.window_ns = 0
        self.unit_ns = 0.0
        """How long the pace takes for an amount of 1."""
        self._total = 0
        self._started: list[tuple[int, int, Charge]] = []
        """A heap, by the time of the start."""
        self._numbers = count()
        self._paid_at = 0
        """When the pace will have caught up with all grants so far."""

    def configure(self, rate: Rate | None, now: int) -> None:
        """Change the rate. Use within the window keeps counting."""
        if rate == self.rate:
            return
        ahead = max(0, self._paid_at - now) / self.unit_ns if self.unit_ns else 0
        self.rate = rate
        self.window_ns = 0
        self.unit_ns = 0
        if rate is not None:
            self.window_ns = rate.period_ns + min(int(rate.period_ns * _TRANSIT), _TRANSIT_NS_MAX)
            self.unit_ns = rate.period_ns * _STRETCH / rate.amount
        self._paid_at = now + min(int(ahead * self.unit_ns), self.window_ns)

    def assume_busy_until(self, instant: int) -> None:
        """Continue the pace of an earlier leader as if it had granted all that it could until then."""
        if self.rate is not None:
            burst = self._burst_ns(urgent=False)
            wait = self._burst_ns(urgent=True) - burst + int(self.unit_ns)
            self._paid_at = max(self._paid_at, instant + burst + min(wait, _UNKNOWN_WAIT_NS_MAX))

    def used(self, now: int) -> int:
        """Return the amount in the window."""
        while self._started and self._started[0][0] + self.window_ns <= now:
            charge = heappop(self._started)[2]
            charge.in_window = False
            self._total -= charge.amount
        return self._total

    def ready_at(self, amount: int, now: int, *, urgent: bool) -> int:
        """Return `now` if the amount can be granted, or else when to ask again."""
        used = self.used(now)
        if self.rate is None or not amount:
            return now
        paced = max(now, self._paid_at - self._burst_ns(urgent=urgent))
        if used + amount <= self.rate.amount:
            return paced
        return max(paced, self._started[0][0] + self.window_ns) if self._started else NEVER

    def _burst_ns(self, *, urgent: bool) -> int:
        assert self.rate is not None
        return max(int(self.rate.period_ns * (_URGENT_BURST if urgent else _BURST)), _BURST_NS_MIN)

    def reserve(self, amount: int, expected: float, now: int) -> Charge:
        """Count a grant. The window takes the whole amount, and the pace only the part that is expected to be used."""
        self._total += amount
        self._paid_at = max(self._paid_at, now) + int(expected * self.unit_ns)
        return Charge(amount, expected)

    def start(self, charge: Charge, at: int) -> None:
        """Let a charge leave the window one period after this instant."""
        heappush(self._started, (at, next(self._numbers), charge))

    def settle(self, charge: Charge, amount: int, now: int) -> None:
        """Replace a reservation with the amount that was used."""
        correction_ns = int((amount - charge.paced) * self.unit_ns)
        self._paid_at = min(self._paid_at + correction_ns, now + self.window_ns)
        if amount > charge.amount:
            # The service may not have counted the excess until now.
            self.start(self.reserve(amount - charge.amount, 0, now), now)
        elif charge.in_window:
            self._total -= charge.amount - amount
            charge.amount = amount
