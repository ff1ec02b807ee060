"""Renews a participant's effect lease (`participant.machine.lease`), and lets steps, outputs and clients' requests wait for it.

The lease is renewed only while it is used. The leader is asked first. The store is read only if the leader does not answer.
So is a log in a database, since others go on from that without a rollback, and so without a fence in the store.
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
from participant.runtime.shared.guard_link import GuardLink
from protocol.control.messages import LeaseRenewed, RenewLease
from protocol.epochs.digests import FENCES_PREFIX, fence_key
from protocol.errors import ObjectMissing, SnapshotError
from protocol.limits import KIB, SUSPECT_NS

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.machine.events import EnterTopology
    from participant.runtime.network.connection.client import Control
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.shared.core import Core
    from protocol.control.messages import Registered
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")

_KEEP_SHARE: Final = 0.55
"""While calls are under way, the lease is renewed after this part of its length."""
_LEADER_SECONDS: Final = 0.25
"""The store is read if the leader has not answered after so long."""
_STORE_SECONDS: Final = 0.75
"""Then both are asked again after so long. Together that is less than what is left of a lease at its renewal."""
_CONFIRM_SECONDS: Final = 2.0
"""A client's request waits so long for the store. Then it is sent to the coordinators."""


class LeaseKeeper(Part):
    def __init__(self, core: Core, *, control: Control, store: ObjectStore, shared_log: LocalFolder | None) -> None:
        self._core = core
        self._control = control
        self._store = store
        self._now = core.clock.now
        self.lease = EffectLease()
        self.guard = GuardLink(core, control)
        """The leader's word on named tokens, which runs out like a lease."""
        self.calls = 0
        """Calls of steps that are under way. The lease is kept for them, since some may still wait for a thread."""
        self._shared_log = shared_log
        self._ticket = ""
        """Of the agents that have come here last."""
        self._timer: asyncio.TimerHandle | None = None
        self._news = asyncio.Event()
        self._renewing = self._reading = False
        self._waiting = 0
        self._trouble = ""
        """Why the store has not renewed the lease."""
        self._said = ""
        self._asked_at = self._read_at = -1
        self._leader_due: int | None = None
        """Until when `confirm` waits for the leader's answer; None: none is owed."""

    # --- for steps and outputs ----------------------------------------------------------------------------------------

    def holds(self) -> bool:
        """See `EffectLease.holds`. Any thread may ask."""
        return self.lease.rule == "none" or self.lease.holds(self._now())

    def use(self) -> bool:
        """As `holds`. A lease that is half over is renewed meanwhile."""
        if self.lease.rule == "none":
            return True  # each step asks several times, and this needs no clock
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
                await self._news.wait()
        finally:
            self._waiting -= 1

    async def wait_vouched(self) -> None:
        """Return at a moment at which the leader has not given this session up."""
        while not self.lease.is_vouched(now := self._now()):
            self._ask_leader(now)
            await self._until(lambda: self.lease.is_vouched(self._now()), _LEADER_SECONDS)

    async def outwait_others(self, *, moved: bool) -> None:
        """Wait until a former host cannot begin a step any more. See `EffectLease.others_left_ns`."""
        if left_ns := self.lease.others_left_ns(self._now(), moved=moved):
            await asyncio.sleep(left_ns / 1e9)

    # --- for requests that come straight from clients -----------------------------------------------------------------

    async def confirm(self) -> bool:
        """Whether the agents here are still this participant's. See `EffectLease.was_current`.

        While the leader answers, this waits for nothing. Otherwise all who wait share the next read of the store.
        """
        lease, since, incarnation = self.lease, self._now(), self._core.machine.incarnation
        if not lease.is_vouched(since + lease.vouch_ns // 2):
            self._ask_leader(since)
        elif not lease.is_superseded(incarnation):
            return True
        is_current = partial(lease.was_current, since, incarnation)
        if is_current() or await self._until(is_current, ((self._leader_due or since) - since) / 1e9):
            return True

        def has_outcome() -> bool:
            if is_current() or lease.is_superseded(incarnation) or self._core.lifetime.closed:
                return True
            if not self._reading and self._read_at < since:
                self._begin_to_read()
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

    def told(self, message: Registered | LeaseRenewed) -> None:
        """The current leader has said which rule holds, and perhaps renewed the lease."""
        self.lease.rule = message.lease_rule
        self._leader_due = None
        if not isinstance(message, LeaseRenewed):
            self.lease.vouch_ns = min(SUSPECT_NS, message.lease_ns)
            self.lease.brief = bool(message.brief_lease)
        elif message.asked_at is not None:
            self.lease.vouched(message.asked_at)
        self._changed()

    def entered(self, effect: EnterTopology) -> None:
        if effect.first:
            self.lease.began(self._now(), self._core.machine.incarnation)
        if self._shared_log is not None and (member := effect.topology.member(self._core.id)) is not None:
            if member.resumed != self._ticket or (effect.first and effect.resumed):
                self.lease.came(self._now())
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
        """Ask until the lease is fresh, or nobody waits for it any more."""
        core = self._core
        try:
            while not core.lifetime.closed:
                asked = RenewLease(session=core.machine.session, asked_at=self._now())
                if self._control.send(asked) and await self._until(self._is_fresh, _LEADER_SECONDS):
                    return
                if not self._reading and not self._is_superseded():  # one at a time, since the store may hang
                    self._begin_to_read()
                if await self._until(self._has_outcome, _STORE_SECONDS) and self._is_fresh():
                    return
                self.lease.unanswered(self._now(), core.machine.incarnation)
                self._changed()
                if self._is_fresh() or not self._waiting:
                    return
                self._say_why()
        finally:
            self._renewing = False
            self.stop()
            if not core.lifetime.closed:
                seconds = _KEEP_SHARE * self.lease.length_ns / 1e9
                self._timer = asyncio.get_running_loop().call_later(seconds, self._keep_for_calls)

    def _keep_for_calls(self) -> None:
        if self.calls and not self._core.lifetime.closed:
            self.use()

    def _is_fresh(self) -> bool:
        return self.lease.is_fresh(self._now())

    def _is_superseded(self) -> bool:
        return self.lease.is_superseded(self._core.machine.incarnation)

    def _has_outcome(self) -> bool:
        """A lenient lease need not wait out the time of a store that has failed."""
        lenient = self.lease.rule == "lenient" and not self._is_superseded()
        return self._is_fresh() or (lenient and not self._reading)

    async def _until(self, condition: Callable[[], bool], seconds: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    await self._news.wait()
        return condition()

    def _begin_to_read(self) -> None:
        self._reading, self._trouble, self._read_at = True, "it does not answer", self._now()
        self._core.tasks.spawn(self._read_fence(), name="read the fence")

    async def _read_fence(self) -> None:
        asked_at, incarnation = self._now(), self._core.machine.incarnation
        try:
            raised = await in_thread(is_fenced, self._store, incarnation) or await self._is_replaced()
        except (SnapshotError, OSError) as error:
            self._trouble = str(error)
        else:
            self.lease.fence_read(asked_at, incarnation, raised=raised)
        self._reading = False
        self._changed()

    async def _is_replaced(self) -> bool:
        """Whether a later session writes the shared log. Its agents run nowhere else before that."""
        writer = None if self._shared_log is None else await in_thread(self._shared_log.highest)
        return writer is not None and writer.session > self._core.machine.session

    def _changed(self) -> None:
        if self._said and self.holds():
            self._said = ""
            log.warning("%s has its lease again, so its steps go on", self._core.id)
        self._news.set()
        self._news.clear()

    def _say_why(self) -> None:
        if self._is_superseded():
            why = "the store shows that the cluster has gone back since, perhaps without this participant"
            why += "" if self._shared_log is None else "; or its log shows that another host has gone on from it"
        else:
            why = "the store cannot be read, so its agents may have gone to another participant"
        if why != self._said:
            self._said = why
            log.warning(
                "%s begins no step that must not be repeated until it reaches the coordinators: %s%s",
                self._core.id,
                why,
                "" if self._is_superseded() else f" ({self._trouble})",
            )


def is_fenced(store: ObjectStore, incarnation: int) -> bool:
    """Whether the store has the fence of a later incarnation. Blocks.

    Raises:
        StoreError: The store cannot tell.
    """
    # A listing may lag, so the next fence is also asked for by its name. That alone is not enough: a rollback may have been
    # superseded before it raised its fence, and the collector deletes old fences.
    own = fence_key(incarnation)
    if any(len(key) == len(own) and key > own for key in store.list(FENCES_PREFIX)):
        return True
    try:
        store.get(fence_key(incarnation + 1), size_max=4 * KIB)
    except ObjectMissing:
        return False
    return True
