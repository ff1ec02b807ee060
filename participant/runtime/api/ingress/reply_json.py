"""Converts replies and rejections to JSON for the HTTP API."""

from __future__ import annotations

import base64
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from participant.agents.calls.answer_types import as_defined_now, returned_by, schema_of, type_named
from participant.agents.steps.errors import decode_error
from participant.state.encoding.protobuf import is_protobuf, protobuf_to_json
from protocol.calls import ANSWERED, REJECTED, encode
from protocol.epochs.contents import decode_value
from protocol.offline.reader import shown

if TYPE_CHECKING:
    from participant.agents.agent import Agent
    from protocol.calls import Answer


def document_of(cls: type[Agent], answer: Answer, *, raw: bool) -> dict[str, Any]:
    """Build the API document for a return value or rejection. With `raw`, the answer stays encoded, in base64."""
    if raw:
        return {"state": ANSWERED, "reply": base64.b64encode(encode(answer)).decode()}
    if not answer.error:
        return {"state": ANSWERED, "reply": _json(cls, answer)}
    error = decode_error(answer.error)
    data = {name: _datum(value) for name, value in vars(error).items() if not name.startswith("_")}
    return {"state": REJECTED, "type": answer.type, "reason": str(error), "data": data}


def _datum(value: object) -> object:
    try:
        return msgspec.Raw(msgspec.json.encode(value, enc_hook=model_json, order="deterministic"))
    except Exception:  # noqa: BLE001 - JSON has no form for it
        return None


def _json(cls: type[Agent], answer: Answer) -> object:
    """A reply in the form in which the API takes messages."""
    try:
        value = schema_of(as_defined_now(_type_named(cls, answer.type))).decode(answer.value)  # type: ignore[arg-type]  # a class is hashable
        return msgspec.Raw(msgspec.json.encode(value, enc_hook=model_json, order="deterministic"))
    except Exception:  # noqa: BLE001 - the class has changed since, or JSON has no form for the value
        return shown(decode_value(answer.value, "reply"))


@lru_cache(1024)
def _type_named(cls: type[Agent], name: str) -> Any:  # noqa: ANN401 - a type form
    """Resolve a reply type by name. Cached, because the search would take a tenth of a call's CPU time."""
    handlers = [entry.function for entry in cls.__cleancut_handlers__.values()]
    return type_named(name, map(returned_by, handlers), {handler.__module__: 0 for handler in handlers})


def model_json(model: Any) -> object:  # noqa: ANN401 - a pydantic model or a protobuf message
    """The msgspec encoding hook for protobuf messages and pydantic models."""
    if is_protobuf(type(model)):
        return protobuf_to_json(model)
    return model.model_dump(mode="json", by_alias=True)
