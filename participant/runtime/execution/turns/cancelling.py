"""Carries out orders to cancel (`participant.agents.hosting.cancelling`).

A marked message leaves its mailbox at once if no turn has done anything for it. Otherwise its handler gets the
cancellation (`participant.runtime.execution.replay.cancellation`). To the log of turns, a cancelled message is a turn that has
changed nothing, and has sent only the answer to its caller. So is a message that its handler has rejected.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from participant.agents.calls.answers import rejection, rejection_in, signal
from participant.agents.hosting.cancelling import has_tidied_up, is_due, later_turns, mark_of, why_left_out
from participant.agents.hosting.turn import TurnResult
from participant.logs.turns.writer import Committed
from participant.runtime.execution.replay.run import run_of
from protocol.calls import ANSWER_TYPE, CANCELLED, REJECTED, Answer
from protocol.envelope import OUTSIDE
from protocol.errors import describe

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.calls.errors import Rejected
    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn
    from participant.machine.events import Delivery
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turns.blocking import BlockingTurns
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep

log = logging.getLogger("cleancut.participant.turns")


class Cancelling:
    """The cancelled messages of one participant.

    Args:
        steps: None: there is no effect ledger.
        threads: Runs blocking handlers.
        ended: Learns of a message that has left its mailbox, and of its size.
    """

    def __init__(
        self, steps: StepRunner | None, threads: BlockingTurns, ended: Callable[[Committed, int], None]
    ) -> None:
        self._steps = steps
        self._threads = threads
        self._ended = ended
        self.marked: dict[AgentHost, None] = {}
        """Agents for which `sweep` is due."""
        self.count = self.rejected = 0

    def ordered(self, host: AgentHost) -> None:
        """An agent has taken an order. The machine may be within a step, so nothing is sent here."""
        self.marked[host] = None
        if host.turn is not None and is_due(host, host.turn.envelope):
            self._cancel(host.turn)

    def begins(self, turn: Turn) -> None:
        """A turn is about to start, has got its task, or follows a commit.

        Raises:
            asyncio.CancelledError: Its message is marked, and its handler has no wait at which it could learn that.
        """
        if is_due(cast("AgentHost", turn.context.host), turn.envelope):
            self._cancel(turn)
            if not turn.may_await and turn.task is None:
                raise asyncio.CancelledError

    @staticmethod
    def _cancel(turn: Turn) -> None:
        run = run_of(turn.context)
        if turn.task is not None:
            run.order.add_task(turn.task)
            # The trail may go on behind a question that is open again, and nobody is going to answer that.
            run.order.insists &= not cast("AgentHost", turn.context.host).questions
        run.cancel()

    def interrupt(self, context: Context) -> None:
        """Raise `asyncio.CancelledError` in a handler, and withdraw its questions."""
        host, run = cast("AgentHost", context.host), run_of(context)
        # If an earlier run has tidied up, the open questions may be of that. The others end with the waits for them.
        if run.cancellation is not None and not run.cancellation.was_seen:
            self._withdraw(host, context.turn_id)
        assert host.turn is not None and host.turn.task is not None, "it waits"  # noqa: PT018 - no test
        if not self._threads.interrupt(host, run.order.strands):
            host.turn.task.cancel()

    def _withdraw(self, host: AgentHost, turn: bytes) -> None:
        if self._steps is not None:
            self._steps.questions.withdraw_all(host, turn, self._steps.trails.earlier(host, turn) or ())

    def sweep(self, host: AgentHost) -> None:
        """Drop the marked messages that wait, or let them go on if their handlers may want to tidy up."""
        if host.stored is not None or host.beginning or host.lacks_code:
            return  # they are looked at when their turn comes
        running = None if host.turn is None else host.turn.envelope.id
        if running is None and host.mailbox and mark_of(host, host.mailbox[0][0]):
            host.parked, host.wait_until = None, 0
        marked = [each for each in host.unhandled() if each[0].id != running and mark_of(host, each[0])]
        host.retries.end_pauses_of({message.id for message, _ in marked})
        if host.undo is not None and not host.dead and host.mailbox and mark_of(host, host.mailbox[0][0]):
            return  # each gets its record for undo when it comes to the head
        failed = {message.id for message, _ in host.retries.failed()}
        self.drop(host, [each for each in marked if each[0].id not in failed and self.has_run(host, each[0]) is False])

    def has_run(self, host: AgentHost, message: Envelope) -> bool | None:
        """Whether a turn has left anything of a marked message to tidy up; None: the effect ledger is still being read."""
        turn = message.turn_id
        asks = any(each.message_id == turn for each in host.questions.values())
        has_committed = message.commits and not has_tidied_up(host, message)
        if asks or len(host.journals[turn]) > 1 or has_committed or not is_due(host, message):
            return True
        if self._steps is None:
            return False
        earlier = self._steps.trails.earlier
        if (own := earlier(host, turn)) is None:
            return None
        return bool(own) or any(earlier(host, later) for later in later_turns(host, message))

    def drop(self, host: AgentHost, messages: list[Delivery]) -> None:
        """End messages that are marked or left out, and that no turn runs for."""
        gone = {message.id for message, _ in messages}
        if first := len(gone) == 1 and bool(host.mailbox) and host.mailbox[0][0].id in gone:
            host.mailbox.popleft()
        elif gone:
            others = [each for each in host.mailbox if each[0].id not in gone]
            host.mailbox.clear()
            host.mailbox.extend(others)
            host.retries.discard(gone)
        for each in messages:
            self._end(host, each, tuple(host.journals.get(each[0].turn_id, {}).values()), first=first)

    def ends(self, turn: Turn, error: BaseException | None) -> bool:
        """Undo a cancelled turn whose handler has raised this, or has returned (None).

        Returns:
            False if the turn is to end as any other: it is not cancelled, or its handler has tidied up, or has failed to.
        """
        context, run = turn.context, run_of(turn.context)
        host, cancellation = cast("AgentHost", context.host), run.cancellation
        if cancellation is None or (error is None and cancellation.seen):
            return False
        parks = context.calls is not None and context.calls.parking is not None
        # An earlier run may have begun to tidy up, while this one is parked before the first call of that.
        tidies_up = cancellation.tidies_up or (parks and cancellation.was_seen and run.is_behind())
        if (parks or isinstance(error, Exception)) and (tidies_up or run.has_come_further()):
            return False
        try:
            host.state.rollback()
        except Exception:  # noqa: BLE001 - a user's restore(): `Turn.rollback` stops the agent
            return False
        if not cancellation.seen and ((parks and cancellation.came_late) or run.cancel_earlier()):
            # The handler has ended before the cancellation reached it. The next run gets it in place of what has parked
            # this one, or at its last wait.
            turn.abandon()
            return True
        if cancellation.seen and isinstance(error, Exception):
            log.warning("agent %s: %s was cancelled, and raised %s", host.id, turn.handler_name, describe(error))
        self._end_turn(host, turn)
        return True

    def rejects(self, turn: Turn, error: BaseException) -> bool:
        """Undo a turn whose handler has raised `Rejected`. Returns False if the turn is to fail as any other."""
        host, calls, rejected = cast("AgentHost", turn.context.host), turn.context.calls, rejection_in(error)
        # An agent cannot go on without its `on_start`.
        if rejected is None or host.beginning or (calls is not None and calls.parking is not None):
            return False
        try:
            host.state.rollback()
        except Exception:  # noqa: BLE001 - a user's restore(): `Turn.rollback` stops the agent
            return False
        if not turn.envelope.is_call:
            log.warning(
                "agent %s: %s has rejected a message that no caller waits for: %s",
                host.id,
                turn.handler_name,
                describe(rejected),
            )
        self._end_turn(host, turn, rejected)
        return True

    def _end_turn(self, host: AgentHost, turn: Turn, rejected: Rejected | None = None) -> None:
        from participant.runtime.execution.turns import retryable

        context, steps = turn.context, turn.steps_for_log()
        if host.undo is not None:
            host.undo.closing(context)
        retry_steps = None if rejected is None else retryable.journal_for_retry(host, turn)
        context.closed, host.turn = True, None
        if context.run is not None:
            self._withdraw(host, context.turn_id)
        host.end_calls(context, done=True)
        self._end(host, host.mailbox.popleft(), steps, rejected, retry_steps=retry_steps)

    def _end(
        self,
        host: AgentHost,
        delivery: Delivery,
        steps: tuple[FinishedStep, ...],
        rejected: Rejected | None = None,
        *,
        first: bool = True,
        retry_steps: tuple[FinishedStep, ...] | None = None,
    ) -> None:
        from participant.runtime.execution.turns import retryable

        message = delivery[0]
        host.forget_journal(message.turn_id)
        host.touch()
        if host.undone is not None:
            host.undone.turn_over(message.turn_id)
        sends, why = [], why_left_out(message)
        if message.is_call:
            target, to = (host.id, "") if message.source == OUTSIDE else (message.source, message.type)
            answer = (
                Answer(message.id, to, reason=why or CANCELLED) if rejected is None else rejection(message, rejected)
            )
            # A retry would not know of steps that the handler has taken after the retry point.
            if rejected is not None and (
                retry_steps is not None or (not steps and retryable.was_just_saved(host, message))
            ):
                answer = replace(answer, retryable=True)
            sends.append(signal(host.id, target, ANSWER_TYPE, answer))
        if rejected is None:
            self.count += 1
            log.info("agent %s: a message of type %a is %s", host.id, message.type, why or CANCELLED)
        else:
            self.rejected += 1
        if host.history is not None:
            outcome, reason = (CANCELLED, why) if rejected is None else (REJECTED, describe(rejected))
            host.history.ended(host, message, outcome, reason, message.attempts + 1, steps)
        result = TurnResult(sends, None, (), steps=steps, past=host.past, version=host.agent.state_version)
        if host.undo is not None and first:
            result = host.undo.ends(message, result)
        if retry_steps is not None:
            result = retryable.save_after_rollback(host, message, retry_steps, result)
        self._ended(Committed(message, message.attempts + 1, result), len(delivery[1]))
