"""Records agent runs that start inside a node or a custom model as steps. `tool_step` does the same inside tools."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final

from cleancut.adapters.inputs import NAMES_ALL_RUNS, RUN_NAMED
from cleancut.adapters.tools import ToolRules, runs_in_steps
from cleancut.adapters.transcript import Transcript, current_transcript, writing_into
from cleancut.adapters.turns import setting
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import INNER

_SCOPE: Final[ContextVar[tuple[Transcript, list[Transcript]] | None]] = ContextVar("cleancut nested runs", default=None)
"""The transcript of the enclosing run, and those of the runs nested in it."""


def resumes_older_release() -> bool:
    """Whether the current step has records but no nested run, in a turn that a release before 0.4.0 began."""
    context = INNER.get()
    if not isinstance(context, InnerContext) or context.before is None or context.top.run is None:
        return False
    names = context.before.names.get(context.within, set())
    return bool(names) and RUN_NAMED not in names and context.top.run.records.has_unversioned_records()


@contextmanager
def nested_runs(rules: ToolRules) -> Iterator[list[Transcript]]:
    """Wrap the body of a node's or a model's step. The list collects the transcripts of the runs that it starts."""
    transcripts: list[Transcript] = []
    if resumes_older_release():
        # Its `once` tools were recorded directly in this step. Inside a new tool step they would run again.
        yield transcripts
        return
    with (
        runs_in_steps(rules),
        setting(NAMES_ALL_RUNS, INNER.get()),
        setting(_SCOPE, (current_transcript(), transcripts)),
    ):
        yield transcripts


def own_transcript() -> AbstractContextManager[None]:
    """Wrap a run. Directly below `nested_runs`, its messages stay out of the conversation."""
    scope = _SCOPE.get()
    if scope is None or scope[0] is not current_transcript():
        return nullcontext()
    transcript = Transcript()
    scope[1].append(transcript)
    return writing_into(transcript)
