"""Holds the messages that need another version of the application's code (`participant.agents.versions.policy`).

A held message stays at the head of its mailbox. So it keeps its order, is part of every epoch, and moves with its
agent. Nothing about the hold is stored: the agent's next worker decides again.
"""

from __future__ import annotations

import logging
from functools import cached_property
from itertools import takewhile
from typing import TYPE_CHECKING

from participant.agents.scheduling.timers import is_tick
from participant.agents.versions.policy import Hold
from participant.runtime.base.part import Part
from protocol.control.alerts import HELD_MESSAGE, Alert, one_line
from protocol.ids import Instant

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.agents.versions.policy import MessageVersions, Mismatch
    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.workflows.workflow_holds import WorkflowHolds
    from protocol.calls import LetterCause
    from protocol.control.catalogs import CatalogStatus
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant")


class HeldMessages(Part):
    """Checks each message while code versions are mixed, and rechecks held ones when the versions change."""

    def __init__(
        self,
        versions: MessageVersions,
        scheduler: TurnScheduler,
        clock: Clock,
        set_aside: Callable[[AgentHost, Envelope, str, LetterCause], None],
    ) -> None:
        self._versions = versions
        self._scheduler = scheduler
        self._clock = clock
        self._timer: Cancellable | None = None
        self._logged_types: set[str] = set()
        self._set_aside = set_aside
        self._has_workflows = False
        scheduler.workflow_holds = lambda: self._workflows
        if versions.workflows:
            scheduler.workflow_holds()  # their first messages are checked before any of them runs

    @cached_property
    def _workflows(self) -> WorkflowHolds:
        from participant.runtime.execution.workflows.workflow_holds import WorkflowHolds

        self._has_workflows = True
        self._scheduler.bursts.check_version = self._admit
        return WorkflowHolds(self._versions, self._scheduler, self._hold, self._set_aside)

    @property
    def _may_hold(self) -> bool:
        return self._versions.mixed or self._has_workflows

    def update(self, catalogs: Sequence[CatalogStatus]) -> None:
        """Apply the leader's catalogs, which list the message types that each deployed version can read."""
        self._versions.update(catalogs, self._clock.now())
        self._versions_changed()

    def _expire(self) -> None:
        self._versions.expire(self._clock.now())
        self._versions_changed()

    def _versions_changed(self) -> None:
        self.stop()
        expiry = self._versions.next_expiry
        if expiry is not None:
            self._timer = self._clock.call_at(Instant(expiry), self._expire)
        self._logged_types.clear()
        self._scheduler.bursts.check_version = self._admit if self._may_hold else None
        for host in self._scheduler.needing_attention():
            if host.version_hold is not None:
                host.version_hold = None
                if host.on_arrival is not None:
                    host.on_arrival()  # its ``receive`` decides again
                if self._scheduler.running:
                    self._scheduler.reschedule(host.id)

    def _admit(self, host: AgentHost) -> bool:
        """Whether the next message may get a turn. If not, it is now held or refused."""
        if host.agent.__cleancut_fallback__:
            return host.in_lifecycle_turn or is_tick(host.mailbox[0][0]) or self._workflows.admit(host)
        if host.version_hold is not None and host.version_hold.stops_replay:
            if self._workflows.stays_held(host):
                return False
            host.version_hold = None
        mismatch = self._check(host) if self._versions.mixed else None
        if mismatch is not None and host.version_hold is None:
            self._scheduler.refuse(host, *self._versions.refusal(host.mailbox[0][0], mismatch))
        return mismatch is None

    def _check(self, host: AgentHost) -> Mismatch | None:
        """Return why the next message cannot be handled here.

        Sets `AgentHost.version_hold` unless it is to be dead-lettered.
        """
        message = host.mailbox[0][0]
        hold = host.version_hold
        host.version_hold = None
        if is_tick(message):
            return None  # it only sets timers, and reaches no handler
        if hold is None or hold.message is not message:
            mismatch = self._versions.mismatch(host.id, message.type, message.version, message.body)
            if mismatch is None:
                return None
            hold = Hold(message, mismatch, last_checked=message)
        newest_first = (later for later, _ in reversed(host.mailbox))
        unchecked = takewhile(lambda later: later is not hold.last_checked, newest_first)
        if hold.mismatch.in_rollout or not self._versions.blocks_work(message, unchecked):
            self._hold(host, hold._replace(last_checked=host.mailbox[-1][0]))
        return hold.mismatch

    def _hold(self, host: AgentHost, hold: Hold) -> None:
        host.version_hold = hold
        self._scheduler.queue.flag(host)
        if hold.message.type not in self._logged_types:
            self._logged_types.add(hold.message.type)
            log.warning("agent %s is waiting for compatible code: %s", host.id, one_line(hold.mismatch.reason))

    def alerts(self) -> Iterator[Alert]:
        if not self._may_hold:
            return
        for host in self._scheduler.needing_attention():
            if host.hold_reason and (hold := host.version_hold) is not None:
                # The alert's hint names the commands for an edit.
                detail = hold.mismatch.problem if hold.mismatch.edited_version else host.hold_reason
                yield Alert(kind=HELD_MESSAGE, agent=host.id, detail=detail)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
