"""The part of Cleancut that runs inside each agent process.

Public names are imported when first used (`protocol.lazy`). Add a new name to all three lists below (the imports under
``if TYPE_CHECKING:``, ``__all__`` and the map at the end) and to ``tests/unit/public_names.txt``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.hidden as _hidden  # noqa: F401 - it checks the next import
from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    from participant.agents.agent import Agent, handler
    from participant.agents.blocking import BlockingContext
    from participant.agents.calls.errors import CallDeadlock, CallFailed, CallTimeout
    from participant.agents.context import Context
    from participant.agents.failures.policies import Backoff, DeadLetter, DeadLettered, Retry, Stop, Stopped
    from participant.agents.messages import message
    from participant.agents.migrations import migration
    from participant.agents.restoration import Restoration
    from participant.agents.running import current
    from participant.agents.steps.codec import Codec
    from participant.agents.steps.rules import (
        DidNotHappen,
        DoubtfulStep,
        InDoubt,
        NotDone,
        QuestionExpired,
        StepDiverged,
        StepFailed,
        StepUndecided,
    )
    from participant.config import ParticipantConfig
    from participant.effects.entries import State
    from participant.events import (
        AgentResumed,
        DeadLettersDropped,
        DeadLettersRetried,
        EpochAborted,
        EpochCommitted,
        EpochPartFailed,
        Lost,
        Member,
        OutputDiverged,
        OutputRefused,
        ParticipantEvent,
        QuestionAsked,
        ReleasedBeyond,
        Restored,
        Resumed,
        SinkFailing,
        StepInDoubt,
        TurnDiverged,
    )
    from participant.runtime.participant import Participant
    from participant.runtime.steps.settlement import AnswerResult, Happened, Question, TakeRecorded
    from participant.state.fields import keyed, value

__all__ = [
    "Agent",
    "AgentResumed",
    "AnswerResult",
    "Backoff",
    "BlockingContext",
    "CallDeadlock",
    "CallFailed",
    "CallTimeout",
    "Codec",
    "Context",
    "DeadLetter",
    "DeadLettered",
    "DeadLettersDropped",
    "DeadLettersRetried",
    "DidNotHappen",
    "DoubtfulStep",
    "EpochAborted",
    "EpochCommitted",
    "EpochPartFailed",
    "Happened",
    "InDoubt",
    "Lost",
    "Member",
    "NotDone",
    "OutputDiverged",
    "OutputRefused",
    "Participant",
    "ParticipantConfig",
    "ParticipantEvent",
    "Question",
    "QuestionAsked",
    "QuestionExpired",
    "ReleasedBeyond",
    "Restoration",
    "Restored",
    "Resumed",
    "Retry",
    "SinkFailing",
    "State",
    "StepDiverged",
    "StepFailed",
    "StepInDoubt",
    "StepUndecided",
    "Stop",
    "Stopped",
    "TakeRecorded",
    "TurnDiverged",
    "current",
    "handler",
    "keyed",
    "message",
    "migration",
    "value",
]

if not TYPE_CHECKING:  # a type checker that saw __getattr__ would let every misspelt name pass
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "agents.agent": ("Agent", "handler"),
            "agents.messages": ("message",),
            "config": ("ParticipantConfig",),
            "agents.blocking": ("BlockingContext",),
            "agents.steps.codec": ("Codec",),
            "agents.context": ("Context",),
            "agents.running": ("current",),
            "effects.entries": ("State",),
            "events": (
                "EpochAborted",
                "EpochCommitted",
                "EpochPartFailed",
                "Lost",
                "Member",
                "OutputDiverged",
                "OutputRefused",
                "ParticipantEvent",
                "QuestionAsked",
                "ReleasedBeyond",
                "Restored",
                "Resumed",
                "AgentResumed",
                "DeadLettersDropped",
                "DeadLettersRetried",
                "SinkFailing",
                "StepInDoubt",
                "TurnDiverged",
            ),
            "agents.failures.policies": ("Backoff", "DeadLetter", "DeadLettered", "Retry", "Stop", "Stopped"),
            "agents.calls.errors": ("CallDeadlock", "CallFailed", "CallTimeout"),
            "agents.restoration": ("Restoration",),
            "runtime.steps.settlement": ("AnswerResult", "Happened", "Question", "TakeRecorded"),
            "agents.migrations": ("migration",),
            "runtime.participant": ("Participant",),
            "state.fields": ("keyed", "value"),
            "agents.steps.rules": (
                "DidNotHappen",
                "DoubtfulStep",
                "InDoubt",
                "NotDone",
                "QuestionExpired",
                "StepDiverged",
                "StepFailed",
                "StepUndecided",
            ),
        },
    )
