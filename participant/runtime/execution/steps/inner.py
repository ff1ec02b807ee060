"""Begins and ends the context of a step's function. `participant.agents.steps.nested` has the rules.

A rollback undoes what a called agent has done, but not the end of the step that has called it. So that end names the
step's last call. If the turn's journal lacks this call, the function runs once more, and makes its calls again.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Self, cast

from participant.agents.steps.nested import InnerContext
from participant.agents.steps.usage import noted
from participant.effects.entries import State
from participant.runtime.execution.replay.earlier import LAST_CALL, begun_in
from participant.runtime.execution.replay.run import is_busy, run_of
from protocol.calls import CALL
from protocol.epochs.journal import note_in

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.steps.rules import StepCall
    from protocol.epochs.journal import FinishedStep


class InnerSteps:
    """Goes around one call of the function of a step that may take steps.

    Args:
        outer: The context in which the step was taken.
        call: The step.
        token: The step's token.
        running: Gets this under the token, from the function's first step, call or question until its end.
    """

    __slots__ = ("_call", "_cut_off", "_running", "_task", "_token", "context", "used")

    def __init__(self, outer: Context, call: StepCall, token: str, running: dict[str, InnerSteps]) -> None:
        self.context = InnerContext(outer, call.name, call.inside, self._begin)
        self.context.repeats = call.idempotent
        if call.inside in (top := run_of(self.context.top)).have_run:
            if top.before is None or call.inside not in top.before.holds_for:
                top.before = begun_in(
                    cast("AgentHost", outer.host).journals.get(outer.turn_id, {}).values(), top.inside
                )
                top.before.holds_for = {*top.have_run}
            self.context.before = top.before
        self._call = call
        self._token = token
        self._running = running
        self._task = asyncio.current_task()
        self._cut_off = self.used = False

    @property
    def suspended(self) -> bool:
        """Whether a drain holds back a step inside this one."""
        return self.used and run_of(self.context).order.suspended > 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """What the function made of being parked or cut off does not count."""
        context, calls = self.context, self.context.calls
        if calls is None and not self._cut_off:
            self._end()
            return
        if self._task is None or asyncio.current_task(self._task.get_loop()) is not self._task:
            return  # the loop has ended, and the collector runs this
        if self._cut_off and isinstance(error, Exception | None):
            raise asyncio.CancelledError
        try:
            if calls is not None and calls.broken is not None:
                run_of(context).failed(calls.broken, for_good=False)
                raise calls.broken
            if calls is not None and (error is None or calls.parking is not None):
                calls.check_over(context.self_id, run_of(context).given_up())
            elif calls is not None and isinstance(error, Exception):
                run_of(context).failed(error, for_good=False)
        finally:
            self._end()

    def notes(self, usage: dict[str, Any]) -> str:
        """For the ``reason`` of the step's result."""
        last = run_of(self.context).last_call if self.used else b""
        journals = cast("AgentHost", self.context.host).journals if self.used else {}
        journal = journals.get(self._call.turn_id, {}).values()
        return noted(f"{LAST_CALL}{last.hex()}" if last else "", usage, self._call.inside, journal)

    def cut_off(self) -> None:
        """The turn, or the step around this one, is over."""
        self._cut_off = True
        self._end()
        if self._task is not None:
            self._task.cancel()

    def _begin(self) -> None:
        outer = self.context.outer
        # A cancellation stops a step that has taken steps. One that has not must not begin them beside the turn's tidying.
        unwanted = outer.cancelled and not run_of(outer).waits_for(self._call)
        if outer.closed or outer.turn_id != self._call.turn_id or unwanted:
            self._cut_off = self.context.closed = True
            raise asyncio.CancelledError
        self.used = self._call.has_steps = True
        run = run_of(self.context)
        run.handler, run.step = self._task, self._call
        self._running[self._token] = self
        run_of(outer).inner[self.context] = self.cut_off

    def _end(self) -> None:
        context, outer = self.context, self.context.outer
        context.end()
        if not self.used or context not in run_of(outer).inner:
            return
        (top := run_of(context.top)).have_run.add(context.within)
        if top.before is not None:
            top.before.holds_for.discard(context.within)
        if self._running.get(self._token) is self:
            del self._running[self._token]
        del run_of(outer).inner[context]
        cast("AgentHost", context.host).end_calls(context, done=False)
        if context.calls is not None and outer.calls is not None:
            outer.calls.tokens.update(context.calls.tokens)


def misses_calls(context: Context, finished: FinishedStep, *, taken_over: bool) -> bool:
    """Whether a rollback has undone calls of a step that has its result. `taken_over`: an undone turn has made the step."""
    if finished.state != State.DONE or not finished.reason.startswith(LAST_CALL):
        return False
    last = run_of(context).last_call = bytes.fromhex(note_in(finished.reason, LAST_CALL))
    journal = cast("AgentHost", context.host).journals.get(context.turn_id, {})
    if finished.position in journal or not (taken_over or finished.message_id == context.turn_id):
        return False
    return not any(kind == CALL and key == last for kind, _, _, key in reversed(journal))


def only_waits(context: Context) -> bool:
    """Whether a turn or a step waits for answers or for time to pass, and does nothing else, in its inner steps either."""
    calls, run = context.calls, run_of(context)
    if calls is None or not run.order.calls or is_busy(context):
        return False
    return all(map(only_waits, run.inner)) and calls.running <= calls.waiting + len(run.inner)
