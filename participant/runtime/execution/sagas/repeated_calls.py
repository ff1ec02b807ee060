"""Lets the replay of a cancelled saga get the replies that a rollback has taken back.

A saga books a car, asks the budget, and books a flight. A rollback undoes the budget's turn, but not the flight. If a
cancellation now stopped the repeated request, the replay would never come to the flight, and could not compensate it.

So a request that an earlier run has seen answered is *repeated*: no cancellation reaches it or the calls of its callee,
and the handler's own cancellation waits for its reply. This holds for all calls of a turn that has a saga.
A request that was already in flight at the restored epoch is sent once more if a cancellation has dropped it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun


def is_repeated(run: HandlerRun, operation: Operation) -> bool:
    """Whether a request whose reply the journal lacks has been answered before, in a turn with a saga."""
    top = run.top
    if top.sagas is None and not top.history.has_saga_after_reply:
        return False
    if run.records.was_answered(operation):
        return True
    # A step writes no page after its last call. If it has finished, that call was answered.
    while (step := run.step) is not None:
        run = run.outer
        if step.position in run.records.earlier.ranks:
            return True
    return False
