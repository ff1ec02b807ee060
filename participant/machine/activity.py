"""Reports a participant's activity to the leader, which uses it to decide when to start an epoch. No I/O.

A report says whether anything changed since the last cut, and whether a trigger of the epoch policy has fired.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from protocol.control.messages import Activity

if TYPE_CHECKING:
    from protocol.control.triggers import Triggers


class Counts(NamedTuple):
    """Counters of one process. They only grow."""

    turns: int = 0
    bytes: int = 0
    outputs: int = 0
    """Outputs that are held until an epoch commits."""


class ActivityMeter:
    """Compares the counters with those of the newest cut that is committed or may still be."""

    def __init__(self) -> None:
        self.triggers: Triggers | None = None
        """None: the leader wants no reports."""
        self._cuts: dict[int, Counts] = {0: Counts()}
        self._outputs_since: int | None = None
        self._last_report: Activity | None = None

    def watch(self, triggers: Triggers | None) -> None:
        """Set the triggers and force the next report, since a new leader may not have the previous one."""
        self.triggers = triggers
        self._last_report = None

    def cut(self, epoch: int, counts: Counts) -> None:
        """The agents are recorded for an epoch."""
        self._cuts[epoch] = counts
        self._outputs_since = None

    def committed(self, epoch: int) -> None:
        """Discard the counters of cuts before this committed epoch."""
        if epoch in self._cuts:
            self._cuts = {number: counts for number, counts in self._cuts.items() if number >= epoch}

    def dropped(self, epoch: int) -> None:
        """An epoch has failed, so what it held counts again."""
        if epoch > min(self._cuts):
            self._cuts.pop(epoch, None)

    def halt(self, counts: Counts) -> None:
        """A rollback undoes what was counted."""
        self._cuts = {0: counts}
        self._outputs_since = None

    @property
    def next_poll_at(self) -> int | None:
        """When the output wait trigger fires, or None if no timer is needed."""
        if (
            self.triggers is None
            or self._outputs_since is None
            or (self._last_report is not None and self._last_report.due)
        ):
            return None
        return self._outputs_since + self.triggers.output_wait_ns

    def poll(self, session: int, counts: Counts, now: int) -> Activity | None:
        """Return the report to send, or None if it is unchanged or reports are disabled."""
        if self.triggers is None:
            return None
        epoch = max(self._cuts)
        base = self._cuts[epoch]
        due = self._due(self.triggers, base, counts, now)
        report = Activity(session=session, epoch=epoch, changed=counts != base, due=due)
        if report == self._last_report:
            return None
        self._last_report = report
        return report

    def _due(self, limits: Triggers, base: Counts, counts: Counts, now: int) -> str:
        if not limits.output_wait_ns or counts.outputs == base.outputs:
            self._outputs_since = None
        elif self._outputs_since is None:
            self._outputs_since = now
        elif now >= self._outputs_since + limits.output_wait_ns:
            return "outputs wait"
        if 0 < limits.turns <= counts.turns - base.turns:
            return f"{limits.turns:,} turns"
        if 0 < limits.bytes <= counts.bytes - base.bytes:
            return f"{limits.bytes:,} bytes of messages"
        return ""
