"""Keeps the mistakes that are found while an agent class is defined, until a participant starts with that class."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.state.warn_once import warn_once
from protocol import checks
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.agent import Agent
    from participant.state.strict import Mistakes


def report_class(cls: type[Agent], check: checks.Check, mistake: str) -> None:
    """Warn of a mistake in a class that is being defined, and keep it for `check_classes`."""
    warn_once(check.describe(mistake))
    spec = cls.__cleancut_adapter__
    cls.__cleancut_adapter__ = replace(spec, mistakes=(*spec.mistakes, (check, mistake)))


def check_classes(classes: Iterable[type[Agent]], mistakes: Mistakes) -> None:
    """Raise `ConfigError` or an alert for each reported mistake, if its check says so."""
    refusals = []
    for cls in classes:
        for check, mistake in cls.__cleancut_adapter__.mistakes:
            if check.action is checks.Action.ALERTS:
                mistakes.alert(check, cls.kind, mistake)
            elif check.action is checks.Action.REFUSES_START:
                refusals.append(check.describe(mistake))
    if refusals:
        raise ConfigError("agents", ". ".join(refusals))
