"""Decides whether an error from a framework's run rejects the message or retries the turn.

The first matching row applies:

=====================================================  ==========================================
a Cleancut control exception, such as a parked turn    propagates unchanged
`Rejected`, even if the framework wrapped it           reject
an error that the kind names in ``rejects=``           reject
a non-repeatable tool failed                           reject
the model refused the request                          reject
invalid API key or exhausted balance                   reject if a caller waits, otherwise retry
model outage                                           retry
a permanent error of the framework                     reject
another outage, such as a node's broken connection     retry
any other error of a hook                              reject
anything else, as of a node or a prompt function       reject if it recurs and a caller waits
=====================================================  ==========================================

Only `Rejected` and ``rejects=`` discard a message that no caller awaits. The other rows make it a dead letter.
After the last two rows, the caller can retry with the same idempotency key (`participant.agents.calls.retry_point`).
"""

from __future__ import annotations

from typing import TypeAlias

from cleancut.adapters.failures import Failure, failure_of, most_retryable
from cleancut.adapters.keys import hide_keys
from cleancut.adapters.models import noted_failure, rejection_for
from cleancut.adapters.origins import may_mean_no
from cleancut.adapters.tools import tool_failure
from cleancut.adapters.transcript import current_transcript
from participant import Rejected, current
from participant.agents.calls.errors import is_repairable, repairable
from participant.agents.failures.retry_after import errors_in
from participant.agents.steps.rules import Parking
from participant.state.strict import StrictError
from protocol.errors import FencedError, NoHost, describe

Rejects: TypeAlias = type[Exception] | tuple[type[Exception], ...]
"""The errors with which a program's guardrails say "no", written as in an ``except`` clause."""


def check_rejects(rejects: object) -> None:
    """Raise `TypeError` now for a ``rejects=`` that would otherwise fail at a guardrail's first "no"."""
    for member in rejects if isinstance(rejects, tuple) else (rejects,):
        if not (isinstance(member, type) and issubclass(member, Exception)):
            raise TypeError(f"rejects= takes a tuple of exception classes, such as (Blocked,), not {rejects!r}")


def verdict(
    error: BaseException, *, lasting: tuple[type[BaseException], ...] = (), rejects: Rejects = ()
) -> Rejected | None:
    """Return the rejection for an error that ended a framework's run, or None to re-raise it and retry the turn.

    Call it once, in the handler. An outage is retried after the delay that the server requested. An unclassified error
    is rejected from the second attempt on. Such an error and an invalid API key are rejected only if a caller waits;
    other messages follow the failure policy. API keys are redacted from the error.

    Args:
        error: The error that the framework raised.
        lasting: Framework errors that depend only on recorded responses, such as a call limit or a guardrail. They are
            not treated as permanent if a model request raised them.
        rejects: Errors that are the application's own "no", even if the framework has wrapped them.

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
    if rejection is not None:
        if not (is_repairable(rejection) or "tool" in vars(rejection)):
            current_transcript().mark_blocked()
        return rejection
    for cause in errors:
        if (noted := noted_failure(cause)) and not may_mean_no(cause) and noted.sort != "unknown":
            break  # a model's failure is no decision, even if a class as broad as `RuntimeError` covers it
        if isinstance(cause, rejects):
            current_transcript().mark_blocked()
            return Rejected(describe(cause), error=type(cause).__name__)
    if (rejection := tool_failure(error)) is not None:
        return rejection
    model_failures = [found for cause in errors if (found := noted_failure(cause)) is not None]
    failure = most_retryable(model_failures) if model_failures else Failure("unknown")
    if failure.sort != "unknown":
        return rejection_for(error, failure)
    is_from_hook = may_mean_no(error)
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    is_permanent = not model_failures and isinstance(error, lasting)
    final = current_transcript().final_answer()
    has_unaccepted_answer = final is not None and not final.was_accepted
    # A framework's own error may be a guardrail's, too. A limit that ends a loop of tool calls has blocked nothing.
    if is_from_hook and (has_unaccepted_answer or not is_permanent):
        current_transcript().mark_blocked()
    if not is_permanent:
        has_recurred = ctx.attempt > 1 and ctx.is_call and failure_of(error, of_model=False).sort != "outage"
        if not (is_from_hook or has_recurred):
            return None
        if ctx.is_call and ctx.host.turn is not None:
            ctx.host.turn.unclassified_error = error  # it may be transient, so the caller may retry
    return repairable(describe(error), error=type(error).__name__)
