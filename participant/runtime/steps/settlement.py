"""Pickled state may name these classes here. They are defined in `participant.runtime.execution.steps.settlement`."""

from participant.runtime.execution.steps.settlement import AnswerResult, Happened, Question, TakeRecorded

__all__ = ["AnswerResult", "Happened", "Question", "TakeRecorded"]
