"""Measures how long the event loop was blocked, with a ticker that does nothing else.

A gap is how late the ticker woke. Gaps around cuts are tracked separately from the others, which show how much delay
the operating system causes on a busy machine.
"""

from __future__ import annotations

import asyncio

TICK_SECONDS = 0.002
CUT_SECONDS = 0.25
"""A gap counts as caused by a cut if it is at most this long before the epoch's end."""


class StallMeter:
    """Longest gaps, in milliseconds."""

    def __init__(self) -> None:
        self._recent: list[tuple[float, float]] = []
        self._in_cut: list[float] = []
        self._outside: list[float] = []

    async def run(self) -> None:
        """Tick forever."""
        loop = asyncio.get_running_loop()
        while True:
            before = loop.time()
            await asyncio.sleep(TICK_SECONDS)
            after = loop.time()
            self._recent.append((after, after - before - TICK_SECONDS))
            if len(self._recent) > 2000:
                self._outside.extend(gap for _, gap in self._recent[:1000])
                del self._recent[:1000]
                self._outside = sorted(self._outside)[-200:]

    def note(self, event: object) -> None:
        """On an epoch commit, attribute the gaps of the last `CUT_SECONDS` to its cut."""
        if type(event).__name__ != "EpochCommitted":
            return
        since = asyncio.get_running_loop().time() - CUT_SECONDS
        self._in_cut.append(max((gap for at, gap in self._recent if at >= since), default=0.0))
        self._outside.extend(gap for at, gap in self._recent if at < since)
        self._outside = sorted(self._outside)[-200:]
        self._recent.clear()

    def result(self) -> dict[str, float]:
        """Longest gaps around cuts and outside of them, in milliseconds."""
        return {
            "in_cut_ms": round(1000 * max(self._in_cut, default=0.0), 3),
            "outside_ms": round(1000 * max(self._outside, default=0.0), 3),
        }
