"""Finds the message classes that a workflow can receive, so that they are registered like those of a handler.

A ``receive`` names its class only when it runs, which may be days after the worker has registered. So every message
class counts that has a name where the workflow is defined, or in a module of the application that is used there.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import lru_cache
from types import FunctionType, ModuleType, UnionType
from typing import TYPE_CHECKING, Any, Final, Union, get_args

from participant.agents.messaging.message_types import MessageType, is_message_type, subclasses_of
from participant.agents.persistence.code_digest import is_application_module

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from participant.agents.agent import Agent

_CLASSES_MAX: Final = 256
"""Each class costs time at startup, and a catalog has room for about this many. The nearest ones are kept."""
_UNIONS: Final = (UnionType, type(Union[int, str]))  # noqa: UP007 - the type of that spelling


def _received_types(workflow: type[Agent]) -> dict[tuple[str, int], list[MessageType]]:
    """Return the classes by registered name and version, nearest first. Two modules may use the same name."""
    if workflow.__cleancut_fallback__ is None:
        return {}
    package = workflow.__module__.partition(".")[0]
    members = _members_of(workflow.__module__)
    modules = [name for name in dict.fromkeys(map(_module_of, members)) if is_application_module(name, package)]
    members += [member for name in modules for member in _members_of(name)]
    classes = dict.fromkeys([*workflow.__cleancut_local_messages__, *message_classes_in(members)])
    for cls in list(classes):
        # The subclasses of an imported `BaseModel` would be all models of the process.
        if is_application_module(cls.__module__, package):
            classes.update(dict.fromkeys(subclasses_of(cls)))

    found: dict[tuple[str, int], list[MessageType]] = {}
    for cls in list(classes)[:_CLASSES_MAX]:
        # Many of these classes are never sent, and may have fields that no message can have.
        with suppress(Exception):
            entry = MessageType(cls)
            for name in (entry.name, *entry.old_names):
                found.setdefault((name, entry.version), []).append(entry)
    return found


received_types: Final[Callable[[Any], dict[tuple[str, int], list[MessageType]]]] = lru_cache(1024)(_received_types)


def message_classes_in(values: Iterable[Any]) -> Iterator[type]:
    """Yield the message classes among these values, and in aliases such as ``Event = Paid | Refunded``."""
    for value in values:
        # `isinstance` would ask a proxy object for its class, which runs its code.
        if type(value) in _UNIONS:
            yield from message_classes_in(get_args(value))
        elif issubclass(type(value), type) and is_message_type(value):
            yield value


def _members_of(module: str) -> list[Any]:
    return list(getattr(sys.modules.get(module), "__dict__", {}).values())


def _module_of(value: Any) -> str:  # noqa: ANN401 - any global variable
    if type(value) is ModuleType:
        return value.__name__
    return str(value.__module__) if issubclass(type(value), type | FunctionType) else "builtins"
