"""What a host that checks tokens by itself has to do with the leader: it learns of revocations, and reports refusals.

It asks only while named tokens are in use. An answer counts from the instant of its question, and only for some seconds. If the
leader is silent, the store's copy of the ledger answers in its place: a revocation is written there before it is answered. A host
that reaches neither soon takes no named token any more, and its clients go to the coordinators.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.runtime.base.threads import in_thread
from protocol.audit import ROWS_MAX, AuditEntry, Tally
from protocol.control.messages import AskRevoked
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from participant.runtime.network.connection.client import Control
    from participant.runtime.shared.core import Core
    from protocol.control.messages import Revoked

log = logging.getLogger("cleancut.participant")

ASK_NS: Final = 500_000_000
"""Between two questions."""
TRUSTED_NS: Final = 4_000_000_000
"""Longer than an election, so that clients notice none."""
_REPORT_SECONDS: Final = 1.0
_STORE_SECONDS: Final = 2.0
"""A request waits so long for the store. Then it is sent to the coordinators."""


class GuardLink:
    def __init__(self, core: Core, control: Control) -> None:
        self._core = core
        self._control = control
        self._names: Mapping[str, int] = {}
        self._stamp = 0
        self._trusted_until = self._next_ask = self._next_read = 0
        self._answer_due: int | None = None
        """A request waits for the leader's answer until then; None: it owes none."""
        self._reading: asyncio.Task[None] | None = None
        self._trouble = ""
        self._answered = asyncio.Event()
        self._tally = Tally()
        self._timer: asyncio.TimerHandle | None = None

    async def revoked(self, stored: Callable[[], Mapping[str, int]]) -> Mapping[str, int] | None:
        """See `protocol.control.hosts.Hosting.revoked`. `stored` reads the store's copy, and blocks."""
        clock = self._core.clock
        now = clock.now()
        if now >= self._next_ask:
            self._next_ask = now + ASK_NS
            if not self._ask():
                self._answer_due = now
            elif self._answer_due is None:
                self._answer_due = self._next_ask
        if self._answer_due is not None and self._trusted_until <= now < self._answer_due:
            with suppress(TimeoutError):
                async with asyncio.timeout((self._answer_due - now) / 1e9):
                    await self._answered.wait()
        # The store is read ahead of the need, so that requests which come all the time wait for nothing.
        if self._answer_due is not None and self._trusted_until - clock.now() < TRUSTED_NS // 2:
            await self._ask_store(stored)
        return self._names if clock.now() < self._trusted_until else None

    async def _ask_store(self, stored: Callable[[], Mapping[str, int]]) -> None:
        core, now = self._core, self._core.clock.now()
        if self._reading is None and now >= self._next_read and not core.lifetime.closed:
            self._next_read = now + ASK_NS
            reading = self._read_store(stored)
            self._reading = core.tasks.spawn(reading, name="read what is revoked", context=contextvars.Context())
        if self._reading is not None and self._trusted_until <= now:
            await asyncio.wait({self._reading}, timeout=_STORE_SECONDS)

    async def _read_store(self, stored: Callable[[], Mapping[str, int]]) -> None:
        asked_at = self._core.clock.now()
        try:
            names = await in_thread(stored)
        except (SnapshotError, OSError) as error:
            if str(error) != self._trouble:
                log.warning("%s takes no named token until it reaches the leader: %s", self._core.id, error)
            self._trouble = str(error)
        else:
            # An older copy must not bring a token back.
            self._names = {**names, **{name: max(at, names.get(name, 0)) for name, at in self._names.items()}}
            self._trusted_until, self._trouble = max(self._trusted_until, asked_at + TRUSTED_NS), ""
        finally:
            self._reading = None

    def told(self, answer: Revoked) -> None:
        """The leader has answered."""
        if answer.names is not None:
            self._names, self._stamp = answer.names, answer.stamp
        if answer.stamp == self._stamp:
            self._trusted_until = answer.asked_at + TRUSTED_NS
        self._answer_due = None
        self._answered.set()
        self._answered.clear()

    def refused(self, entry: AuditEntry) -> None:
        self._tally.add(entry)
        if self._timer is None and not self._core.lifetime.closed:
            self._timer = asyncio.get_running_loop().call_later(_REPORT_SECONDS, self._report)

    def _report(self) -> None:
        self._timer = None
        if self._ask(self._tally.entries[: 2 * ROWS_MAX]):
            self._tally = Tally()
        elif not self._core.lifetime.closed:
            self._timer = asyncio.get_running_loop().call_later(_REPORT_SECONDS, self._report)

    def _ask(self, refusals: tuple[AuditEntry, ...] = ()) -> bool:
        core = self._core
        asked = AskRevoked(
            session=core.machine.session, asked_at=core.clock.now(), stamp=self._stamp, refusals=refusals
        )
        return self._control.send(asked)

    def close(self) -> None:
        """End."""
        if self._timer is not None:
            self._timer.cancel()
