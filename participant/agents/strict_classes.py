"""What a participant with ``strict=True`` refuses in its agents' classes, before it handles any message."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.agent import Agent, unsaved_attributes
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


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
