"""Finds the calls of models and tools that a handler makes by running a framework without its adapter.

They are no steps, so a crash would repeat them.
"""

from __future__ import annotations

import threading
from typing import Final

from participant import Context
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import IN_STEP, INNER
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol import checks

RECORDS_REQUESTS: Final = threading.Event()
"""The program has called `record_model_calls`, which is the way to run a framework without an adapter."""


def replayed_context() -> Context | None:
    """Return the context of the running handler, node or repeatable tool, whose own code a crash would run again.

    Any other step is recorded as a whole, so what it calls needs no records.
    """
    context = INNER.get() if IN_STEP.get() else TURN_CONTEXT.get()
    if not isinstance(context, Context) or context.closed:
        return None
    if not isinstance(context, InnerContext) or context.step_name.startswith("node "):
        return context
    if context.repeats and context.step_name.startswith("tool "):
        return context
    return None


def check_plain_call(what: str, remedy: str) -> None:
    """A framework is about to run without steps. Object if a handler has called it."""
    if IN_STEP.get() or RECORDS_REQUESTS.is_set():
        return
    if (handler := replayed_context()) is not None:
        mistake = f"a handler calls {what} without steps, so a crash or a retry repeats its work. {remedy}"
        handler.report_mistake(checks.RUN_WITHOUT_STEPS, mistake)


def report_unrecorded(mistake: str) -> None:
    """Report a run without steps. It only warns unless a crash would repeat the run."""
    context = replayed_context()
    if context is None:
        warn_once(mistake)
    else:
        context.report_mistake(checks.RUN_WITHOUT_STEPS, mistake)
