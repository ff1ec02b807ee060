"""Fails a turn that changes a public attribute which is no field, and so is not saved. No I/O.

``count: int = 0`` may be state that its author has forgotten to declare, and ``model: str = "small"`` is a setting.
Only a change tells them apart. Objects such as clients are not state, so a handler may set one.

An annotated class attribute is also watched for changes in place. For any other only an assignment counts, because a
list that ``__init__`` was given may belong to somebody else.
"""

from __future__ import annotations

from copy import deepcopy
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Final
from uuid import UUID  # noqa: TID251 - only its type

from participant.agents.agent import RESERVED_ATTRIBUTES, Agent, is_plain_default, unsaved_attributes
from participant.agents.restoration import RESTORED_TYPE
from protocol import checks
from protocol.envelope import START_TYPE

if TYPE_CHECKING:
    from participant.agents.context import Context

_SETUP_TYPES: Final = (START_TYPE, RESTORED_TYPE)
"""Their handlers may derive attributes from the state, which is how a cache is rebuilt."""
_SCALARS: Final = (type(None), int, float, str, bytes, Decimal, date, time, timedelta, UUID, Enum)
_ITEMS_MAX: Final = 100
"""This much of a value is examined. It may be large, or contain itself."""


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
            mistake = (
                f"agent {context.self_id} has changed self.{name}, but {self._mistakes[name]}. "
                "If it is only a cache, start its name with _"
            )
            if context.waives(checks.CHANGED_ATTRIBUTE, mistake):
                continue
            setattr(self._agent, name, before)
            raise context.fail_turn(checks.CHANGED_ATTRIBUTE.describe(mistake))


def check_assignments(context: Context, message_type: str, before: dict[str, object]) -> None:
    """Before a commit, report the data that a turn has assigned to public attributes."""
    if message_type in _SETUP_TYPES:
        return
    agent = context.host.agent
    attributes = vars(agent)
    lost = [name for name in tuple(attributes) if _is_lost(agent, name, before)]
    if not lost:
        return
    mistake = (
        f"kind {agent.kind}: a handler has set self.{lost[0]}, which is no field, so a restart loses it. "
        f"Declare it in the class, as {lost[0]} = value(...). If it is only a cache, start its name with _"
    )
    if context.waives(checks.UNDECLARED_ATTRIBUTE, mistake):
        return
    for name in lost:  # so that a retry finds the mistake again
        if name in before:
            attributes[name] = before[name]
        else:
            del attributes[name]
    raise context.fail_turn(checks.UNDECLARED_ATTRIBUTE.describe(mistake))


def _is_lost(agent: Agent, name: str, before: dict[str, object]) -> bool:
    if name.startswith("_") or name in RESERVED_ATTRIBUTES:
        return False
    # For a `cached_property` this is the descriptor, which is no data.
    old = before[name] if name in before else getattr(type(agent), name, None)
    new = vars(agent)[name]
    if new is old or not (_is_data(agent, old) and _is_data(agent, new)):
        return False
    try:
        return bool(new != old)
    except Exception:  # noqa: BLE001 - a message may hold an array, which has no truth value
        return True


def _is_data(agent: Agent, value: object) -> bool:
    """Whether a value consists of scalars and the agent's messages. Any other object may be a client."""
    items = [value]
    for item in islice(items, _ITEMS_MAX):
        if isinstance(item, dict):
            items += islice(item.values(), _ITEMS_MAX)
        elif isinstance(item, list | tuple | set | frozenset):
            items += islice(item, _ITEMS_MAX)
        elif not isinstance(item, _SCALARS) and type(item) not in agent.__cleancut_handlers__:
            return False
    return True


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
