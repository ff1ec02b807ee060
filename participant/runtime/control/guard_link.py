"""What a host that checks tokens by itself has to do with the leader: it learns of revocations, and reports refusals.

It asks only while named tokens are in use. An answer counts from the instant of its question, and only for some seconds. So a
host that is cut off soon takes no named token any more, and its clients go to the coordinators.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from protocol.audit import ROWS_MAX, Entry, Tally
from protocol.control.messages import AskRevoked

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.runtime.control.connection import Control
    from participant.runtime.core import Core
    from protocol.control.messages import Revoked

ASK_NS: Final = 500_000_000
"""Between two questions."""
TRUSTED_NS: Final = 4_000_000_000
"""Longer than an election, so that clients notice none."""
_REPORT_SECONDS: Final = 1.0


class GuardLink:
    """See the module."""

    def __init__(self, core: Core, control: Control) -> None:
        self._core = core
        self._control = control
        self._names: Mapping[str, int] = {}
        self._stamp = 0
        self._trusted_until = self._next_ask = self._answer_due = 0
        self._answered = asyncio.Event()
        self._tally = Tally()
        self._timer: asyncio.TimerHandle | None = None

    async def revoked(self) -> Mapping[str, int] | None:
        """See `protocol.control.hosts.Hosting.revoked`."""
        now = self._core.clock.now()
        if now >= self._next_ask:
            self._next_ask = now + ASK_NS
            self._answer_due = self._next_ask if self._ask() else 0
        if self._trusted_until <= now < self._answer_due:
            with suppress(TimeoutError):
                async with asyncio.timeout((self._answer_due - now) / 1e9):
                    await self._answered.wait()
        return self._names if self._core.clock.now() < self._trusted_until else None

    def told(self, answer: Revoked) -> None:
        """The leader has answered."""
        if answer.names is not None:
            self._names, self._stamp = answer.names, answer.stamp
        if answer.stamp == self._stamp:
            self._trusted_until = answer.asked_at + TRUSTED_NS
        self._answered.set()
        self._answered.clear()

    def refused(self, entry: Entry) -> None:
        """See `protocol.control.hosts.Hosting.refused`."""
        self._tally.add(entry)
        if self._timer is None and not self._core.lifetime.closed:
            self._timer = asyncio.get_running_loop().call_later(_REPORT_SECONDS, self._report)

    def _report(self) -> None:
        self._timer = None
        if self._ask(self._tally.entries[: 2 * ROWS_MAX]):
            self._tally = Tally()
        elif not self._core.lifetime.closed:
            self._timer = asyncio.get_running_loop().call_later(_REPORT_SECONDS, self._report)

    def _ask(self, refusals: tuple[Entry, ...] = ()) -> bool:
        core = self._core
        asked = AskRevoked(
            session=core.machine.session, asked_at=core.clock.now(), stamp=self._stamp, refusals=refusals
        )
        return self._control.send(asked)

    def close(self) -> None:
        """End."""
        if self._timer is not None:
            self._timer.cancel()
