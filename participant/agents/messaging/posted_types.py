"""Checks the type of JSON that is posted to a workflow.

A workflow declares no handlers, and a later ``receive`` may name any class. So a type is refused only if this process
has no message class of that name.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from difflib import get_close_matches

from participant.agents.messaging.message_types import MessageType, is_message_type, named
from participant.agents.messaging.requests import is_request_type
from protocol.errors import UndecodableMessage


def require_message_class(name: str, *, kind: str, module: str) -> None:
    """Raise `UndecodableMessage` if no ``receive`` could take this type. `module` defines the workflow."""
    class_name = name.partition("[")[0]
    nearby = [item for item in getattr(sys.modules.get(module), "__dict__", {}).values() if isinstance(item, type)]
    if any(_is_called(cls, class_name) for classes in (nearby, _all_classes()) for cls in classes):
        return
    known = [kind, *(named(cls)[0] for cls in nearby if is_message_type(cls))]
    hint = "".join(f" Did you mean {match!r}?" for match in get_close_matches(name, known, n=1))
    raise UndecodableMessage(
        f"workflow {kind} cannot receive {name!a}: the worker has no message class of that name.{hint} "
        "Correct the type, or deploy code that imports its class at startup"
    )


def check_request(candidates: Sequence[MessageType], text: bytes) -> None:
    """Raise `UndecodableMessage` if JSON fits none of the `Request` classes of its name. Its caller can correct it."""
    problem = ""
    for entry in candidates:
        if not is_request_type(entry.cls):
            return
        try:
            entry.schema.decode_json(text, [])
        except Exception as error:  # noqa: BLE001 - a message class's own validation may raise anything
            problem = problem or f"invalid JSON for message {entry.name!r} version {entry.version}: {error}"
        else:
            return
    if problem:
        raise UndecodableMessage(problem)


def _is_called(cls: type, name: str) -> bool:
    current, _, former = named(cls)
    return name in (current, *former) and is_message_type(cls)


def _all_classes() -> Iterator[type]:
    pending: list[type] = [object]
    seen: set[int] = set()  # a metaclass may make its classes unhashable
    while pending:
        subclasses: list[type] = type.__subclasses__(pending.pop())
        for cls in subclasses:
            if id(cls) not in seen:
                seen.add(id(cls))
                pending.append(cls)
                yield cls
