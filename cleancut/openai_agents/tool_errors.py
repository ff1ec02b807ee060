"""Keeps the SDK's default error function from hiding what a sub-agent has done.

That function tells the model only that the tool has failed. If the sub-agent has paid by then, the model may pay again.
An error function that the program has passed is left alone.
"""

# ruff: noqa: ANN401 - the SDK's own function, with any arguments

from __future__ import annotations

from typing import Any

from cleancut.adapters.models import noted_failure
from cleancut.adapters.origins import is_worth_retrying
from cleancut.adapters.resumable_tools import is_in_safe_section
from cleancut.adapters.started_calls import MADE, with_inner_calls
from cleancut.adapters.tool_errors import note_handled
from cleancut.adapters.tools import UNKNOWN, is_tool_failure
from cleancut.adapters.transcript import Transcript
from cleancut.openai_agents import pinned
from participant import Rejected
from participant.agents.failures.retry_after import errors_in


async def text_for_error(original: Any, inner: Transcript | None, **given: Any) -> str | None:
    """Return what the model reads about a tool's error, or None to let that error end the run.

    Args:
        original: The SDK's function that calls the tool's error function.
        inner: The transcript of the runs inside the tool. None if the tool's run is not recorded.
        given: The arguments of `original`.
    """
    tool = given["function_tool"]
    error = given["error"]
    calls: list[str] = []
    if inner is not None and pinned.has_default_error_function(tool):
        only_ran_agents = pinned.is_agent_tool(tool) or is_in_safe_section()
        if only_ran_agents and _is_retried(error):
            return None
        calls = _calls_in(inner)
    note_handled(error)
    text: str | None = await original(**given)
    return with_inner_calls(text, calls) if text else text


def _is_retried(error: BaseException) -> bool:
    """Whether the turn is retried if this error ends it, as after an outage."""
    causes = list(errors_in(error))
    if is_tool_failure(error) or any(isinstance(cause, Rejected) for cause in causes):
        return False
    if model_failures := [failure for cause in causes if (failure := noted_failure(cause))]:
        return any(failure.sort == "outage" for failure in model_failures)
    return is_worth_retrying(error)


def _calls_in(transcript: Transcript) -> list[str]:
    """Describe the calls that may have acted. Results are left out, since the sub-agent's guardrails may hide them."""
    lines = []
    for call in transcript.done():
        outcome = UNKNOWN if call.result is None else MADE
        nested = _calls_in(call.inner) if call.inner else []
        lines.append(f"{call.tool}({call.arguments}): {with_inner_calls(outcome, nested)}")
    return lines
