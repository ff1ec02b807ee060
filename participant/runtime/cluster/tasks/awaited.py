"""Describes what an agent's turn waits for and until when, for the status of its task."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.runtime.execution.scheduling.suspension import awaited_messages, durable_timeouts
from protocol.control.tasks import TaskWait
from protocol.limits import REASON_CHARS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from participant.agents.failures.policies import Retrying
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.calls.calls import CallRunner
    from protocol.epochs.sleeping_turns import SleepingTurn


class Awaited:
    """Reads the waits of one participant's turns. Questions and limits are reported separately."""

    def __init__(self, calls: CallRunner) -> None:
        self._calls = calls

    def in_memory(self, host: AgentHost) -> Iterator[TaskWait]:
        """The waits of a turn that is running or suspended."""
        if host.suspended_turn is not None:
            yield from self.asleep(host.id, host.suspended_turn)
        elif host.turn is not None:
            context = host.turn.context
            messages = awaited_messages(host)
            deadlines = [end for end in self._calls.sleeps.deadlines(context) if end is not None]
            if messages or deadlines:
                deadlines += durable_timeouts(context)
            yield from self._timed(host.id, messages, min(deadlines, default=None))
            for reason, due in () if context.calls is None else context.calls.next_attempts.values():
                yield TaskWait(host.id, "step", reason, self._wall_ms(due))
            yield from (TaskWait(host.id, "call", target) for target in self._calls.callees(host.id))

    def asleep(self, agent: str, turn: SleepingTurn) -> Iterator[TaskWait]:
        """The waits of a suspended turn."""
        # With an open call, `until` may be only the time of the next search for a cycle.
        has_deadline = turn.sleeps and not turn.calls
        yield from self._timed(agent, turn.receives, turn.until if has_deadline else None)
        yield from (TaskWait(agent, "call", target) for _, _, target, _ in turn.calls)

    def retry(self, retrying: Retrying, reason: str) -> TaskWait:
        """The wait between two attempts."""
        return TaskWait(retrying.agent, "retry", reason, self._wall_ms(retrying.at))

    def hold(self, host: AgentHost) -> TaskWait:
        """The wait for another version of the code."""
        return TaskWait(host.id, "code", host.hold_reason[:REASON_CHARS_MAX])

    def _timed(self, agent: str, messages: Sequence[str], deadline: int | None) -> Iterator[TaskWait]:
        until_ms = None if deadline is None else self._wall_ms(deadline)
        if messages:
            yield TaskWait(agent, "message", " | ".join(dict.fromkeys(messages)), until_ms)
        elif deadline is not None:
            yield TaskWait(agent, "sleep", "", until_ms)

    def _wall_ms(self, instant: int) -> int:
        return (self._calls.time_of_day() + instant - self._calls.instant()) // 1_000_000
