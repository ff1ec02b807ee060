"""Enforces one rate, of requests or of model tokens. No I/O.

Two rules must both allow a grant:

* The *window* is the guarantee. An amount counts from its grant until one period after its start was reported. So no
  delay between the grant and the start can put more than the quota into any one period.
* The *pace* spreads the quota over the period (the generic cell rate algorithm). Without it a batch would spend a
  minute's quota in seconds, and an urgent step would have to wait for the rest of that minute. ``burst=`` says how
  far steps may run ahead of it.

A rate with a long period is *durable*: the ledger stores its window (`coordinator.leader.limits.usage`). So is one
with a slow pace or a large burst. For any other, a new leader keeps the quota just by continuing the pace.
"""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import count
from typing import Final

import msgspec

from protocol.control.permits import LONG_PERIOD_NS, Rate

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
_BUCKETS: Final = 30
"""A durable window merges its starts into this many buckets, so its size does not depend on the number of steps."""
_SECOND: Final = 1_000_000_000


class _Bucket(msgspec.Struct, order=True):
    """Amounts that leave the window together, one period after the last of them has started."""

    at: int
    number: int
    amount: int = 0
    expired: bool = False


class Charge(msgspec.Struct):
    """What one permit has taken from a meter."""

    amount: int
    paced: float
    """The amount by which it has advanced the pace."""
    bucket: _Bucket | None = None
    """None until it has started."""

    @property
    def in_window(self) -> bool:
        """Whether the meter counts it."""
        return self.bucket is None or not self.bucket.expired


class Meter:
    """The recent use of one rate. Without a rate it allows everything and remembers nothing."""

    def __init__(self) -> None:
        self.rate: Rate | None = None
        self.window_ns = 0
        self.unit_ns = 0.0
        """How long the pace takes for an amount of 1."""
        self._total = 0
        self._started: list[_Bucket] = []
        """A heap, by the time of the start."""
        self._newest: _Bucket | None = None
        self._burst: float | None = None
        self._numbers = count()
        self._paid_at = 0
        """When the pace will have caught up with all grants so far."""

    @property
    def is_durable(self) -> bool:
        """Whether the ledger stores its use."""
        if self.rate is None:
            return False
        has_large_burst = self._burst is not None and self._burst > _BURST
        return has_large_burst or self.unit_ns > _UNKNOWN_WAIT_NS_MAX or self.rate.period_ns >= LONG_PERIOD_NS

    def dump(self, now: int, wall_offset: int) -> tuple[tuple[int, int], ...]:
        """Return the window in the form of `StoredUsage`. A grant that has not started counts from now."""
        if not self.is_durable:
            return ()
        unstarted = self.used(now) - sum(bucket.amount for bucket in self._started)
        entries = [(bucket.at, bucket.amount) for bucket in sorted(self._started)]
        # Starts from before a change of the period, and the unstarted ones, are not merged yet.
        merged: dict[int, tuple[int, int]] = {}
        for at, amount in (*entries, (now, unstarted)):
            if amount:
                _, earlier = merged.get(self._interval(at), (0, 0))
                merged[self._interval(at)] = (at + wall_offset + _SECOND - 1) // _SECOND, earlier + amount
        return tuple(merged.values())

    def load(self, stored: tuple[tuple[int, int], ...], now: int, wall_offset: int) -> None:
        """Continue the window and the pace from the result of `dump`."""
        if not stored:
            return
        self._paid_at = -NEVER
        starts = [(min(now, second * _SECOND - wall_offset), amount) for second, amount in stored]
        for at, amount in starts:
            self.start(self.reserve(amount, amount, at), at)
        # A bucket's steps were spread over its interval, so the pace was at most one burst and one step ahead.
        self._paid_at = min(self._paid_at, starts[-1][0] + self._burst_ns(urgent=False) + int(self.unit_ns))

    def _interval(self, at: int) -> int:
        return at * _BUCKETS // self.window_ns

    def configure(self, rate: Rate | None, now: int, burst: float | None = None) -> None:
        """Change the rate. Use within the window keeps counting."""
        self._burst = burst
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
        if self.rate is not None and not self.is_durable:
            burst = self._burst_ns(urgent=False)
            wait = self._burst_ns(urgent=True) - burst + int(self.unit_ns)
            self._paid_at = max(self._paid_at, instant + burst + min(wait, _UNKNOWN_WAIT_NS_MAX))

    def used(self, now: int) -> int:
        """Return the amount in the window."""
        while self._started and self._started[0].at + self.window_ns <= now:
            bucket = heappop(self._started)
            bucket.expired = True
            self._total -= bucket.amount
        return self._total

    def ready_at(self, amount: int, now: int, *, urgent: bool, borrows: bool = False) -> int:
        """Return `now` if the amount can be granted, or else when to ask again. One that `borrows` is not paced."""
        used = self.used(now)
        if self.rate is None or not amount:
            return now
        paced = max(now, self._paid_at - self._burst_ns(urgent=urgent))
        if borrows or (self._burst == 1 and self.rate.period_ns >= LONG_PERIOD_NS):
            paced = now
        if used + amount <= self.rate.amount:
            return paced
        return max(paced, self._started[0].at + self.window_ns) if self._started else NEVER

    def _burst_ns(self, *, urgent: bool) -> int:
        if self.rate is None:
            return 0
        if self._burst is not None:
            fraction = self._burst + (_URGENT_BURST - _BURST) * urgent
            # The step that uses up the burst may start, and the one after it may not.
            return max(0, int((fraction * self.rate.amount - 0.5) * self.unit_ns))
        return max(int(self.rate.period_ns * (_URGENT_BURST if urgent else _BURST)), _BURST_NS_MIN)

    def reserve(self, amount: int, expected: float, now: int) -> Charge:
        """Count a grant. The window takes the whole amount, and the pace only the part that is expected to be used."""
        self._total += amount
        self._paid_at = max(self._paid_at, now) + int(expected * self.unit_ns)
        return Charge(amount, expected)

    def inherit(self, amount: int, used: int | None, now: int) -> Charge:
        """Count an earlier leader's grant, which that leader has paced. `used` is None if it is not known yet."""
        paced = amount if used is None else used
        if self.is_durable:
            return Charge(paced, paced, _Bucket(now, 0, expired=True))  # the stored usage includes it
        self.reserve(amount, 0, now)
        return Charge(amount, paced)

    def start(self, charge: Charge, at: int) -> None:
        """Let a charge leave the window one period after this instant."""
        if charge.bucket is not None:
            return
        bucket = self._newest
        if bucket and self.is_durable and not bucket.expired and self._interval(at) <= self._interval(bucket.at):
            bucket.at = max(bucket.at, at)  # raising the largest entry keeps the heap valid
        else:
            bucket = _Bucket(at, next(self._numbers))
            heappush(self._started, bucket)
            self._newest = max(self._newest or bucket, bucket)
        bucket.amount += charge.amount
        charge.bucket = bucket

    def settle(self, charge: Charge, amount: int, now: int) -> None:
        """Replace a reservation with the amount that was used."""
        correction_ns = int((amount - charge.paced) * self.unit_ns)
        self._paid_at = min(self._paid_at + correction_ns, now + self.window_ns)
        if amount > charge.amount:
            # The service may not have counted the excess until now.
            self.start(self.reserve(amount - charge.amount, 0, now), now)
        elif charge.in_window:
            self._total -= charge.amount - amount
            if charge.bucket is not None:
                charge.bucket.amount -= charge.amount - amount
            charge.amount = amount
