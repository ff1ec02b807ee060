"""Adds an application's own types to the OpenAPI document of the HTTP API.

Each kind gets a copy of the route that posts a message, with its name in the path. The schemas are named:

* ``Message.KIND``: the requests that a kind accepts, told apart by ``type``;
* ``Request.KIND.TYPE``: one of these;
* ``Reply.KIND.TYPE``: what the handler of one message returns;
* ``Answered.KIND`` and ``Pending.KIND``: the response to a call;
* ``Input.CLASS`` and ``Output.CLASS``: a class as it is sent, and as it is returned.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any, Final

from participant.agents.agent import Agent
from participant.agents.interface import Accepted, accepted_by
from participant.clients.portable_schemas import SCHEMAS, make_portable
from participant.sources import Source
from participant.state.encoding.describing import described
from participant.state.encoding.json_types import JsonSchema, JsonTypes, any_of, unused_name
from participant.state.encoding.model_fields import TYPE
from protocol.errors import ConfigError

_JSON: Final = "application/json"


def add_application(document: dict[str, Any], app: object) -> list[str]:
    """Describe the agents and workflows of `app` in `document`. Return warnings for the author of a client.

    Raises:
        ConfigError: `app` has something other than agents and sources, or no agent.
    """
    classes = list(dict.fromkeys(classes_in(app)))
    if not classes:
        raise ConfigError("--app", "it holds no agents: specify a list of agents, or of their classes")
    by_kind: dict[str, list[Accepted]] = {}
    for cls in classes:
        for kind in cls.__cleancut_kinds__:  # agents keep their ids when their kind is renamed
            by_kind.setdefault(kind, []).extend(accepted_by(cls))
    descriptions = {cls.kind: inspect.cleandoc(cls.__doc__ or "") for cls in classes}
    routes = _KindRoutes(document, _default_versions(by_kind))
    for kind, messages in sorted(by_kind.items()):
        if messages:
            routes.add(kind, messages, descriptions.get(kind, ""))
    routes.add_classes()
    warnings = routes.warnings()
    make_portable(document)
    return warnings


def classes_in(app: object) -> Iterator[type[Agent]]:
    """Yield the agent classes in the value of ``--app``."""
    if isinstance(app, Agent):
        yield type(app)
    elif isinstance(app, type) and issubclass(app, Agent):
        yield app
    elif isinstance(app, Mapping):
        for key, item in app.items():
            yield from classes_in(key if isinstance(key, type) else item)
    elif isinstance(app, list | tuple | set | frozenset):
        for item in app:
            yield from classes_in(item)
    elif not isinstance(app, Source):
        raise ConfigError("--app", f"{app!r:.100} is not an agent: specify a list of agents, or of their classes")


def _default_versions(by_kind: Mapping[str, list[Accepted]]) -> dict[str, int]:
    """A request without a version means the newest one that a handler of any kind has."""
    handled = (accepted.message for messages in by_kind.values() for accepted in messages if accepted.has_handler)
    return dict(sorted((message.name, message.version) for message in handled))


class _KindRoutes:
    def __init__(self, document: dict[str, Any], default_versions: Mapping[str, int]) -> None:
        self._paths = document["paths"]
        self._schemas = document["components"]["schemas"]
        self._untyped = self._paths["/v1/agents/{agent}/messages"]["post"]
        self._default_versions = default_versions
        self._inputs = JsonTypes(f"{SCHEMAS}Input.")
        self._outputs = JsonTypes(f"{SCHEMAS}Output.", is_output=True)

    def add(self, kind: str, messages: list[Accepted], description: str) -> None:
        """Add the route of one kind."""
        operation = deepcopy(self._untyped)
        operation.update(operationId=f"send_to_{kind}", tags=[kind], description=description)
        name = {"name": "name", "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        # With `raw`, a reply would not have the type that is described here.
        query = [parameter for parameter in operation["parameters"] if parameter["name"] not in {"agent", "raw"}]
        operation["parameters"] = [name, *query]
        requests = [self._define(f"Request.{kind}.{each.message.name}", self._request(each)) for each in messages]
        request = self._define(f"Message.{kind}", any_of(requests))
        operation["requestBody"]["content"][_JSON]["schema"] = request

        replies = any_of([member for accepted in messages for member in self._replies(kind, accepted)])
        answered = self._define(f"Answered.{kind}", self._response("answered", replies))
        pending = self._define(f"Pending.{kind}", self._response("pending", {"type": "null"}))
        duplicate = {"$ref": f"{SCHEMAS}TakenMessage"}
        responses = operation["responses"]
        # A Go client decodes every success by the schema of status 200.
        responses["200"]["content"] = {_JSON: {"schema": any_of([answered, pending, duplicate])}}
        responses["202"]["content"] = {_JSON: {"schema": pending}}
        self._paths[f"/v1/agents/{kind}/{{name}}/messages"] = {"post": operation}

    def add_classes(self) -> None:
        """Add the classes to which the routes refer."""
        for name, schema in self._inputs.definitions.items():
            _move_defaults_to_descriptions(schema)
            self._move_tags_to_classes(schema)
            self._schemas[f"Input.{name}"] = schema
        for name, schema in self._outputs.definitions.items():
            self._schemas[f"Output.{name}"] = schema

    def warnings(self) -> list[str]:
        """Name the replies that only a Python caller can tell apart, because JSON has no class names."""
        return [
            f"a reply may hold {first} or {second}, but their JSON looks the same. "
            'Give each a field with its own constant, such as `outcome: Literal["accepted"] = "accepted"`'
            for first, second in dict.fromkeys(self._outputs.indistinguishable_members())
        ]

    def _move_tags_to_classes(self, union: JsonSchema) -> None:
        """Make the members of a union plain references, so that a caller passes the generated class itself."""
        for member in union.get("anyOf", ()):
            match member:
                case {"allOf": [{"$ref": str(reference)}, {"properties": tag}]} if TYPE in tag:
                    fields = self._inputs.definitions[reference.removeprefix(f"{SCHEMAS}Input.")]["properties"]
                    # Generators drop underscores, so the tag would clash with a field `type`.
                    if not any(name.strip("_").lower() == TYPE.strip("_") for name in fields):
                        fields.update(tag)
                    member.clear()
                    member["$ref"] = reference
                case _:
                    pass

    def _define(self, name: str, schema: JsonSchema) -> JsonSchema:
        name = unused_name(name, self._schemas)
        self._schemas[name] = schema
        return {"$ref": SCHEMAS + name}

    def _request(self, accepted: Accepted) -> JsonSchema:
        message = accepted.message
        properties = self._untyped["requestBody"]["content"][_JSON]["schema"]["properties"] | {
            "type": {"type": "string", "enum": [message.name]},
            "version": {"type": "integer", "enum": [message.version]},
            "body": self._inputs.of(message.schema.info, message.name),
        }
        del properties["encoded"]
        required = ["type", "body"]
        if message.version != self._default_versions.get(message.name, 1):
            required.append("version")
        return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}

    def _replies(self, kind: str, accepted: Accepted) -> list[JsonSchema]:
        """Define a handler's reply, and return its alternatives. Generators need the union of a kind's to be flat."""
        try:
            info = described(accepted.reply)
        except TypeError, NameError:
            info = described(Any)  # such a reply is encoded by the type of its value
        reply = self._outputs.of(info)
        self._define(f"Reply.{kind}.{accepted.message.name}", reply)
        definition = self._outputs.definitions.get(reply.get("$ref", "").removeprefix(f"{SCHEMAS}Output."), reply)
        alternatives: list[JsonSchema] = deepcopy(definition.get("anyOf", [reply]))
        return alternatives

    def _response(self, state: str, reply: JsonSchema) -> JsonSchema:
        untyped = self._schemas["Reply"]
        properties = untyped["properties"] | {"state": {"type": "string", "enum": [state]}, "reply": reply}
        return {"type": "object", "properties": properties, "required": untyped["required"]}


def _move_defaults_to_descriptions(record: JsonSchema) -> None:
    """Generators take a field with ``default`` to be always present, and would make the caller write it."""
    for field in record.get("properties", {}).values():
        if "default" in field:
            default = json.dumps(field.pop("default"))
            field["description"] = f"{field.get('description', '')} Default: {default}.".lstrip()
