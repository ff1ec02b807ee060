"""Raises an alert for each step in doubt on which no turn is parked. Heartbeats list the parked turns themselves.

A handler may have caught the step's error, or its message may have become a dead letter. Then only the effect ledger
knows of the step. It is read in the background, so that a heartbeat never waits for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import decode_traits
from participant.agents.steps.interrupted import retries_by_itself
from participant.effects.entries import Kind, State, shown_call
from protocol.control.alerts import STEP_IN_DOUBT, Alert

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Coroutine, Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.effects.entries import Entry
    from participant.runtime.execution.steps.ledger_client import LedgerClient

_SOON_NS: Final = 2_000_000_000
"""By then the next attempt has usually parked its turn."""
_WHILE_LISTED_NS: Final = 10_000_000_000
"""A step in a shared ledger may be settled through another participant."""
_PAUSE_FACTOR: Final = 100
"""The read also returns all open questions. With many, it may take 1 % of the time."""


class DoubtWatch:
    """Watches one participant's ledger.

    Args:
        ledger: The effect ledger.
        hosts: A live view of the resident agents.
        is_interrupted: Whether an unfinished step belongs to an agent here, and neither runs nor is suspended.
        spawn: Does something in the background.
    """

    def __init__(
        self,
        ledger: LedgerClient,
        hosts: Iterable[AgentHost],
        is_interrupted: Callable[[Entry], bool],
        spawn: Callable[[Coroutine[None, None, None]], object],
    ) -> None:
        self._ledger = ledger
        self._hosts = hosts
        self._is_interrupted = is_interrupted
        self._spawn = spawn
        self._alerts: dict[str, Alert] = {}
        self._read_at: int | None = None
        self._not_before = 0
        self._is_reading = False

    def check_soon(self, delay_ns: int = _SOON_NS) -> None:
        """Have the ledger read, because a step may have been left in doubt."""
        at = self._ledger.now() + delay_ns
        self._read_at = at if self._read_at is None else min(at, self._read_at)

    def settled(self, token: str) -> None:
        """End a step's alert."""
        self._alerts.pop(token, None)

    def alerts(self) -> list[Alert]:
        """Return the alerts of the last read, and start the next one if it is due."""
        is_due = self._read_at is not None and self._ledger.now() >= max(self._read_at, self._not_before)
        if is_due and not self._is_reading:
            self._read_at = None
            self._is_reading = True
            self._spawn(self._read())
        return list(self._alerts.values())

    async def _read(self) -> None:
        began = self._ledger.now()
        try:
            entries = await self._ledger.ask(lambda: self._ledger.backend.entries((State.CLAIMED,)))
            steps = [entry for entry in entries if _needs_person(entry) and self._is_interrupted(entry)]
            harmless = await self._ledger.tools_needing_no_decision(steps)
        finally:
            self._is_reading = False
        self._not_before = began + min(_PAUSE_FACTOR * (self._ledger.now() - began), 30 * _WHILE_LISTED_NS)
        steps = [step for step in steps if step.token not in harmless]
        failing = self._failing_turns() if steps else ()
        # Any other open turn is parked on its step, or is about to be.
        self._alerts = {
            step.token: _alert(step) for step in steps if step.closed_after >= 0 or step.message_id in failing
        }
        if steps:
            self.check_soon(_WHILE_LISTED_NS)

    def _failing_turns(self) -> Container[bytes]:
        hosts = [host for host in self._hosts if host.parked is None]
        stopped = (host.mailbox[0][0].turn_id for host in hosts if host.stopped and host.mailbox)
        return {*stopped, *(retry.message.turn_id for host in hosts for retry in host.retrying())}


def _needs_person(entry: Entry) -> bool:
    is_harmless = bool(entry.traits) and decode_traits(entry.traits).harmless
    return entry.kind is Kind.STEP and not (is_harmless or retries_by_itself(entry, set()))


def _alert(step: Entry) -> Alert:
    return Alert(kind=STEP_IN_DOUBT, agent=step.agent, detail=f"{step.token} {shown_call(step.name, step.shown)}")
