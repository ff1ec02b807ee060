"""Calls from outside that have their reply although no committed epoch has their turn. Pure.

With durability ``turn`` a reply leaves as soon as the log of turns has it. A takeover takes everybody back to an epoch, so
these calls are handled again, and may get another reply. Each participant notes its own. The leader notes those that pass
through its API or that a host tells it of, and speaks for processes that are gone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from protocol.control.alerts import UNDONE_CALLS, Alert, one_line
from protocol.limits import ANSWERED_CALLS_MAX, UNDONE_CALLS_ALERT_NS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from protocol.restore.ancestry import Ancestry


class AnsweredCall(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One call whose reply has left. There are many, so the garbage collector does not look at them."""

    participant: str
    session: int
    incarnation: int
    after: int
    """Its turn ended after the cut of this epoch, so only later ones have it."""
    agent: str
    name: str
    """Its token. Without one, the id of its message."""


class AnsweredCalls:
    """Those that a rollback would undo, and those that rollbacks have undone lately."""

    def __init__(self) -> None:
        self.unsaved: dict[bytes, AnsweredCall] = {}
        """By the id of the call's message."""
        self._undone: list[tuple[int, AnsweredCall]] = []
        """Each with the end of its alert."""
        self._alerts: list[Alert] | None = None
        self._settled = (0, 0)

    def add(self, message: bytes, call: AnsweredCall) -> None:
        """A reply has left, perhaps not for the first time."""
        if len(self.unsaved) < ANSWERED_CALLS_MAX:
            self.unsaved.setdefault(message, call)
        incarnation, committed = self._settled
        if call.incarnation < incarnation or call.after < committed:
            self._settled = (0, 0)  # it was overtaken on its way

    def settle(self, ancestry: Ancestry, committed: int, now: int) -> list[AnsweredCall]:
        """Forget the calls that an epoch has. Returns those that a rollback has undone since this was last asked.

        Args:
            ancestry: Of the current incarnation.
            committed: The epoch to which a rollback would go now; 0: none, or not known.
            now: Instant.
        """
        if self._settled == (ancestry.incarnation, committed):
            return []
        self._settled = ancestry.incarnation, committed
        undone = [each for each in self.unsaved.values() if ancestry.undone(each.incarnation, each.after)]
        self.unsaved = {
            message: each
            for message, each in self.unsaved.items()
            if each.incarnation >= ancestry.incarnation and each.after >= committed
        }
        self.add_undone(undone, now)
        return undone

    def add_undone(self, calls: Sequence[AnsweredCall], now: int) -> None:
        """A rollback has undone these calls."""
        self._undone += ((now + UNDONE_CALLS_ALERT_NS, each) for each in calls)
        del self._undone[:-ANSWERED_CALLS_MAX]
        if calls:
            self._alerts = None

    def undone(self, now: int) -> list[AnsweredCall]:
        """The calls whose alert lasts."""
        if self._undone and self._undone[0][0] <= now:
            self._undone, self._alerts = [each for each in self._undone if each[0] > now], None
        return [call for _, call in self._undone]

    def alerts(self, now: int) -> list[Alert]:
        """The alerts about these calls. They are kept, since each heartbeat asks."""
        if self._alerts is None or (self._undone and self._undone[0][0] <= now):
            self._alerts = undone_alerts(self.undone(now))
        return self._alerts


def names_by_agent(calls: Iterable[AnsweredCall]) -> dict[str, list[str]]:
    """Agent -> the names of its calls."""
    found: dict[str, list[str]] = {}
    for call in calls:
        found.setdefault(call.agent, []).append(call.name)
    return found


def undone_alerts(calls: Iterable[AnsweredCall]) -> list[Alert]:
    """One alert for each agent."""
    return [
        Alert(kind=UNDONE_CALLS, agent=agent, count=len(names), detail=one_line(f"tokens {', '.join(names[:200])}"))
        for agent, names in names_by_agent(calls).items()
    ]


def undone_lines(calls: Iterable[AnsweredCall]) -> list[str]:
    """Lines for the log, which name all of them."""
    return [
        f"a rollback has undone answered calls to {agent}, so these tokens may get another reply: {names[at : at + 100]!r}"
        for agent, names in names_by_agent(calls).items()
        for at in range(0, len(names), 100)
    ]
