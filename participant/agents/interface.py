"""Lists the messages that an agent class accepts from outside, and the types of its replies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from participant.agents.calls.answer_types import returned_by
from participant.agents.messaging.message_types import MessageType, class_of, nearest
from participant.agents.messaging.requests import is_request_type, reply_type
from participant.agents.persistence.code_digest import is_application_module
from participant.agents.versions.catalog import handled_types
from participant.agents.versions.received import received_types
from participant.state.encoding.json_types import JsonTypes

if TYPE_CHECKING:
    from participant.agents.agent import Agent

_WORKFLOW_INTERNALS: Final = "participant.workflows.messages"


class Accepted(NamedTuple):
    """One message that an agent class accepts."""

    message: MessageType
    reply: Any
    """The handler's return annotation, or the reply type of a `Request` that a workflow may ``receive``."""
    has_handler: bool
    """False for one that a workflow may ``receive``."""


def accepted_by(cls: type[Agent]) -> list[Accepted]:
    """Return the messages of a class's handlers, and then those that a workflow can receive."""
    handlers = cls.__cleancut_handlers__
    accepted: dict[tuple[str, int], Accepted] = {}
    for message in handled_types(cls):
        if class_of(message.cls).__module__ != _WORKFLOW_INTERNALS:
            reply = returned_by(handlers[nearest(message.cls, handlers)].function)
            accepted.setdefault((message.name, message.version), Accepted(message, reply, has_handler=True))
    package = cls.__module__.partition(".")[0]
    for message, *_ in received_types(cls).values():
        if is_application_module(message.cls.__module__, package):
            reply = reply_type(message.cls) if is_request_type(message.cls) else None
            accepted.setdefault((message.name, message.version), Accepted(message, reply, has_handler=False))
    return list(accepted.values())


def message_form(message: MessageType) -> dict[str, Any]:
    """A message that an agent accepts."""
    types = JsonTypes("#/$defs/")
    schema = types.of(message.schema.info) | {"$defs": types.definitions}
    return {
        "type": message.name,  # its registered name
        "version": message.version,  # its registered version
        "schema": msgspec.json.decode(msgspec.json.encode(schema)),  # the JSON Schema of its body
    }
