"""Holds a workflow whose edited waits are unproven. `edited_waits` has the rules.

Something *new* is a side effect, a question, a call, a send or a wait without a record, the cancellation of a child,
and the end of the function.

A new wait counts so that the hold comes at once, where ``cleancut check`` sees it, and not when that wait ends.
Code that an operator has accepted is never held.
"""

from __future__ import annotations

import asyncio  # noqa: TID251 - the only driver in this package
from typing import TYPE_CHECKING

from participant.agents.replay.history import LIMIT, ReplayEvent, is_about
from participant.effects.entries import Kind, intent_digest
from participant.legacy.edits.edited_waits import FOREVER, EditedWaits
from participant.legacy.edits.open_deadlines import OpenDeadlines

if TYPE_CHECKING:
    from participant.agents.replay.events import Wait
    from participant.agents.steps.rules import Call
    from participant.agents.workflows.deadlines import Deadlines
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.exchanges import Exchanges
    from protocol.epochs.journal import Position


class WaitGuard:
    """Guards one run of a workflow's function. Its replay history must be loaded, and not yet replayed."""

    def __init__(self, run: HandlerRun, exchanges: Exchanges, deadlines: Deadlines) -> None:
        self._run = run
        self._exchanges = exchanges
        self._deadlines = deadlines
        self.edits = EditedWaits(run.records)
        self._follows_deploy = bool(self.edits.missing) or self.edits.has_other_code or run.records.has_other_code
        self._timeouts = deadlines.recorded() if self.edits.missing else {}
        """Whether each timeout of the earlier runs has ended."""
        self._open_deadlines = OpenDeadlines(run.history)
        self.open_at_deploy: set[Position] = set()
        """The places where this run has found a question of other code, whose answer no run has used."""

    # --- waits --------------------------------------------------------------------------------------------------------

    def passes_over(self, wait: Position) -> bool:
        """Whether this position belongs to a wait or a timeout that a deploy has removed."""
        was_met = wait[0] == LIMIT and self._follows_deploy and self._deadlines.was_left(wait)
        return self._run.records.exist and self.edits.passes_over(wait, was_met=was_met)

    async def before_wait(
        self, operation: Operation, wait: Position, length: int, *, has_expired: bool, has_message: bool = False
    ) -> None:
        """Check and record a sleep, a receive or a wait for a child. The flags give its recorded outcome."""
        edits = self.edits
        if edits.missing:
            now = self._exchanges.wall()
            is_new = self._run.history.recorded_time(wait) is None and not has_message
            if wait in edits.missing or is_new:
                self._check_timeouts_around(wait, wait[1])
                edits.arrive(wait, length, now)
            else:
                edits.compare_length(wait, length, now, has_expired=has_expired)
            waits_again = not (has_expired or has_message) and edits.is_revived(wait)
            if wait in edits.missing or is_new or waits_again:
                await self.before_new("begin another wait", operation)
        has_deadline = length != FOREVER and not (has_expired or has_message)
        if has_deadline and (old_length := edits.length_before_deploy(wait, length)) is not None:
            self._open_deadlines.adjust(wait, length, old_length, self._exchanges.wall())
        edits.begin(wait, length=length)

    def after_match(self, call: Call) -> None:
        """Leave the waits behind that a recorded step has followed, and that this code lacks."""
        if not self._follows_deploy or call.kind is not Kind.STEP:
            return
        records = self._run.records
        step = records.matcher.moved.get(call.position) or records.matcher.earlier.get(call.position)
        if step is None or step.traits.lane != call.lane:
            return
        if waits := self.edits.removed.reach_step(step, records.waits_begun.get(call.lane, 0)):
            unreached = self._deadlines.recorded().keys() - self._deadlines.reached
            timeouts = sorted(timer for timer in unreached if timer[1] == call.lane)
            self.edits.remove(waits + timeouts, step.position)

    def before_timeout(self, timer: Position) -> None:
        """Keep a timeout from getting the deadline of an open one that a deploy has removed."""
        if self._open_deadlines.starts_again(timer):
            self._deadlines.restart(timer)

    def refused_message(self, wait: Position) -> None:
        """Check a receive whose recorded message does not pass its filter."""
        self.edits.depart("takes a message that its where= refuses")
        kind, lane, number, types = wait
        # Filters cannot be compared, so nothing could show that the later receives have kept their numbers.
        if self._run.history.recorded_time((kind, lane, number + 1, types)) is not None:
            self.hold("continue with it")

    async def ask(self, operation: Operation, work: Work) -> object:
        """Check and record a question that has been matched, and do its work."""
        call = operation.call
        assert call is not None, "it is a question"
        matcher = self._run.records.matcher
        text = call.arguments_digest or intent_digest(call.encoded_intent)
        record = matcher.moved.get(call.position) or matcher.earlier.get(call.position)
        self._check_timeouts_around(call.position, call.lane)
        first_text = b"" if record is None else record.traits.bound_values_digest or record.intent
        may_have_moved = self._follows_deploy and not (call.key or self._run.context.cancelled)
        may_be_held = may_have_moved and not self._run.history.is_code_accepted
        if may_be_held and self.edits.has_lost_answer(call.position, text, first_text):
            if record is not None:
                self._run.history.calls.append(record)  # matching has described this question in its place
            self.edits.depart("takes the answer to another question")
            self.hold("ask the answered question again")
        if may_have_moved and self._was_open_at_deploy(call.position):
            self.open_at_deploy.add(call.position)
        elif record is not None and matcher.has_ended(record):
            self.edits.compare_text(record.position, text, first_text)
        elif not self.edits.was_asked(call.position):
            await self.before_new("ask a question", operation)
        self.edits.begin(call.position, text=text)
        return await work()

    def _was_open_at_deploy(self, question: Position) -> bool:
        """Whether other code has asked a question, and has not got past it."""
        records = self._run.records
        if not self.edits.was_asked(question) or not self.edits.was_asked_by_other_code(question):
            return False
        record = records.matcher.moved.get(question) or records.matcher.earlier.get(question)
        if record is None or not records.matcher.has_ended(record):
            return True
        # A crash may have lost the answer's event. Then only the records behind it show that it was used.
        has_later_records = bool(records.matcher.unmatched) or any(records.unreached_requests())
        was_used = has_later_records or record.position in records.journal
        return not was_used and self.edits.is_last_without_event(question)

    def _check_timeouts_around(self, wait: Position, lane: str) -> None:
        """Hold the workflow if the timeout of an open wait has moved to the number of one that has ended."""
        if wait not in self.edits.missing:
            return
        timers = self._run.sequencer.timers
        lost = {timer[1] for timer in self._timeouts.keys() - self._deadlines.reached if not self._timeouts[timer]}
        around = [timer for timer in timers if timer in self._timeouts and lane.startswith(timer[1])]
        for timer in around:
            has_ended = self._timeouts[timer]
            is_misplaced = timer[1] in lost if has_ended else self._deadlines.has_moved(timer)
            if is_misplaced:
                self.edits.depart("gives a timeout the record of another")
                self.hold("wait under another's deadline")

    def edited_timeout(self, expiry: ReplayEvent) -> Wait | None:
        """Return the timeout that has expired, if none has both the recorded number and the recorded length."""
        if not self._follows_deploy:
            return None
        timers = self._run.sequencer.timers
        for position, timer in timers.items():
            if position[:2] == (LIMIT, expiry.of[1]) and is_about(timer.seconds, expiry.seconds):
                return timer  # the deploy has added or removed an earlier timeout
        resized = timers.get(expiry.of)
        if resized is not None and resized.seconds > expiry.seconds:
            self.edits.depart("takes the expiry of a shorter timeout")
        return resized

    # --- new things ---------------------------------------------------------------------------------------------------

    @property
    def is_unproven(self) -> bool:
        """Whether new things must wait. The cleanup after a cancellation may always run."""
        return self.edits.is_unproven and not (self._run.context.cancelled or self._run.history.is_code_accepted)

    async def before_new(self, wanted: str, operation: Operation | None = None, *, is_read: bool = False) -> None:
        """Let the function's other tasks reach the open waits. If they do not, hold the workflow.

        A step that only counts as a read may follow a reworded question or a longer wait, but no skipped wait.
        """
        if not self.edits.missing or self._run.sequencer.closed:
            return
        if self.is_unproven:
            if is_read and not self.edits.has_lost_a_wait:
                return  # the run stays unproven
            await self._run.stall(operation, lambda: not self.is_unproven)
            self._run.cancel_if_over()
        if self.is_unproven:
            self.hold(wanted)
        self._overtake_open_waits()
        self.edits.add_call()

    def _overtake_open_waits(self) -> None:
        # With events ahead, the new thing lies before something that has preceded the open waits. So it was added.
        if self._run.history.ahead or not self.edits.missing:
            return
        timers = {timer for timer, has_ended in self._timeouts.items() if not has_ended} - self._deadlines.reached
        for wait in sorted(self.edits.missing | timers):
            self._open_deadlines.overtake(wait)

    def admits_cancellation(self, child: str) -> bool:
        """Whether a child may be cancelled. If not, the workflow is now held."""
        if self.is_unproven:
            self._stop(f"cancel {child}")
            return False
        return True

    def before_send(self) -> None:
        """Hold the workflow if a new send cannot be left in the queue, where it waits for `before_new`."""
        if not self.is_unproven:
            self._overtake_open_waits()
            return
        lane = self._run.context.current_lane().name
        precedes_own_wait = any(self.edits.lane_of(wait) == lane for wait in self.edits.missing)
        if precedes_own_wait or self._run.cancelling.is_requested:
            self.hold("send a message or an output")

    def hold(self, wanted: str) -> None:
        """End the run, which has departed from the records. `wanted` says what it would do."""
        if self._run.history.is_code_accepted:
            return
        self._stop(wanted)
        raise asyncio.CancelledError

    def _stop(self, wanted: str) -> None:
        problem = (
            f"this code {self.edits.departure}, and would {wanted} before it reaches the wait that was open. "
            "Put the edit under ctx.patched, or deploy the code that the turn has run on"
        )
        self.edits.forget_held_calls()
        self._exchanges.holds.stop_replay(self._run.context, problem, is_edit=True)
