"""Tracks external calls that were answered before a committed epoch included their turn. No I/O.

With durability ``turn``, a reply is sent as soon as it is in the turn log. A takeover rolls the cluster back to an
epoch, so these calls are handled again and may get a different reply. Each participant tracks its own. The leader
tracks those that pass through its API or that hosts report, so that it can raise the alert for dead processes.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

import msgspec

from protocol.control.alerts import UNDONE_CALLS, Alert, one_line
from protocol.limits import ANSWERED_CALLS_MAX, UNDONE_CALLS_ALERT_NS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from protocol.restore.ancestry import Ancestry


class AnsweredCall(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A call whose reply was sent. There are many, so instances are not tracked by the garbage collector."""

    participant: str
    session: int
    incarnation: int
    after: int
    """Its turn ended after the cut of this epoch, so only later ones have it."""
    agent: str
    name: str
    """The idempotency key, or the message id if there is none."""


class AnsweredCalls:
    """The calls that a rollback would undo, and those that recent rollbacks have undone."""

    def __init__(self) -> None:
        self.unsaved: dict[bytes, AnsweredCall] = {}
        """By the id of the call's message."""
        self._undone: OrderedDict[tuple[str, str], tuple[int, AnsweredCall]] = OrderedDict()
        """(Agent, name) -> alert expiry time and call, in the order of expiry."""
        self._alerts: list[Alert] | None = None
        self._settled = (0, 0)

    def add(self, message: bytes, call: AnsweredCall) -> None:
        """Record that a reply was sent. Idempotent."""
        if len(self.unsaved) < ANSWERED_CALLS_MAX:
            self.unsaved.setdefault(message, call)
        incarnation, committed = self._settled
        if call.incarnation < incarnation or call.after < committed:
            self._settled = (0, 0)  # a late report: the next `settle` must check again

    def settle(self, ancestry: Ancestry, committed: int, now: int) -> list[AnsweredCall]:
        """Forget calls included in a committed epoch. Return those undone by a rollback since the last check.

        Args:
            ancestry: Of the current incarnation.
            committed: The epoch to which a rollback would go now; 0: none, or not known.
            now: Instant.
        """
        if self._settled == (ancestry.incarnation, committed):
            return []
        self._settled = ancestry.incarnation, committed
        undone = [call for call in self.unsaved.values() if ancestry.undone(call.incarnation, call.after)]
        self.unsaved = {
            message: call
            for message, call in self.unsaved.items()
            if call.incarnation >= ancestry.incarnation and call.after >= committed
        }
        self.add_undone(undone, now)
        return undone

    def add_undone(self, calls: Sequence[AnsweredCall], now: int) -> None:
        """A rollback has undone these calls. One that is already listed stays listed once, with the new expiry."""
        for call in calls:
            self._undone[call.agent, call.name] = now + UNDONE_CALLS_ALERT_NS, call
            self._undone.move_to_end((call.agent, call.name))
            if len(self._undone) > ANSWERED_CALLS_MAX:
                self._undone.popitem(last=False)
            self._alerts = None

    def undone(self, now: int) -> list[AnsweredCall]:
        """Return the undone calls whose alert has not expired."""
        self._expire(now)
        return [call for _, call in self._undone.values()]

    def _expire(self, now: int) -> None:
        while self._undone:
            expiry, _ = next(iter(self._undone.values()))
            if expiry > now:
                return
            self._undone.popitem(last=False)
            self._alerts = None

    def alerts(self, now: int) -> list[Alert]:
        """Return the alerts for undone calls. Cached, because every heartbeat needs them."""
        self._expire(now)
        if self._alerts is None:
            self._alerts = undone_alerts(self.undone(now))
        return self._alerts


def names_by_agent(calls: Iterable[AnsweredCall]) -> dict[str, list[str]]:
    """Agent -> the names of its calls."""
    names: dict[str, list[str]] = {}
    for call in calls:
        names.setdefault(call.agent, []).append(call.name)
    return names


def undone_alerts(calls: Iterable[AnsweredCall]) -> list[Alert]:
    """One alert for each agent."""
    return [
        Alert(kind=UNDONE_CALLS, agent=agent, count=len(names), detail=one_line(f"tokens {', '.join(names[:200])}"))
        for agent, names in names_by_agent(calls).items()
    ]


def undone_lines(calls: Iterable[AnsweredCall]) -> list[str]:
    """Return log lines that list every undone call."""
    return [
        f"a rollback has undone answered calls to {agent}, so these tokens may get another reply: "
        f"{names[at : at + 100]!r}"
        for agent, names in names_by_agent(calls).items()
        for at in range(0, len(names), 100)
    ]
