"""Encodes a step's arguments, so that a replay can compare them with the recorded ones. No I/O.

The *intent* is the part of the arguments that must be the same on replay: all of them, unless ``intent=`` is given.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
from collections.abc import Collection
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from participant.agents.steps.errors import stored_module
from participant.agents.steps.objects import Fixtures, digest_of
from participant.effects.entries import UNKNOWN_ARGUMENTS, intent_digest
from participant.state.encoding.message_id import PrintedId
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.protobuf import is_protobuf, protobuf_out
from participant.state.encoding.schema import type_name
from protocol.errors import LimitExceeded, Unsavable
from protocol.limits import EFFECT_KEY_BYTES_MAX
from protocol.values import arrays

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_ENCODE_ERRORS: Final = (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError)


def _hook_out(value: Any) -> Any:  # noqa: ANN401 - msgspec's hook takes and gives anything
    if type(value) is PrintedId:
        return bytes(value)
    if is_pydantic(type(value)):
        plain = value.model_dump(mode="json")
        if _has_sets(value.__class__):
            with contextlib.suppress(TypeError):  # a set of models
                return _with_sorted_sets(plain, value.model_dump())
        return plain
    raise TypeError(type_name(value))


@functools.lru_cache(1024)
def _has_sets(model: Any) -> bool:  # noqa: ANN401 - a pydantic class
    waiting = [model.__pydantic_core_schema__]
    seen = set[int]()
    while waiting:
        node = waiting.pop()
        if isinstance(node, dict | list | tuple) and id(node) not in seen:
            seen.add(id(node))
            if isinstance(node, dict) and node.get("type") in ("set", "frozenset"):
                return True
            waiting += node.values() if isinstance(node, dict) else node
    return False


def _with_sorted_sets(plain: Any, value: Any) -> Any:  # noqa: ANN401 - a model as JSON, and as Python
    """Sort sets, whose order varies between processes. Sets of numbers are stable, and were recorded unsorted."""
    if not isinstance(plain, dict | list) or not isinstance(value, Collection) or len(plain) != len(value):
        return plain
    if isinstance(value, set | frozenset):
        return plain if all(type(item) in {int, float} for item in value) else sorted(plain, key=_encode)
    if isinstance(plain, list):
        return list(map(_with_sorted_sets, plain, value))
    if isinstance(value, dict):
        return dict(zip(plain, map(_with_sorted_sets, plain.values(), value.values()), strict=True))
    return plain


def _hook_of_intents(value: Any) -> Any:  # noqa: ANN401 - as above
    if isinstance(value, str):  # a subclass, such as the text of a LangChain message
        return str.__str__(value)
    if is_protobuf(type(value)):
        return protobuf_out(value)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return arrays.written(value) if arrays.library_of(type(value)) else _hook_out(value)


_encode_intent: Final = msgspec.msgpack.Encoder(enc_hook=_hook_of_intents, order="deterministic").encode
"""Also encodes arrays and protobuf messages. Elsewhere only their type counts, to match already stored entries."""
_encode: Final = msgspec.msgpack.Encoder(enc_hook=_hook_out, order="deterministic").encode
"""Equal values have equal encodings: the order of a dict's keys or a set's items does not count."""
_EMPTY_PARTS: Final = _encode("parts") + _encode(())
_NOTHING: Final = frozenset(map(_encode, (None, "", b"", (), {})))
"""Empty values, which identify nothing. As a key they are usually a mistake: all orders that have no number yet would
count as the same order."""


def encoded_intent(agent: str, step: str, intent: object) -> bytes:
    """Encode what must be the same when the turn runs again.

    Raises:
        Unsavable: It cannot be compared.
    """
    try:
        return _encode_intent(intent)
    except _ENCODE_ERRORS as error:
        raise Unsavable(
            agent,
            f"arguments of step {step}",
            type_name(intent),
            f"the arguments cannot be compared on replay ({error}); specify the identifying values with intent=(...)",
        ) from None


def encoded_key(agent: str, label: str, key: object) -> bytes:
    """Encode a key that the agent's author gave.

    Raises:
        Unsavable: It cannot be encoded.
        ValueError: It is empty.
        LimitExceeded: It is too long.
    """
    try:
        encoded = _encode(key)
    except _ENCODE_ERRORS as error:
        raise Unsavable(agent, f"key of {label}", type_name(key), str(error)) from None
    if encoded in _NOTHING:
        raise ValueError(f"agent {agent}: the key of {label} is {key!r}, but a key must not be empty")
    if len(encoded) > EFFECT_KEY_BYTES_MAX:
        raise LimitExceeded(
            f"agent {agent}: the key of {label} has {len(encoded)} bytes; at most {EFFECT_KEY_BYTES_MAX} are allowed"
        )
    return encoded


def is_distinctive(encoded: bytes) -> bool:
    """Whether an encoded intent is non-empty, and so can distinguish steps."""
    return encoded not in _NOTHING


class Compared(NamedTuple):
    """Digests of what a step is called with, beside its intent."""

    arguments: bytes = b""
    """Covers all arguments and bound values. Empty if the intent already covers them."""
    defaults: bytes = b""
    """Covers a local function's defaults, which capture values like a closure: ``lambda city=city: ...``."""
    objects: bytes = b""
    """Covers the values that `arguments` omits or counts only by type (`participant.agents.steps.objects`)."""


_NOTHING_BOUND: Final = Compared()


def compared(
    function: Callable[..., Any],
    arguments: tuple[Any, ...],
    keywords: dict[str, Any],
    *,
    declared: bool,
    fixtures: Fixtures | None = None,
) -> Compared:
    """Compute the digests of a step's function and arguments.

    Values that are bound to the function count, too: those that `functools.partial` binds, and those that a lambda
    captures. Stored entries depend on how `Compared.arguments` is computed, so that must not change.

    Args:
        function: The step's function.
        arguments: Arguments of the call.
        keywords: Keyword arguments of the call.
        declared: Whether ``intent=`` was given.
        fixtures: The objects that the agent held before its first message.
    """
    defaults: tuple[Any, ...] = ()
    if type(function) is FunctionType:
        if not (declared or "<" in function.__qualname__ or function.__closure__ or function.__dict__):
            return _NOTHING_BOUND
        if "<locals>" in function.__qualname__:
            defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).items())
    given = [*arguments, *keywords.items()]
    code: list[object] = []
    bound = list(_bound(function, code))
    values = [value for value, is_object in bound if not (is_object and given)]
    pieces = [*map(_piece, values)]
    # Without ``intent=``, the intent has all that was given.
    has_more = declared or any(known for known, _ in pieces) or bool(values and not given)
    if has_more:
        values = values + given
        pieces = [*pieces, *map(_piece, given)]
    digest = intent_digest(_encode([piece for _, piece in pieces])) if has_more else b""
    if has_more and pieces and not any(known for known, _ in pieces):
        digest = UNKNOWN_ARGUMENTS
    left_out = [value for value, is_object in bound if is_object and given]
    left_out += [value for value, (known, _) in zip(values, pieces, strict=True) if not known]
    of_defaults = intent_digest(_encode([_piece(default)[1] for default in defaults])) if defaults else b""
    return Compared(digest, of_defaults, digest_of((*left_out, *defaults), fixtures, code))


def values_bound_to(function: Callable[..., Any]) -> list[object]:
    """The object of a method, and what a closure or a `functools.partial` holds."""
    return [value for value, _ in _bound(function, [])]


def with_legacy_message_id(encoded: bytes, message_id: bytes) -> bytes:
    """An encoded key or intent, as it was when ``f"{ctx.message_id}"`` gave the ``repr`` of the id."""
    return replace_text(encoded, message_id.hex(), repr(bytes(message_id)))


def without_empty_parts(encoded: bytes) -> bytes:
    """An encoded key or intent as release 0.2.0 wrote it, whose `Say` had no field ``parts``."""

    def stripped(value: object) -> object:
        if isinstance(value, list):
            return [stripped(item) for item in value]
        if not isinstance(value, dict):
            return value
        is_say = isinstance(value.get("text"), str) and value.get("parts") == []
        return {key: stripped(item) for key, item in value.items() if not (is_say and key == "parts")}

    if _EMPTY_PARTS not in encoded:
        return encoded
    try:
        return msgspec.msgpack.encode(stripped(msgspec.msgpack.decode(encoded)))
    except _ENCODE_ERRORS:  # a dict with records as keys cannot be decoded
        return encoded


def replace_text(encoded: bytes, text: str, replacement: str) -> bytes:
    """Replace a substring in all strings of an encoded key or intent."""

    def rewrite(value: object) -> object:
        if isinstance(value, str):
            return value.replace(text, replacement)
        if isinstance(value, bytes):
            return value.replace(text.encode(), replacement.encode())
        if isinstance(value, dict):
            return {rewrite(key): rewrite(item) for key, item in value.items()}
        return tuple(map(rewrite, value)) if isinstance(value, list | tuple) else value

    return msgspec.msgpack.encode(rewrite(msgspec.msgpack.decode(encoded))) if text.encode() in encoded else encoded


def _piece(value: object) -> tuple[bool, bytes]:
    """Whether a value can be encoded, and its encoding or else its type's name."""
    try:
        return True, _encode(value)
    except _ENCODE_ERRORS:
        cls = type(value)
        return False, f"{stored_module(cls)}.{cls.__qualname__}".removeprefix("builtins.").encode()


def _bound(function: Any, code: list[object]) -> Iterator[tuple[Any, bool]]:  # noqa: ANN401 - any callable
    """Values that are bound to a function, each with whether it is the object of a method.

    Functions and classes that the step's name does not identify are appended to `code`.
    """
    pending = [function]
    seen = set[int]()
    while pending:
        current = pending.pop()
        if id(current) in seen:
            continue  # a function that refers to itself
        seen.add(id(current))
        while isinstance(current, functools.partial):
            yield from ((value, False) for value in (*current.args, *sorted(current.keywords.items())))
            current = current.func
        if type(current) is FunctionType and "<" in current.__qualname__:
            code.append(current)
        owner = getattr(current, "__self__", None if inspect.isroutine(current) else current)
        if not _is_code(owner):
            yield owner, True
        cells = getattr(current, "__closure__", None) or ()
        for name, cell in zip(current.__code__.co_freevars if cells else (), cells, strict=True):
            with contextlib.suppress(ValueError):  # not filled yet
                if not _is_code(held := cell.cell_contents):
                    yield held, False
                    continue
                pending.append(held)
                # A decorated function has given the step its name, and `super()` needs the cell with the class.
                if held is not None and held is not getattr(current, "__wrapped__", None) and name != "__class__":
                    code.append(held)


def _is_code(value: object) -> bool:
    return value is None or inspect.isroutine(value) or inspect.isclass(value) or inspect.ismodule(value)
