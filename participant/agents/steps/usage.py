"""Lets a step say what it has used, such as the tokens of a model. The figures are recorded with its result. Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, SupportsFloat

import msgspec

from participant.agents.streaming import STEP_SOURCE
from participant.effects.entries import step_around
from protocol.epochs.journal import INCLUDES, USED, note_in

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.epochs.journal import FinishedStep

_MODEL_CHARS_MAX: Final = 100


def report_usage(*, input_tokens: int = 0, output_tokens: int = 0, cost: SupportsFloat = 0.0, model: str = "") -> None:
    """Say what the step that runs now has used. ``cleancut task show`` adds it up for each task.

    Call it in the function of a step, as often as you like: the figures add up, also over attempts. They are recorded
    with the step's result, so a step that is not done again does not count again. Outside of a step it does nothing.

    Args:
        input_tokens: That a model has read.
        output_tokens: That it has written.
        cost: In a currency of your choice, the same for all steps.
        model: Its name.

    Raises:
        ValueError: A figure is negative, or no finite number.
    """
    figures = {"input_tokens": int(input_tokens), "output_tokens": int(output_tokens), "cost": float(cost)}
    for name, figure in figures.items():
        if not (0 <= figure < 1 << 53 and math.isfinite(figure)):
            raise ValueError(f"report_usage: {name} is {figure}; it must be a number from 0 up")
    if (step := STEP_SOURCE.get()) is not None:
        _add(step.usage, {**figures, "model": str(model).encode(errors="replace").decode()[:_MODEL_CHARS_MAX]})


def _add(usage: dict[str, Any], more: dict[str, Any]) -> None:
    for name, figure in more.items():
        if figure:
            usage[name] = figure if name == "model" else usage.get(name, 0) + figure


def noted(note: str, usage: dict[str, Any], token: str, journal: Iterable[FinishedStep]) -> str:
    """The notes of a step that is done, with its usage.

    That includes the usage of the steps inside it, since a turn that runs again does not come to them any more.
    """
    usage, notes = dict(usage), [note]
    for step in journal:
        if step.state == "done" and step_around(step.name) == token and (used := note_in(step.reason, USED)):
            _add(usage, msgspec.json.decode(used))
            notes[1:] = [INCLUDES + token]
    return "\n".join(filter(None, (*notes, USED + msgspec.json.encode(usage).decode()))) if usage else note
