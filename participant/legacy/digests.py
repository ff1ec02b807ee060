"""The digests and encodings of releases up to 0.4.0. This module is frozen: stored records depend on each byte. No I/O.

Those releases recorded no `participant.agents.steps.identity.Identity`, so their records are compared by these digests.
New records have them too. After a rollback or an undo, a call may meet the record of another turn from any release.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from participant.agents.steps.arguments import ENCODE_ERRORS, encode_plainly, replace_text
from participant.agents.steps.errors import stored_module
from participant.agents.steps.identity import Match
from participant.agents.steps.objects import Fixtures, digest_of
from participant.effects.entries import UNKNOWN_ARGUMENTS, intent_digest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from participant.agents.replay.history import RecordedCall
    from participant.agents.steps.rules import Call

_EMPTY_PARTS: Final = encode_plainly("parts") + encode_plainly(())


class LegacyEncoding(msgspec.Struct, frozen=True):
    """A call as an earlier release encoded it: with the ``repr`` of a message id, or with a `Say` without ``parts``."""

    name: str
    key: bytes
    intent: bytes


def legacy_encoding(call: Call, message_id: bytes) -> LegacyEncoding | None:
    """Return the other form under which a call may be recorded, or None if all releases encode it alike."""
    key = without_empty_parts(call.key)
    intent = without_empty_parts(call.encoded_intent)
    if key != call.key or intent != call.encoded_intent:
        return LegacyEncoding(call.name, key, intent_digest(intent))
    printed = message_id.hex()
    if printed not in call.name and printed.encode() not in key + intent:
        return None
    return LegacyEncoding(
        call.name.replace(printed, repr(bytes(message_id))),
        with_legacy_message_id(key, message_id),
        intent_digest(with_legacy_message_id(intent, message_id)),
    )


def legacy_intents(call: Call) -> list[bytes]:
    """Return the intents under which an earlier release may have recorded a call, from the newest release down."""
    encodings = call.legacy_encodings or (call.encoded_intent,)
    return [intent_digest(form) for encoded in encodings for form in (encoded, without_empty_parts(encoded))]


def compare_with_legacy(record: RecordedCall, call: Call) -> Match:
    """Compare a call with a record that has no identity. Other bound values may be only a timestamp."""
    intents = legacy_intents(call)
    # Only 0.4.0 recorded code versions. There, a less exact digest is that of another call.
    if record.intent not in (intents[:2] if record.traits.code_version else intents):
        return Match.DIFFERENT
    return Match.EQUAL if record.traits.bound_values_digest == call.bound_values_digest else Match.SIMILAR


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
    digest = intent_digest(encode_plainly([piece for _, piece in pieces])) if has_more else b""
    if has_more and pieces and not any(known for known, _ in pieces):
        digest = UNKNOWN_ARGUMENTS
    left_out = [value for value, is_object in bound if is_object and given]
    left_out += [value for value, (known, _) in zip(values, pieces, strict=True) if not known]
    of_defaults = intent_digest(encode_plainly([_piece(default)[1] for default in defaults])) if defaults else b""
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
    except ENCODE_ERRORS:  # a dict with records as keys cannot be decoded
        return encoded


def _piece(value: object) -> tuple[bool, bytes]:
    """Whether a value can be encoded, and its encoding or else its type's name."""
    try:
        return True, encode_plainly(value)
    except ENCODE_ERRORS:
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
