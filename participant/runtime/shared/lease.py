"""Renews a participant's effect lease, and lets steps, outputs and client requests wait for it.

A participant may start non-repeatable side effects only while it holds the lease, so a partitioned process cannot
duplicate the work of its replacement. `participant.machine.lease` has the rules.

The lease is renewed only while it is in use. The leader is asked first. If it does not respond, the store is checked
for the fence that a rollback writes. A log in a database is checked too, because another host can take it over without
a rollback, and therefore without a fence.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from participant.machine.lease import EffectLease
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.runtime.shared.revocations import RevocationCache
from protocol.control.messages import LeaseRenewed, Registered, RenewLease
from protocol.epochs.digests import FENCES_PREFIX, fence_key
from protocol.errors import ObjectMissing, SnapshotError
from protocol.limits import KIB, SUSPECT_NS

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.machine.events import EnterTopology
    from participant.runtime.network.connection.client import Control
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.shared.core import Core
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")

_RENEWAL_FRACTION: Final = 0.55
"""While steps are running, the lease is renewed after this fraction of its duration."""
_LEADER_SECONDS: Final = 0.25
"""How long to wait for the leader before reading the store."""
_STORE_SECONDS: Final = 0.75
"""How long to wait for the store before retrying both. The two timeouts fit into the lease time left at renewal."""
_CONFIRM_SECONDS: Final = 2.0
"""How long a client request waits for the store before it is redirected to the coordinators."""


class LeaseManager(Part):
    """Performs the I/O for one `EffectLease`."""

    def __init__(self, core: Core, *, control: Control, store: ObjectStore, shared_log: LocalFolder | None) -> None:
        self._core = core
        self._control = control
        self._store = store
        self._now = core.clock.now
        self.lease = EffectLease()
        self.guard = RevocationCache(core, control)
        """The cache of revoked access tokens, which expires like a lease."""
        self.calls = 0
        """Number of step calls in progress.

        They keep the lease renewed, since some may still be waiting for a thread.
        """
        self._shared_log = shared_log
        self._ticket = ""
        """Identifies the most recent handover of agents to this participant."""
        self._timer: asyncio.TimerHandle | None = None
        self._updated = asyncio.Event()
        self._renewing = self._reading = False
        self._waiting = 0
        self._store_error = ""
        """Why the last finished read of the store failed, or "" if it succeeded."""
        self._logged_reason = ""
        self._asked_at = self._read_at = -1
        self._leader_due: int | None = None
        """Deadline for the leader's response in `confirm`, or None if no request is outstanding."""

    # --- for steps and outputs ----------------------------------------------------------------------------------------

    def holds(self) -> bool:
        """Whether the lease is valid now. Thread-safe."""
        return self.lease.rule == "none" or self.lease.holds(self._now())

    def use(self) -> bool:
        """Like `holds`, but also start a background renewal if the lease is half expired."""
        if self.lease.rule == "none":
            return True  # hot path: skip the clock read
        now = self._now()
        if self.lease.is_fresh(now):
            return True
        if not self._renewing:
            self._renewing = True
            self._core.tasks.spawn(self._renew(), name="renew the lease", context=contextvars.Context())
        return self.lease.holds(now)

    async def wait(self) -> None:
        """Return as soon as the lease holds."""
        self._waiting += 1
        try:
            while not self.use():
                await self._updated.wait()
        finally:
            self._waiting -= 1

    async def wait_session_confirmed(self) -> None:
        """Wait until the leader has recently confirmed that this session is live."""
        while not self.lease.is_session_confirmed(now := self._now()):
            self._ask_leader(now)
            await self._until(lambda: self.lease.is_session_confirmed(self._now()), _LEADER_SECONDS)

    async def wait_for_other_leases(self, *, moved: bool) -> None:
        """Wait until any previous host's lease has expired. See `EffectLease.others_left_ns`."""
        if left_ns := self.lease.others_left_ns(self._now(), moved=moved):
            await asyncio.sleep(left_ns / 1e9)

    # --- for reads, and requests straight from clients ----------------------------------------------------------------

    async def confirm(self) -> bool:
        """Return whether this participant still owns its agents. See `EffectLease.was_current`.

        Returns immediately while the leader is responsive. Otherwise all callers share the next read of the store.
        """
        lease = self.lease
        if lease.rule == "none":
            return True  # hot path: skip the clock read
        since = self._now()
        incarnation = self._core.machine.incarnation
        if not lease.is_session_confirmed(since + lease.confirmation_ns // 2):
            self._ask_leader(since)
        elif not lease.is_superseded(incarnation):
            return True
        is_current = partial(lease.was_current, since, incarnation)
        if is_current() or await self._until(is_current, ((self._leader_due or since) - since) / 1e9):
            return True

        def has_outcome() -> bool:
            if is_current() or lease.is_superseded(incarnation) or self._core.lifetime.closed:
                return True
            # Only a read that started after this request arrived proves ownership.
            if not self._reading and self._read_at < since:
                self._start_fence_read()
            return not self._reading

        await self._until(has_outcome, _CONFIRM_SECONDS)
        return is_current() or (lease.rule == "lenient" and not lease.is_superseded(incarnation))

    def _ask_leader(self, now: int) -> None:
        if self._leader_due is None or now - self._asked_at >= _LEADER_SECONDS * 1e9:
            self._asked_at = now
            if not self._control.send(RenewLease(session=self._core.machine.session, asked_at=now)):
                self._leader_due = now
            elif self._leader_due is None:
                self._leader_due = now + int(_LEADER_SECONDS * 1e9)

    # --- from the participant -----------------------------------------------------------------------------------------

    def on_leader_message(self, message: Registered | LeaseRenewed) -> None:
        """Apply the lease rule, and any renewal, from the current leader."""
        self.lease.rule = message.lease_rule
        self._leader_due = None
        if not isinstance(message, LeaseRenewed):
            self.lease.confirmation_ns = min(SUSPECT_NS, message.lease_ns)
            self.lease.brief = bool(message.brief_lease)
        elif message.asked_at is not None:
            self.lease.session_confirmed(message.asked_at)
        self._changed()

    def entered(self, effect: EnterTopology) -> None:
        if effect.first:
            self.lease.began(self._now(), self._core.machine.incarnation)
        if self._shared_log is not None and (member := effect.topology.member(self._core.id)) is not None:
            if member.resumed != self._ticket or (effect.first and effect.resumed):
                self.lease.agents_taken_over(self._now())
            self._ticket = member.resumed

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        self.guard.close()

    def statistics(self) -> dict[str, int]:
        return {"lease_waiting": self._waiting}

    # --- renewal ------------------------------------------------------------------------------------------------------

    async def _renew(self) -> None:
        """Retry until the lease is fresh, or nobody waits for it any more."""
        core = self._core
        try:
            while not core.lifetime.closed:
                request = RenewLease(session=core.machine.session, asked_at=self._now())
                if self._control.send(request) and await self._until(self._is_fresh, _LEADER_SECONDS):
                    return
                if not self._reading and not self._is_superseded():  # one at a time, since the store may hang
                    self._start_fence_read()
                if await self._until(self._has_outcome, _STORE_SECONDS) and self._is_fresh():
                    return
                self.lease.unanswered(self._now(), core.machine.incarnation)
                self._changed()
                if self._is_fresh() or not self._waiting:
                    return
                self._log_blocked()
        finally:
            self._renewing = False
            self.stop()
            if not core.lifetime.closed:
                seconds = _RENEWAL_FRACTION * self.lease.length_ns / 1e9
                self._timer = asyncio.get_running_loop().call_later(seconds, self._keep_for_calls)

    def _keep_for_calls(self) -> None:
        if self.calls and not self._core.lifetime.closed:
            self.use()

    def _is_fresh(self) -> bool:
        return self.lease.is_fresh(self._now())

    def _is_superseded(self) -> bool:
        return self.lease.is_superseded(self._core.machine.incarnation)

    def _has_outcome(self) -> bool:
        """Whether this renewal attempt is over. Under the lenient rule, a failed store read ends it early."""
        lenient = self.lease.rule == "lenient" and not self._is_superseded()
        return self._is_fresh() or (lenient and not self._reading)

    async def _until(self, condition: Callable[[], bool], seconds: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    await self._updated.wait()
        return condition()

    def _start_fence_read(self) -> None:
        self._reading = True
        self._read_at = self._now()
        self._core.tasks.spawn(self._read_fence(), name="read the fence")

    async def _read_fence(self) -> None:
        # The lease is measured from before the read, since a fence may be written while the read is in flight.
        asked_at = self._now()
        incarnation = self._core.machine.incarnation
        try:
            raised = await in_thread(is_fenced, self._store, incarnation) or await self._is_replaced()
        except (SnapshotError, OSError) as error:
            self._store_error = str(error) or type(error).__name__
        else:
            self._store_error = ""
            self.lease.fence_read(asked_at, incarnation, raised=raised)
        self._reading = False
        self._changed()

    async def _is_replaced(self) -> bool:
        """Whether a later session has taken over the shared log, which must happen before the agents run elsewhere."""
        writer = None if self._shared_log is None else await in_thread(self._shared_log.highest)
        return writer is not None and writer.session > self._core.machine.session

    def _changed(self) -> None:
        if self._logged_reason and self.holds():
            self._store_error = ""
            self._logged_reason = ""
            log.warning("%s has its lease again, so its steps resume", self._core.id)
        self._updated.set()
        self._updated.clear()

    def _log_blocked(self) -> None:
        if self._is_superseded():
            reason = "the store shows that the cluster has rolled back, possibly without this participant"
            reason += "" if self._shared_log is None else "; or its log shows that another host has taken over"
        elif self._store_error:
            reason = "the store cannot be read, so its agents may have moved to another participant"
        else:
            reason = "neither they nor the store have answered in time; this machine or the store may be overloaded"
        if reason != self._logged_reason:
            self._logged_reason = reason
            log.warning(
                "%s will not start non-repeatable steps until it reaches the coordinators: %s%s",
                self._core.id,
                reason,
                "" if self._is_superseded() or not self._store_error else f" ({self._store_error})",
            )


def is_fenced(store: ObjectStore, incarnation: int) -> bool:
    """Whether the store has the fence of a later incarnation, that is, of a later rollback. Blocks.

    Raises:
        StoreError: The store cannot be read.
    """
    # Listings can be stale, so the next fence is also fetched by key. That alone is not enough: a rollback may have
    # been superseded before it wrote its fence, and garbage collection deletes old fences.
    own = fence_key(incarnation)
    if any(len(key) == len(own) and key > own for key in store.list(FENCES_PREFIX)):
        return True
    try:
        store.get(fence_key(incarnation + 1), size_max=4 * KIB)
    except ObjectMissing:
        return False
    return True
