"""Converts replies, rejections and streamed items to JSON for the HTTP API.

A value is decoded by its class, and written in the form that ``cleancut openapi --app`` describes. If that fails, the
client gets the fields as they are stored, and a ``warning`` that says why. The log has it too.
"""

from __future__ import annotations

import base64
import sys
from collections import defaultdict
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.agents.calls.answer_types import as_defined_now, returned_by, schema_of, type_named
from participant.agents.calls.errors import CallFailed
from participant.agents.messaging.message_types import named
from participant.agents.messaging.requests import is_request_type, reply_type
from participant.agents.persistence.code_digest import is_application_module
from participant.agents.steps.errors import decode_error
from participant.agents.streaming import INNER_WORDS, STREAMED_TYPES, WORDS
from participant.agents.versions.received import received_types
from participant.state.dropped_fields import read_reply
from participant.state.encoding.to_json import has_class_defaults, set_class_defaults, to_json
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.calls import ANSWERED, FAILED, REJECTED, Answer, encode
from protocol.epochs.contents import decode_value
from protocol.errors import describe
from protocol.offline.reader import shown
from protocol.values.finite_json import NotFinite

if TYPE_CHECKING:
    from participant.agents.agent import Agent
    from participant.state.encoding.schema import Schema

_CAUSE_CHARS_MAX: Final = 400


def document_of(cls: type[Agent], answer: Answer, *, raw: bool) -> dict[str, Any]:
    """Build the API document for a return value or rejection. With `raw`, the answer stays encoded, in base64."""
    if raw:
        return {"state": ANSWERED, "reply": base64.b64encode(encode(answer)).decode()}
    if answer.error:
        return _rejection(answer)
    declared = _handlers_type(cls, answer.type)  # type: ignore[arg-type]  # a class is hashable
    if declared is None:
        # No annotation names its class, so no schema promises a form, and nothing is refused.
        return {"state": ANSWERED, **_by_loaded_class("reply", f"a reply of {cls.kind}", answer.type, answer.value)}
    try:
        schema = schema_of(as_defined_now(declared))
        reply = _written(read_reply(schema, answer.value, for_client=True), schema)
    except Exception as error:  # noqa: BLE001 - a class's own code may raise anything
        problem = _misfit(f"a reply of {cls.kind}", answer.type, error)
        refusal = problem if isinstance(error, NotFinite) else checks.UNTYPED_REPLY.describe(problem)
        return {"state": ANSWERED, **_as_stored("reply", answer.value, problem), "refusal": refusal}
    return {"state": ANSWERED, "reply": reply}


def item_of(name: str, value: bytes) -> dict[str, Any]:
    """Return the ``data`` of a streamed item's event, and maybe its ``warning``."""
    if name.startswith((WORDS, INNER_WORDS)):
        return {"data": schema_of(str).decode(value)}
    return _by_loaded_class("data", "a streamed item", name, value, STREAMED_TYPES.get(name))


def _rejection(answer: Answer) -> dict[str, Any]:
    error = decode_error(answer.error)
    if isinstance(error, CallFailed):  # a workflow has not answered, which is not the program's refusal
        return {"state": FAILED, "reason": str(error), "is_final": True}
    data: dict[str, object] = {}
    document: dict[str, Any] = {"state": REJECTED, "type": answer.type, "reason": str(error), "data": data}
    for name, value in vars(error).items():
        if not name.startswith("_"):
            try:
                data[name] = _written(value)
            except NotFinite as problem:
                data[name] = shown(value)
                document["warning"] = f"{answer.type}.{name} is given with text for its numbers: {problem}"
            except Exception:  # noqa: BLE001 - a class's own code may raise anything
                data[name] = None
                lost = ", ".join(name for name, datum in data.items() if datum is None)
                document["warning"] = f"attributes of {answer.type} have no JSON form, and are given as null: {lost}"
    if "warning" in document:
        warn_once(document["warning"])
    return document


def _by_loaded_class(key: str, what: str, name: str, value: bytes, known: type | None = None) -> dict[str, Any]:
    """Write a value whose class is known only by its name."""
    declared = known or _loaded_type(name)
    if declared is None:
        problem = (
            f"{what} has the type {name}, and this participant has no single class of that name. Import it at the "
            "top of a module, and name it in the return annotation of a handler that returns it"
        )
        return _as_stored(key, value, problem)
    try:
        schema = schema_of(declared)
        # Unlike `decode`, `load` notices the fields of another class with the same name.
        return {key: _written(schema.load(value), schema)}
    except Exception as error:  # noqa: BLE001 - a class's own code may raise anything
        return _as_stored(key, value, _misfit(what, name, error))


def _written(value: object, schema: Schema | None = None) -> msgspec.Raw:
    if schema is None or _has_class_defaults(schema):
        set_class_defaults(value)
    return msgspec.Raw(to_json(value))


@lru_cache(1024)
def _has_class_defaults(schema: Schema) -> bool:
    return has_class_defaults(schema.info)


def _misfit(what: str, name: str, error: Exception) -> str:
    if isinstance(error, NotFinite):
        return f"{what} cannot be written as JSON: {error}. A Python client can still read it"
    return (
        f"{what} cannot be written as JSON of the type {name} ({describe(error)[:_CAUSE_CHARS_MAX]}). Give a new field "
        "a default, and each part a JSON form"
    )


def _as_stored(key: str, value: bytes, problem: str) -> dict[str, Any]:
    warning = f"{problem}. Only its stored fields can be given"
    warn_once(warning)
    try:
        stored = msgspec.Raw(to_json(schema_of(Any).decode(value)))
    except Exception:  # noqa: BLE001 - the form of `cleancut agent show` can hold anything
        stored = shown(decode_value(value, key))
    return {key: stored, "warning": warning}


@lru_cache(1024)
def _handlers_type(cls: type[Agent], name: str) -> Any:  # noqa: ANN401 - a type form
    """Resolve a name among the handlers' classes, or return None. Uncached, it takes a tenth of a call's CPU time."""
    handlers = [entry.function for entry in cls.__cleancut_handlers__.values()]
    requests = (
        entry.cls for entries in received_types(cls).values() for entry in entries if is_request_type(entry.cls)
    )
    try:
        returned = (*map(returned_by, handlers), *map(reply_type, requests))
        return type_named(name, returned, {handler.__module__: 0 for handler in handlers})
    except KeyError, TypeError:  # TypeError: a class of that name takes no arguments
        return None


def _loaded_type(name: str) -> Any:  # noqa: ANN401 - a type form
    """Resolve a name among the classes of the application's modules, or return None."""
    return as_defined_now(_search_modules(name, len(sys.modules)))


@lru_cache(1024)
def _search_modules(name: str, _module_count: int) -> Any:  # noqa: ANN401 - a type form
    """`_module_count` only repeats the search after an import."""
    by_name: defaultdict[str, set[type]] = defaultdict(set)
    for module_name, module in list(sys.modules.items()):
        if is_application_module(module_name, ""):
            for member in list(getattr(module, "__dict__", {}).values()):
                # `isinstance` would ask a proxy object for its class, which runs its code.
                if issubclass(type(member), type):
                    by_name[named(member)[0]].add(member)
    unambiguous = [classes.pop() for classes in by_name.values() if len(classes) == 1]
    try:
        return type_named(name, unambiguous, ())
    except KeyError, TypeError:
        return None
