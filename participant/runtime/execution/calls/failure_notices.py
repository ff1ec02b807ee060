"""Tells a caller what has become of a request whose turn has failed.

A reply leaves when its turn commits. A failed turn sends nothing, so without these notices its caller would only time
out, and never learn why.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.calls.answers import signal
from participant.agents.hosting.host import AgentHost
from participant.agents.replay import before_commit
from participant.runtime.execution.calls.call_environment import CallEnvironment
from participant.runtime.execution.calls.call_writer import CallWriter
from protocol.calls import (
    ANSWER_TYPE,
    FAILING_TYPE,
    Answer,
)
from protocol.control.alerts import one_line
from protocol.envelope import OUTSIDE, Envelope
from protocol.limits import (
    REASON_CHARS_MAX,
)

if TYPE_CHECKING:
    from participant.agents.failures.policies import DeadLettered
    from protocol.epochs.dead_letters import Letter


class FailureNotices:
    """Sends the notices of one participant's agents."""

    def __init__(self, environment: CallEnvironment, writer: CallWriter) -> None:
        self._environment = environment
        self._writer = writer

    def to_retry(self, request: Envelope, reason: str) -> None:
        """Report a failed attempt to the caller, so that a later `CallTimeout` can name the cause."""
        if not request.is_call:
            return
        reason = one_line(reason, REASON_CHARS_MAX)
        if request.source == OUTSIDE:
            self._environment.failing(request.id, reason)
        elif self._environment.is_reachable(request.source):
            self._writer.send_signal(
                request.target, request.source, FAILING_TYPE, Answer(request.id, request.type, reason=reason)
            )

    def retrying(self, request: Envelope) -> None:
        """Tell a parent that its failed child is being retried, so that its next wait lasts until the new outcome."""
        if request.is_child_start:
            self._writer.send_signal(request.target, request.source, ANSWER_TYPE, Answer(request.id, request.type))

    def dead_lettered(self, host: AgentHost, letter: DeadLettered) -> None:
        """Notify the caller that its request has become a dead letter."""
        request = letter.message
        if request.source == OUTSIDE:
            self._environment.ended(request.id)
            return
        reason = one_line(letter.reason, REASON_CHARS_MAX)
        answer = Answer(
            request.id, request.type, reason=reason, incurable=letter.is_incurable, stored_cause=letter.cause
        )
        kind = FAILING_TYPE if letter.cause == "awaits-code" else ANSWER_TYPE
        self._writer.write(host, None, [signal(host.id, request.source, kind, answer)])

    def dropping(self, host: AgentHost, letter: Letter) -> None:
        """Tell a calling agent that an operator drops the dead letter of its request, so that no retry will answer."""
        request = letter.message
        if not request.is_call or request.source == OUTSIDE or request.target != host.id:
            return
        inherited = next((step for step in letter.steps if step.position == before_commit.BEFORE_COMMIT), None)
        answer = Answer(
            request.id,
            request.type,
            reason=one_line(letter.reason, REASON_CHARS_MAX),
            changed=before_commit.from_entry(inherited).has_changes,
            dropped=True,
        )
        self._writer.send_signal(request.target, request.source, ANSWER_TYPE, answer)
