"""Building blocks shared by all framework adapters. Use them to write an adapter for another framework.

The framework runs inside a turn. A model request is a `model_step`, a tool call is a `tool_step`, and an `approval` is
a question. Every kind that an adapter creates handles `Say` and `History`, so callers need not know its framework.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from cleancut.adapters.conversation import Conversation as Conversation
    from cleancut.adapters.transcript import (
        Answer as Answer,
        Call as Call,
        Shown as Shown,
        Transcript as Transcript,
        aside as aside,
        calling as calling,
        current_transcript as current_transcript,
        showing as showing,
    )
    from cleancut.adapters.edge import verdict as verdict
    from cleancut.adapters.inputs import identified_by as identified_by
    from cleancut.adapters.messages import (
        Attachment as Attachment,
        History as History,
        Line as Line,
        Say as Say,
        SayWith as SayWith,
    )
    from cleancut.adapters.models import (
        model_step as model_step,
        model_step_blocking as model_step_blocking,
        refusal as refusal,
    )
    from cleancut.adapters.recording.clients import (
        record_model_calls as record_model_calls,
        watch_model_calls as watch_model_calls,
    )
    from cleancut.adapters.once_steps import once as once
    from cleancut.adapters.tools import (
        NOT_MADE as NOT_MADE,
        UNKNOWN as UNKNOWN,
        Approval as Approval,
        CutOff as CutOff,
        ToolRules as ToolRules,
        approval as approval,
        approved as approved,
        as_tool as as_tool,
        rules_around as rules_around,
        tool_failure as tool_failure,
        tool_step as tool_step,
        tool_step_blocking as tool_step_blocking,
    )
    from cleancut.adapters.turns import in_turn as in_turn
    from cleancut.adapters.versions import tried_with as tried_with
    from participant.agents.persistence.history import show_results as show_results
    from participant.agents.steps.nested import hold_sends as hold_sends, release_sends as release_sends
    from participant.agents.steps.rules import WithSteps as WithSteps
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "cleancut.adapters.conversation": ("Conversation",),
            "cleancut.adapters.transcript": (
                "Answer",
                "Call",
                "Shown",
                "Transcript",
                "aside",
                "calling",
                "current_transcript",
                "showing",
            ),
            "cleancut.adapters.edge": ("verdict",),
            "cleancut.adapters.inputs": ("identified_by",),
            "cleancut.adapters.messages": ("Attachment", "History", "Line", "Say", "SayWith"),
            "cleancut.adapters.models": ("model_step", "model_step_blocking", "refusal"),
            "cleancut.adapters.recording.clients": ("record_model_calls", "watch_model_calls"),
            "cleancut.adapters.once_steps": ("once",),
            "cleancut.adapters.tools": (
                "NOT_MADE",
                "UNKNOWN",
                "Approval",
                "CutOff",
                "ToolRules",
                "approval",
                "approved",
                "as_tool",
                "rules_around",
                "tool_failure",
                "tool_step",
                "tool_step_blocking",
            ),
            "cleancut.adapters.turns": ("in_turn",),
            "cleancut.adapters.versions": ("tried_with",),
            "participant.agents.persistence.history": ("show_results",),
            "participant.agents.steps.nested": ("hold_sends", "release_sends"),
            "participant.agents.steps.rules": ("WithSteps",),
        },
    )
