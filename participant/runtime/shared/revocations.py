"""Fetches access token revocations from the leader, and reports refused requests for the audit log.

A participant that serves clients directly checks their access tokens itself. It polls the leader only while named
(revocable) tokens are in use. A response is trusted for a few seconds, measured from when the request was sent.

If the leader does not respond, the copy of the coordinators' ledger in the store is read instead. That is safe because
a revocation is written there before it is acknowledged. A participant that reaches neither soon stops accepting named
tokens, and its clients fall back to the coordinators.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.runtime.base.threads import in_thread
from protocol.audit import ROWS_MAX, AuditEntry, Tally
from protocol.control.messages import AskRevoked, Revoked
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from participant.runtime.network.connection.client import Control
    from participant.runtime.shared.core import Core

log = logging.getLogger("cleancut.participant")

POLL_NS: Final = 500_000_000
"""Minimum interval between polls."""
TRUSTED_NS: Final = 4_000_000_000
"""How long a revocation list is trusted. Longer than a leader election, so clients do not notice one."""
_REPORT_SECONDS: Final = 1.0
_STORE_SECONDS: Final = 2.0
"""How long a client request waits for the store before it is redirected to the coordinators."""


class RevocationCache:
    """A participant's cache of revoked token names."""

    def __init__(self, core: Core, control: Control) -> None:
        self._core = core
        self._control = control
        self._names: Mapping[str, int] = {}
        self._stamp = 0
        self._trusted_until = self._next_ask = self._next_read = 0
        self._answer_due: int | None = None
        """Deadline for the leader's response, or None if no poll is outstanding."""
        self._reading: asyncio.Task[None] | None = None
        self._store_error = ""
        self._answered = asyncio.Event()
        self._tally = Tally()
        self._timer: asyncio.TimerHandle | None = None

    async def revoked(self, stored: Callable[[], Mapping[str, int]]) -> Mapping[str, int] | None:
        """Return the revoked token names, or None if no recent list is available.

        `stored` reads the store's copy, and blocks. See `protocol.control.hosts.Hosting.revoked`.
        """
        clock = self._core.clock
        now = clock.now()
        if now >= self._next_ask:
            self._next_ask = now + POLL_NS
            if not self._ask():
                self._answer_due = now
            elif self._answer_due is None:
                self._answer_due = self._next_ask
        if self._answer_due is not None and self._trusted_until <= now < self._answer_due:
            with suppress(TimeoutError):
                async with asyncio.timeout((self._answer_due - now) / 1e9):
                    await self._answered.wait()
        # Refresh from the store before the list expires, so that steady traffic never waits.
        if self._answer_due is not None and self._trusted_until - clock.now() < TRUSTED_NS // 2:
            await self._ask_store(stored)
        return self._names if clock.now() < self._trusted_until else None

    async def _ask_store(self, stored: Callable[[], Mapping[str, int]]) -> None:
        core = self._core
        now = self._core.clock.now()
        if self._reading is None and now >= self._next_read and not core.lifetime.closed:
            self._next_read = now + POLL_NS
            reading = self._read_store(stored)
            self._reading = core.tasks.spawn(reading, name="read what is revoked", context=contextvars.Context())
        if self._reading is not None and self._trusted_until <= now:
            await asyncio.wait({self._reading}, timeout=_STORE_SECONDS)

    async def _read_store(self, stored: Callable[[], Mapping[str, int]]) -> None:
        asked_at = self._core.clock.now()
        try:
            names = await in_thread(stored)
        except (SnapshotError, OSError) as error:
            if str(error) != self._store_error:
                log.warning("%s cannot accept named tokens until it reaches the leader: %s", self._core.id, error)
            self._store_error = str(error)
        else:
            # Merge instead of replacing: a stale copy must not undo a revocation.
            self._names = {**names, **{name: max(at, names.get(name, 0)) for name, at in self._names.items()}}
            self._trusted_until = max(self._trusted_until, asked_at + TRUSTED_NS)
            self._store_error = ""
        finally:
            self._reading = None

    def on_response(self, answer: Revoked) -> None:
        """Handle the leader's response. It omits the names if they have not changed since `_stamp`."""
        if answer.names is not None:
            self._names = answer.names
            self._stamp = answer.stamp
        if answer.stamp == self._stamp:
            self._trusted_until = answer.asked_at + TRUSTED_NS
        self._answer_due = None
        self._answered.set()
        self._answered.clear()

    def refused(self, entry: AuditEntry) -> None:
        """Queue a refused request for the next report to the leader."""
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
        request = AskRevoked(
            session=core.machine.session, asked_at=core.clock.now(), stamp=self._stamp, refusals=refusals
        )
        return self._control.send(request)

    def close(self) -> None:
        """Cancel the pending report."""
        if self._timer is not None:
            self._timer.cancel()
