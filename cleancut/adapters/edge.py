"""Judges an error that leaves a framework's run: the caller is told, or the turn gets another attempt.

The first row that fits counts:

=================================================================  ==========================================
a signal of Cleancut, such as a parked turn                        it goes on as it is
`Rejected`, also wrapped by the framework                          told
a tool has failed that must not be repeated                        told
a model has refused the request                                    told
a model's key or balance must be mended                            told if a caller waits, else another attempt
a model has an outage                                              another attempt
one of the framework's lasting errors                              told
any other outage, such as a node's broken connection               another attempt
anything else, such as a bug                                       told if it comes again and a caller waits
=================================================================  ==========================================

After the last row, the caller can retry with the same token: see `participant.agents.calls.retry_point`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from cleancut.adapters.failures import Failure, failure_of, most_hopeful
from cleancut.adapters.keys import hide_keys
from cleancut.adapters.models import noted_failure, rejection_for
from cleancut.adapters.tools import tool_failure
from participant import Rejected, current
from participant.agents.failures.pauses import errors_in
from participant.agents.steps.rules import Parking
from protocol.errors import FencedError, NoHost, describe

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost


def verdict(error: BaseException, *, lasting: tuple[type[BaseException], ...] = ()) -> Rejected | None:
    """What to tell the caller of an error that has ended a framework's run. None: raise it, for another attempt.

    Call it once, in the handler. Another attempt follows an outage, after the pause for which the server has asked. An
    error that says nothing of itself is told once it has come at a second attempt. Such an error and a wrong key are
    told only to a caller that waits: any other message stays with the failure policy. Keys are taken out of the error.

    Args:
        error: As the framework has raised it.
        lasting: The framework's errors that rest on recorded answers alone, such as a limit of calls or a guardrail.
            They do not count if a request to a model has raised them.

    Returns:
        It has the name of the error's class in ``error``. For a model's refusal it has ``status``, and for a tool's
        failure ``tool``.
    """
    errors, ctx = list(errors_in(error)), current()
    if not isinstance(error, Exception) or any(isinstance(each, Parking | FencedError | NoHost) for each in errors):
        return None
    told = next((each for each in errors if isinstance(each, Rejected)), None)
    # A rejection that quotes no error is in the program's own words, which may have a link with a token on purpose.
    if told is None or told.__cause__ or told.__context__:
        hide_keys(error)
    if (told := told or tool_failure(error)) is not None:
        return told
    of_models = [found for each in errors if (found := noted_failure(each)) is not None]
    failure = most_hopeful(of_models) if of_models else Failure("unknown")
    if failure.sort != "unknown":
        return rejection_for(error, failure)
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    lasts = not of_models and isinstance(error, lasting)
    comes_again = ctx.attempt > 1 and ctx.is_call and failure_of(error, of_model=False).sort != "outage"
    turn = cast("AgentHost", ctx.host).turn
    if comes_again and not lasts and turn is not None:
        turn.unclassified_error = error
    return Rejected(describe(error), error=type(error).__name__) if lasts or comes_again else None
