"""Decodes an epoch's chunks without the user's classes: values, keyed segments, mailboxes, timers, channel states.

Used to verify and display epochs. Only msgpack is decoded, into plain Python values: nothing is imported, the only
extension decoded is a zoned time, and cloudpickle is never loaded (T4).

For any input, these functions raise only `ObjectCorrupt`, with the caller's `name`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import msgspec

from protocol.calls import Answer
from protocol.channels.items import KIND_MESSAGE, item_kind, message_payload, split_items
from protocol.envelope import MIGRATION_TYPE, Envelope
from protocol.epochs.dead_letters import Letter
from protocol.epochs.journal import FinishedStep, OpenQuestion
from protocol.epochs.json_form import from_json
from protocol.epochs.manifest import FieldRef
from protocol.errors import IllegalName, MalformedFrame, ObjectCorrupt, printable
from protocol.ids import MESSAGE_ID_BYTES, agent_id
from protocol.limits import MESSAGE_BYTES_MAX, NESTING_MAX
from protocol.outputs.output import Output
from protocol.values import moments

_value: Final[msgspec.msgpack.Decoder[Any]] = msgspec.msgpack.Decoder(ext_hook=moments.read_anywhere)
_sent: Final = msgspec.msgpack.Decoder(tuple[int, bytes])
_pairs: Final = msgspec.msgpack.Decoder(list[tuple[Any, Any]], ext_hook=moments.read_anywhere)
_keys: Final = msgspec.msgpack.Decoder(list[Any], ext_hook=moments.read_anywhere)
_raws: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_timers: Final = msgspec.msgpack.Decoder(list[tuple[int, msgspec.Raw]])
_tokens: Final = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]])
_outputs: Final = msgspec.msgpack.Decoder(list[Output])
_journal: Final = msgspec.msgpack.Decoder(list[FinishedStep])
_questions: Final = msgspec.msgpack.Decoder(list[OpenQuestion])
_letters: Final = msgspec.msgpack.Decoder(list[Letter])
_replies: Final = msgspec.msgpack.Decoder(list[Answer])
_envelope: Final = msgspec.msgpack.Decoder(Envelope)
_bytes: Final = msgspec.msgpack.Decoder(bytes)
_BIN_HEADERS: Final = frozenset({0xC4, 0xC5, 0xC6})
"""First byte of a msgpack byte string: an envelope may lie in the list as it is or wrapped as one."""


def msgpack_of(field: FieldRef, data: bytes, name: str) -> bytes:
    """A field's value, one of its keyed segments, or its removed keys, in the form that the decoders here take."""
    return from_json(data, name) if field.serializer == "json" else data


def decode_sent(sent: bytes, name: str) -> tuple[int, bytes]:
    """The version and body in a `FinishedStep.sent`. The version is 0 if they were not kept."""
    return _decode(_sent, sent, name) if sent else (0, b"")


def decode_value(data: bytes, name: str) -> Any:  # noqa: ANN401 - any value
    """One msgpack value."""
    return _decode_state(_value, data, name)


def decode_segment(data: bytes, name: str) -> list[tuple[Any, Any]]:
    """Keys and values of one segment of a keyed field."""
    return _decode_state(_pairs, data, name)


def decode_keys(data: bytes, name: str) -> list[Any]:
    """Decode the removed keys of a keyed field. Empty data gives an empty list."""
    return _decode(_keys, data, name) if data else []


def decode_envelope(data: bytes | msgspec.Raw, name: str) -> Envelope:
    """One agent message, with legal names and an id of the right length."""
    return _checked(_decode(_envelope, data, name), name)


_check_agent: Final = lru_cache(maxsize=1024)(agent_id)
"""A long mailbox names the same few agents again and again."""


def _checked(envelope: Envelope, name: str) -> Envelope:
    if len(envelope.id) != MESSAGE_ID_BYTES:
        raise ObjectCorrupt("get", name, f"a message id of {len(envelope.id)} bytes, not {MESSAGE_ID_BYTES}")
    if len(envelope.body) > MESSAGE_BYTES_MAX and envelope.type != MIGRATION_TYPE:
        raise ObjectCorrupt("get", name, f"a message of {len(envelope.body)} bytes; at most {MESSAGE_BYTES_MAX}")
    try:
        _check_agent(envelope.source)
        _check_agent(envelope.target)
    except IllegalName as error:
        raise ObjectCorrupt("get", name, f"message {envelope.id.hex()}: {error}") from None
    return envelope


def decode_mailbox(data: bytes, name: str) -> list[Envelope]:
    """Decode a mailbox in handling order. Empty data gives an empty list."""
    if not data:
        return []
    return [decode_envelope(_unwrapped(raw, name), name) for raw in _decode(_raws, data, name)]


def decode_timers(data: bytes, name: str) -> list[tuple[int, Envelope]]:
    """Decode timers as (nanoseconds after the cut, message). Empty data gives an empty list."""
    if not data:
        return []
    return [(left, decode_envelope(_unwrapped(raw, name), name)) for left, raw in _decode(_timers, data, name)]


def decode_outputs(data: bytes, name: str) -> list[Output]:
    """Decode undelivered outputs, in order. Empty data gives an empty list."""
    if not data:
        return []
    outputs = _decode(_outputs, data, name)
    for output in outputs:
        if len(output.id) != MESSAGE_ID_BYTES:
            raise ObjectCorrupt("get", name, f"an output id of {len(output.id)} bytes, not {MESSAGE_ID_BYTES}")
        try:
            agent_id(output.agent)
        except IllegalName as error:
            raise ObjectCorrupt("get", name, f"output {output.id.hex()}: {error}") from None
    return outputs


def decode_journal(data: bytes, name: str) -> list[FinishedStep]:
    """Decode the finished steps of open turns, in completion order. Empty data gives an empty list."""
    return _check_message_ids(_decode(_journal, data, name), name) if data else []


def decode_questions(data: bytes, name: str) -> list[OpenQuestion]:
    """Decode the unanswered questions of open turns. Empty data gives an empty list."""
    return _check_message_ids(_decode(_questions, data, name), name) if data else []


def decode_letters(data: bytes, name: str) -> list[Letter]:
    """Decode dead letters, oldest first. Empty data gives an empty list."""
    letters = _decode(_letters, data, name) if data else []
    for letter in letters:
        _checked(letter.message, name)
    return letters


def decode_replies(data: bytes, name: str) -> list[Answer]:
    """One chunk of answers to calls from outside."""
    return _decode(_replies, data, name)


def _check_message_ids[Saved: (FinishedStep, OpenQuestion)](entries: list[Saved], name: str) -> list[Saved]:
    for entry in entries:
        if len(entry.message_id) != MESSAGE_ID_BYTES:
            raise ObjectCorrupt("get", name, f"a message id of {len(entry.message_id)} bytes, not {MESSAGE_ID_BYTES}")
    return entries


def decode_tokens(data: bytes, name: str) -> list[tuple[bytes, bytes]]:
    """Decode input deduplication entries: (message id, digest of target and body).

    Older builds stored a hash of the idempotency key instead of the message id.
    """
    return _decode(_tokens, data, name)


def decode_channel(data: bytes, count: int, name: str) -> list[bytes]:
    """Recorded items of a channel, encoded, in order."""
    try:
        return split_items(data, count)
    except MalformedFrame as error:
        raise ObjectCorrupt("get", name, str(error)) from None


def messages_of(items: list[bytes], name: str) -> list[Envelope]:
    """The agent messages among recorded items, in order."""
    return [decode_envelope(message_payload(item), name) for item in items if item_kind(item) == KIND_MESSAGE]


def _unwrapped(raw: msgspec.Raw, name: str) -> bytes | msgspec.Raw:
    view = memoryview(raw)
    return _decode(_bytes, raw, name) if view and view[0] in _BIN_HEADERS else raw


def _decode_state[T](decoder: msgspec.msgpack.Decoder[T], data: bytes, name: str) -> T:
    """Decode state. A frozen record used as a dict key would decode to an unhashable map, so it becomes pairs."""
    try:
        return _decode(decoder, data, name)
    except ObjectCorrupt as error:
        if "hashable" not in error.reason:
            raise
    return _decode(decoder, _with_pairs(data, name, 0, in_key=False), name)


def _with_pairs(data: bytes, name: str, depth: int, *, in_key: bool) -> bytes:
    first = data[0]
    # msgpack headers: 0x80-0x8F fixmap, 0x90-0x9F fixarray, 0xDC/0xDD array 16/32, 0xDE/0xDF map 16/32.
    if depth > NESTING_MAX or not (0x80 <= first <= 0x9F or 0xDC <= first <= 0xDF):
        return data
    is_map = first < 0x90 or first >= 0xDE
    start = 1 if first <= 0x9F else 5 if first & 1 else 3
    count = min(len(data), first & 0x0F if start == 1 else int.from_bytes(data[1:start], "big"))
    flat = b"\xdd" + (2 * count).to_bytes(4, "big") + data[start:] if is_map else data
    parts = [b"\xdd" + count.to_bytes(4, "big") if in_key else data[:start]]
    items = _decode(_raws, flat, name)
    for index, item in enumerate(items):
        is_key = is_map and index % 2 == 0
        parts += (
            b"\x92" if is_key and in_key else b"",
            _with_pairs(bytes(item), name, depth + 1, in_key=in_key or is_key),
        )
    return b"".join(parts)


def _decode[T](decoder: msgspec.msgpack.Decoder[T], data: bytes | msgspec.Raw, name: str) -> T:
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, ValueError, OverflowError, TypeError) as error:
        # TypeError: an unhashable key of a map.
        raise ObjectCorrupt("get", name, f"invalid content: {printable(error)}") from None
    except RecursionError:
        raise ObjectCorrupt("get", name, f"nested far deeper than {NESTING_MAX} levels") from None
