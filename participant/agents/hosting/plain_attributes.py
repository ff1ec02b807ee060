"""Fails a turn that changes an annotated class attribute, which is not saved. No I/O.

``count: int = 0`` may be state that its author has forgotten to declare, and ``model: str = "small"`` is a setting.
Only a change tells them apart. Objects such as clients are not state, so a handler may set one.
"""

from __future__ import annotations

from copy import deepcopy
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from participant.agents.agent import Agent, is_plain_default, unsaved_attributes
from participant.agents.restoration import RESTORED_TYPE
from protocol import checks
from protocol.envelope import START_TYPE

if TYPE_CHECKING:
    from participant.agents.context import Context

_SETUP_TYPES: Final = (START_TYPE, RESTORED_TYPE)
"""Their handlers may derive attributes from the state, which is how a cache is rebuilt."""


class PlainAttributes:
    """Watches those attributes of one agent."""

    def __init__(self, agent: Agent, mistakes: dict[str, str]) -> None:
        self._agent = agent
        self._mistakes = mistakes
        self._before: dict[str, object] = {}

    @classmethod
    def of(cls, agent: Agent) -> PlainAttributes | None:
        """Return None if the agent's class has no such attributes."""
        agent_class: type = type(agent)
        mistakes = _mistakes_of(agent_class)
        return cls(agent, mistakes) if mistakes else None

    def begin(self, message_type: str) -> None:
        """A handler is about to run."""
        names = () if message_type in _SETUP_TYPES else self._mistakes
        values = {name: getattr(self._agent, name, None) for name in names}
        self._before = {name: _copy(value) for name, value in values.items() if is_plain_default(value)}

    def check(self, context: Context) -> None:
        """Before a commit, raise `StrictError` for a change. It is reverted, so that a retry finds it again."""
        for name, before in self._before.items():
            now = getattr(self._agent, name, None)
            if now is before or not is_plain_default(now) or now == before:
                continue
            setattr(self._agent, name, before)
            mistake = (
                f"agent {context.self_id} has changed self.{name}, but {self._mistakes[name]}. "
                "If it is only a cache, start its name with _"
            )
            raise context.fail_turn(checks.CHANGED_ATTRIBUTE.describe(mistake))


def _copy(value: object) -> object:
    # A tuple or a set may hold objects that cannot be copied.
    if isinstance(value, set):
        return set(value)
    return deepcopy(value) if isinstance(value, list | dict) else value


@lru_cache(1024)
def _mistakes_of(cls: type[Agent]) -> dict[str, str]:
    if cls.__cleancut_captures__:
        return {}  # `capture` may save any attribute
    bases = [base for base in reversed(cls.__mro__) if issubclass(base, Agent)]
    found = {name: mistake for base in bases for name, mistake, _ in unsaved_attributes(base)}
    return {name: mistake for name, mistake in found.items() if name not in cls.__cleancut_fields__}
