"""Decides who handles the approvals of a nested ``Runner.run``: Cleancut, or the code that started the run."""

from __future__ import annotations

import sys
import traceback
from contextlib import AbstractContextManager
from contextvars import ContextVar
from itertools import dropwhile
from types import FrameType
from typing import Final, Literal

from cleancut.adapters.turns import setting
from participant.agents.hosting.running import report
from protocol import checks

APPROVALS: Final[ContextVar[str | None]] = ContextVar("cleancut approvals of nested runs", default=None)


def nested_approvals(mode: Literal["ask", "return"]) -> AbstractContextManager[None]:
    """Declare what ``Runner.run`` does with approvals inside this ``with`` block, in a tool or a node.

    Args:
        mode: With ``"ask"``, each approval becomes a question, and the run continues after the answer. With
            ``"return"``, the run returns them in ``result.interruptions``, as it does without Cleancut.

    Raises:
        ValueError: The mode is unknown.
    """
    if mode not in {"ask", "return"}:
        raise ValueError(f"nested_approvals() takes 'ask' or 'return', got {mode!r}")
    return setting(APPROVALS, mode)


def caller_handles_approvals(declared: str | None) -> bool:
    """Whether a run returns its approvals to its caller.

    Raises:
        StrictError: Nothing is declared, and a question might replace the caller's own approval policy.
    """
    if declared is not None:
        return declared == "return"
    if not _caller_mentions_interruptions():
        return False
    report(
        checks.UNDECLARED_APPROVALS,
        "a nested Runner.run needs an approval, and its caller reads `interruptions` without declaring who decides. "
        'Wrap the call in `with cleancut.openai_agents.nested_approvals("return"):` to decide in your code, or in '
        '`nested_approvals("ask")` to ask a person',
    )
    return True  # the turn is waived, because an earlier release has begun it and has returned its approvals


def _caller_mentions_interruptions() -> bool:
    """Releases up to 0.8.0 returned the approvals to such a caller. Asking instead would bypass its own policy."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001
    for frame in dropwhile(lambda frame: _package_of(frame) == "cleancut", frames):
        if _package_of(frame) == "cleancut":
            return False
        if _package_of(frame) != "agents" and "interruptions" in frame.f_code.co_names:
            return True
    return False


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]
