"""Decides whether an error from a framework's run rejects the message or retries the turn.

The first matching row applies:

=====================================================  ==========================================
a Cleancut control exception, such as a parked turn    propagates unchanged
`Rejected`, even if the framework wrapped it           reject
a non-repeatable tool failed                           reject
the model refused the request                          reject
invalid API key or exhausted balance                   reject if a caller waits, otherwise retry
model outage                                           retry
a permanent error of the framework                     reject
another outage, such as a node's broken connection     retry
anything else, such as a bug                           reject if it recurs and a caller waits
=====================================================  ==========================================

Only the application's own `Rejected` discards a message that no caller awaits. The others make it a dead letter.
After the last row, the caller can retry with the same idempotency key (`participant.agents.calls.retry_point`).
"""

from __future__ import annotations

from cleancut.adapters.failures import Failure, failure_of, most_retryable
from cleancut.adapters.keys import hide_keys
from cleancut.adapters.models import noted_failure, rejection_for
from cleancut.adapters.tools import tool_failure
from participant import Rejected, current
from participant.agents.calls.errors import repairable
from participant.agents.failures.retry_after import errors_in
from participant.agents.steps.rules import Parking
from participant.state.strict import StrictError
from protocol.errors import FencedError, NoHost, describe


def verdict(error: BaseException, *, lasting: tuple[type[BaseException], ...] = ()) -> Rejected | None:
    """Return the rejection for an error that ended a framework's run, or None to re-raise it and retry the turn.

    Call it once, in the handler. An outage is retried after the delay that the server requested. An unclassified error
    is rejected from the second attempt on. Such an error and an invalid API key are rejected only if a caller waits;
    other messages follow the failure policy. API keys are redacted from the error.

    Args:
        error: The error that the framework raised.
        lasting: Framework errors that depend only on recorded responses, such as a call limit or a guardrail. They are
            not treated as permanent if a model request raised them.

    Returns:
        A rejection with the error's class name in ``error``. A model's refusal has ``status``, and a tool's failure
        has ``tool``.
    """
    errors = list(errors_in(error))
    ctx = current()
    is_control = any(isinstance(cause, Parking | FencedError | NoHost | StrictError) for cause in errors)
    if is_control or not isinstance(error, Exception):
        return None
    rejection = next((cause for cause in errors if isinstance(cause, Rejected)), None)
    # A rejection without a cause is the program's own text, which may deliberately contain a link with a token.
    if rejection is None or rejection.__cause__ or rejection.__context__:
        hide_keys(error)
    if (rejection := rejection or tool_failure(error)) is not None:
        return rejection
    model_failures = [found for cause in errors if (found := noted_failure(cause)) is not None]
    failure = most_retryable(model_failures) if model_failures else Failure("unknown")
    if failure.sort != "unknown":
        return rejection_for(error, failure)
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    is_permanent = not model_failures and isinstance(error, lasting)
    has_recurred = ctx.attempt > 1 and ctx.is_call and failure_of(error, of_model=False).sort != "outage"
    turn = ctx.host.turn
    if has_recurred and not is_permanent and turn is not None:
        turn.unclassified_error = error
    return repairable(describe(error), error=type(error).__name__) if is_permanent or has_recurred else None
