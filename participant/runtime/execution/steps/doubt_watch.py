"""Raises an alert for each step in doubt on which no turn is parked. Heartbeats list the parked turns themselves.

A handler may have caught the step's error, or its message may have become a dead letter. A turn is parked on one step,
though a crash may have interrupted several. Only the effect ledger knows of such steps. It is read in the background,
so that a heartbeat never waits for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import decode_traits
from participant.agents.steps.interrupted import may_need_settling, resumable_tools, retries_by_itself
from participant.effects.entries import Entry, Kind, State, shown_call
from protocol.control.alerts import STEP_IN_DOUBT, Alert

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Iterator

    from participant.agents.hosting.host import AgentHost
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
        self._their_hosts: list[AgentHost] = []
        """The resident agents that have one of the alerts."""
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
        # A turn moves on to its next step in doubt as soon as one is settled. That step must not count twice.
        for token in _parked_on(self._their_hosts):
            self._alerts.pop(token, None)
        return list(self._alerts.values())

    async def _read(self) -> None:
        began = self._ledger.now()
        try:
            entries = await self._ledger.ask(lambda: self._ledger.backend.entries((State.CLAIMED,)))
            unfinished = [entry for entry in entries if entry.kind is Kind.STEP and self._is_interrupted(entry)]
            stopped = _stopped_turns(self._hosts) if unfinished else set()
            resumable = resumable_tools(steps_begun(entries, self._hosts), entries) if unfinished else set()
            steps = [step for step in unfinished if _needs_person(step, stopped, resumable)]
            harmless = await self._ledger.tools_needing_no_decision(steps)
        finally:
            self._is_reading = False
        self._not_before = began + min(_PAUSE_FACTOR * (self._ledger.now() - began), 30 * _WHILE_LISTED_NS)
        steps = [step for step in steps if step.token not in harmless]
        agents = {step.agent for step in steps}
        self._their_hosts = [host for host in self._hosts if host.id in agents] if agents else []
        parked = _parked_on(self._their_hosts)
        self._alerts = {step.token: _alert(step) for step in steps if step.token not in parked}
        if steps:
            self.check_soon(_WHILE_LISTED_NS)


def steps_begun(entries: list[Entry], resident: Iterable[AgentHost]) -> Iterator[str]:
    """Yield the names of these steps, and of the other steps in the turns of unfinished ones."""
    yield from (entry.name for entry in entries)
    hosts: dict[str, AgentHost] = {host.id: host for host in resident}
    for agent, turn in {(entry.agent, entry.message_id) for entry in entries if not entry.ended}:
        if agent not in hosts:
            continue
        host = hosts[agent]
        yield from (step.name for step in host.journals.get(turn, {}).values())
        if host.undone_effects is not None:
            yield from (entry.name for entry in host.undone_effects.of_turn(turn))


def _parked_on(hosts: Iterable[AgentHost]) -> set[str]:
    return {host.parked.token for host in hosts if host.parked is not None}


def _stopped_turns(hosts: Iterable[AgentHost]) -> set[bytes]:
    return {host.mailbox[0][0].turn_id for host in hosts if host.stopped and host.mailbox}


def _needs_person(step: Entry, stopped_turns: set[bytes], resumable: set[str]) -> bool:
    if retries_by_itself(step, resumable):
        # Nothing repeats a side effect of a turn that has stopped its agent.
        return step.message_id in stopped_turns and may_need_settling(step, resumable)
    return not (step.traits and decode_traits(step.traits).harmless)


def _alert(step: Entry) -> Alert:
    detail = f"{step.token} {shown_call(step.name, step.shown)}"
    return Alert(kind=STEP_IN_DOUBT, agent=step.agent, name=step.token, detail=detail)
