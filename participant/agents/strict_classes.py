"""What a participant with ``strict=True`` refuses in its agents' classes, before it handles any message."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.agent import Agent, unsaved_attributes
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


def report_class(cls: type[Agent], check: checks.Check, mistake: str) -> None:
    """Warn of a mistake in a class that is being defined. If the check refuses the start, keep it for that."""
    warn_once(mistake)
    if check.action is checks.Action.REFUSES_START:
        spec = cls.__cleancut_adapter__
        cls.__cleancut_adapter__ = replace(spec, mistakes=(*spec.mistakes, check.describe(mistake)))


def check_classes(classes: Iterable[type[Agent]]) -> None:
    """Raise `ConfigError` for an attribute that looks like state, an ambiguous schedule, or a misused adapter."""
    for cls in classes:
        if mistakes := list(_mistakes_of(cls)):
            raise ConfigError("strict", ". ".join(mistakes))


def _mistakes_of(cls: type[Agent]) -> Iterator[str]:
    yield from cls.__cleancut_adapter__.mistakes
    for schedule in cls.__cleancut_schedules__.values():
        if schedule.ambiguity:
            yield f"{cls.__qualname__}: {schedule.ambiguity}"
    if cls.__cleancut_captures__:
        return  # `capture` may save any attribute
    for base in cls.__mro__:
        if issubclass(base, Agent):
            for name, mistake in unsaved_attributes(base):
                if name not in cls.__cleancut_fields__:
                    yield f"{mistake}; if it is a cache or a setting, start its name with _"
