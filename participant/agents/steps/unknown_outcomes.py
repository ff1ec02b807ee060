"""Decides which errors of steps a handler must not catch. No I/O.

A bank pays, and its answer is lost. A handler that catches the `ConnectionError` keeps the money in its books, and
spends it again. So the error of a step that is still in doubt ends the attempt instead. The
next attempt finds the open claim, and repeats the step, asks its resolver or parks.

Rules:
    * `participant.agents.steps.doubt` says whether a step is in doubt. Any other error can be caught.
    * The program gives an outcome up with the step's ``retry=`` or ``timeout=``, or by cancelling its wait.
    * Inside a step, the attempt that ends is that step's. Its error is then judged by these rules in turn.
    * A chat's tools and an adapter's steps keep the errors of their framework. A tool may not be called again, or its
      framework hands the error to the model. So a step that takes its token is first repeated inside the tool.
    * The error is no replay event. So an error that a replay finds in the history was catchable, and stays so.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.calls.errors import Rejected
from participant.agents.failures.policies import Retry
from participant.agents.steps.nested import top_of
from participant.agents.steps.options import ONE_ATTEMPT
from participant.agents.steps.rules import Parking
from participant.agents.steps.spec import NO_SPEC, spec_of
from protocol.errors import LocalProtocolError

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall

HOW_TO_CATCH: Final = (
    "To let the handler catch such an error, pass repeatable=True for a read, raise StepFailed for a refusal, or "
    "accept the unknown outcome with retry=Retry(attempts=1)"
)
_ATTEMPTS_IN_CHAT_MAX: Final = 9
"""They take about 25 s with the default backoff. A user waits for the reply meanwhile."""


def describe_doubt(error: str, *, is_refusal: bool) -> str:
    """Continue a sentence that begins with a step's name. `error` is the recorded text of what the step has raised."""
    if is_refusal:
        refusal = error.removeprefix(f"{LocalProtocolError.__name__}: ")
        return f"may have acted before Cleancut refused a call inside it, which did not happen: {refusal}"
    return f"raised {error.rstrip('.')}, so it may or may not have happened"


def advise_on_doubt(context: Context, step: StepCall, *, is_refusal: bool) -> str:
    """Say how the program can avoid the doubt that an error has caused. "": it cannot."""
    if is_refusal:
        return "Deploy that correction first. An idempotent step then continues by itself, and any other needs settling"
    return HOW_TO_CATCH if hides_errors(context, step) else ""


def hides_errors(context: Context, step: StepCall) -> bool:
    """Whether these rules cover a step, and its call has not given the outcome up with ``retry=``."""
    if top_of(context).is_conversation or spec_of(step.function) is not NO_SPEC:
        return False
    return step.retry is ONE_ATTEMPT


def retry_in_doubt(context: Context, step: StepCall, error: Exception) -> Retry:
    """Return the policy that applies to a step once this error has left it in doubt."""
    is_safe_with_token = step.idempotent and not step.harmless
    if not is_safe_with_token or step.retry is not ONE_ATTEMPT or error is step.own_timeout:
        return step.retry
    policy = context.host.agent.failure
    if not (top_of(context).is_conversation and isinstance(policy, Retry)):
        return step.retry
    return Retry(attempts=min(policy.attempts, _ATTEMPTS_IN_CHAT_MAX), backoff=policy.backoff)


def ends_attempt(context: Context, step: StepCall, error: Exception) -> bool:
    """Whether the last error of a step that is in doubt is hidden from the code that awaits the step."""
    if isinstance(error, Parking | Rejected) or error is step.own_timeout or not hides_errors(context, step):
        return False
    return not step.repeatable or (step.inner_unknown is not None and error is step.inner_unknown.error)
