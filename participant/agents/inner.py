"""Steps, calls and questions inside a step, as a tool makes them that is a sub-agent. Pure.

Rules:
    * Only a step that may be repeated (``idempotent``, ``repeatable``) can have them. If it is cut off, its function runs
      again, and finds what it had done. Once it has an end, the function does not run again.
    * The function is to its step what a handler is to its turn. It has a context, lanes and a trail of its own (P11).
    * What it does is in the journal of the turn, under names that end with the step's token (`in_step`). So these never
      match anything outside the step, and the turn does not miss them when it takes the step's recorded end.
    * It ends with the turn, since it could record nothing afterwards. The next run of the turn calls the function again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from participant.agents.context import Context
from protocol.errors import LocalProtocolError

if TYPE_CHECKING:
    from collections.abc import Callable


class InnerContext(Context):
    """The context of one call of a step's function.

    Args:
        outer: Of the turn, or of the step around this one.
        step: The step's name.
        within: The step's token.
        begins: Called before the function's first step, call or question.
    """

    __slots__ = ("_begins", "outer", "step_name", "top", "within")

    def __init__(self, outer: Context, step: str, within: str, begins: Callable[[], None]) -> None:
        super().__init__(outer.host, bytes(outer.message_id), outer.source, outer.attempt, outer.taken_in)
        self.turn_id, self.committed, self.input_token = outer.turn_id, outer.committed, outer.input_token
        self.outer, self.step_name, self.within = outer, step, within
        self.top: Context = top_of(outer)
        self._begins: Callable[[], None] | None = begins

    @property
    def cancelled(self) -> bool:
        """See `Context.cancelled`."""
        return self.top.cancelled

    def use(self) -> InnerContext:
        """The function is about to take a step, or to do something else that is recorded."""
        self.check_open()
        if self._begins is not None:
            self._begins()
            self._begins = None
        return self

    def check_open(self) -> None:
        """Raise if the function has returned, or the turn is over."""
        if self.closed:
            raise LocalProtocolError(
                f"agent {self.self_id}: the context was used after step {self.step_name}, or after its turn; what a step "
                "started must not outlive it"
            )

    def _refused(self, *_: object, **__: object) -> NoReturn:
        raise LocalProtocolError(
            f"agent {self.self_id}: a message, timer or output inside of step {self.step_name}: a finished step does not "
            "run again, so it would be lost after a crash. Return what the handler needs for it, or use ctx.call"
        )

    send = after = at = every = cancel_timer = emit = forget = request_epoch = _envelope = _refused


def top_of(context: Context) -> Context:
    """The handler's own context."""
    return context.top if isinstance(context, InnerContext) else context
