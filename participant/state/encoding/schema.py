"""`Schema` encodes and decodes the values of one declared type, and checks that they round-trip without loss.

It handles everything that is stored or sent: state, messages, step results, answers, questions, outputs and JSON input.

Rules:
    * A value is savable if decoding it by the *declared* type gives the same type and content. A lock, a lambda, a
      dataclass subclass, a Counter declared as dict or a tuple declared as list is rejected when it is set or sent,
      never at a restore. The error names the agent, key path and type.
    * Some conversions are allowed: int to float or Decimal, StrEnum to str, and IntEnum to a number.
    * A type check suffices for most values (`fast_check_for`). The rest are decoded and compared (`exact.difference`).
      Only on failure does a slow walk locate the offending part.
    * Types are *plain* (int, str, bool, float, bytes; stored as is), *frozen* (immutable) or *mutable* (stored encoded,
      so that a snapshot never reads a live object).
    * This module never pickles, and never imports a class by its path.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import enum
import io
import types
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any, Final

import msgspec
import msgspec.inspect

from participant.state.encoding.ambiguity import AmbiguousValue, taking_first_member
from participant.state.encoding.choices import Taggers, likely_members, unchanged
from participant.state.encoding.describing import described, native
from participant.state.encoding.exact import (
    LEAVES,
    NOT_SET,
    Choice,
    Difference,
    class_of_option,
    difference,
    fast_check_for,
    may_become,
    record_class,
    step_into,
)
from participant.state.encoding.from_json import converted, json_decoder, parsed, validated
from participant.state.encoding.message_id import PrintedId
from participant.state.encoding.models import is_pydantic, model_in, model_out
from participant.state.encoding.protobuf import is_protobuf, protobuf_in, protobuf_out, protobuf_to_json
from participant.state.encoding.records import Makers, holds_choice, needs_maker, parts_of
from participant.state.encoding.unknown_fields import UnknownField, listed, name_of, unknown_fields
from participant.state.encoding.untyped_enums import check_enums
from participant.state.warn_once import warn_once
from protocol.epochs.contents import decode_value
from protocol.errors import Unsavable, describe
from protocol.limits import NESTING_MAX, VALUE_BYTES_MAX
from protocol.values import arrays, moments

PLAIN_TYPES: Final = (int, str, bool, float, bytes)
IGNORED_NAMED_MAX: Final = 100
INT_MIN: Final = -(1 << 63)
INT_MAX: Final = (1 << 64) - 1
_FIXMAP: Final = 0x80
"""msgpack begins a small map with this, plus the number of its entries."""
_FIXMAP_ENTRIES_MAX: Final = 15

PICKLE_ADVICE: Final = (
    'an agent\'s state can hold such objects with serializer="cloudpickle" on its class, and '
    "Participant(allow_cloudpickle=True)"
)


class Kind(enum.Enum):
    """How values of a declared type are kept between turns."""

    PLAIN = "plain"
    FROZEN = "frozen"
    MUTABLE = "mutable"


class UnknownFieldsError(ValueError):
    """A stored value can be decoded, but one of its records has a field that the record's class lacks."""


class _ExtensionKey:
    """Wraps a msgpack extension so that it can be a dict key until it is encoded."""

    __slots__ = ("extension",)

    def __init__(self, extension: msgspec.msgpack.Ext) -> None:
        self.extension = extension


def _hook_out(value: Any) -> Any:  # noqa: ANN401 - msgspec's hook takes and gives anything
    if type(value) is _ExtensionKey:
        return value.extension
    if is_pydantic(type(value)):
        return model_out(value)
    if arrays.library_of(type(value)):
        return arrays.written(value)
    if type(value) is PrintedId:
        return bytes(value)
    if may_become(value, str):
        return str.__str__(value)
    if is_protobuf(type(value)):
        return protobuf_out(value)
    raise NotImplementedError(f"objects of type {type_name(value)} have no schema")


def _hook_in(declared: type, value: Any) -> Any:  # noqa: ANN401 - msgspec's hook takes and gives anything
    if is_pydantic(declared):
        return model_in(declared, value)
    if arrays.library_of(declared):
        return value  # the decoder checks its type
    if is_protobuf(declared):
        return protobuf_in(declared, value)
    raise NotImplementedError(f"{declared.__qualname__} has no schema")


ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=_hook_out)
"""The shared, stateless encoder of state and messages."""
_decode_plain: Final = msgspec.msgpack.Decoder(ext_hook=arrays.read).decode


def copy_of_plain(plain: Any) -> Any:  # noqa: ANN401 - what the encoder takes
    """Encode data and decode it without a type. Propagates encoding errors."""
    return _decode_plain(encode(plain))


def _convert(plain: Any, declared: Any) -> Any:  # noqa: ANN401 - plain data, a type form
    # Do not decode text as base64 bytes: older releases dumped pydantic's bytes fields as ordinary text.
    return msgspec.convert(plain, declared, builtin_types=(bytes,), dec_hook=_hook_in)


def _validated(plain: Any, declared: Any) -> Any:  # noqa: ANN401 - plain data, a type form
    return msgspec.convert(plain, declared, builtin_types=(bytes,), dec_hook=validated)


def encode(value: Any, hook: Callable[[Any], Any] = _hook_out) -> bytes:  # noqa: ANN401 - any value
    """Encode a value, preserving the time zones of any times in it. Propagates encoding errors."""
    plain = msgspec.to_builtins(value, builtin_types=_KEPT, enc_hook=hook)
    return ENCODER.encode(_with_moments(plain))


_KEPT: Final = (bytes, bytearray, datetime.datetime, datetime.time, msgspec.msgpack.Ext)


def released_encoding(value: Any) -> bytes:  # noqa: ANN401 - any value that can be saved
    """Encode as older releases did: pydantic models with ``model_dump``, and times without their zone."""
    return _RELEASED.encode(value)


def _released_hook(value: Any) -> Any:  # noqa: ANN401 - msgspec's hook takes and gives anything
    if is_pydantic(type(value)):
        return value.model_dump(mode="json")
    if is_protobuf(type(value)):
        return protobuf_to_json(value)
    return _hook_out(value)


_RELEASED: Final = msgspec.msgpack.Encoder(enc_hook=_released_hook)


def _with_moments(plain: Any) -> Any:  # noqa: ANN401 - plain data
    """Replace the times in plain data with their zone-preserving encoding."""
    if type(plain) in PLAIN_TYPES:
        return plain
    if isinstance(plain, (list, tuple)):
        return type(plain)([item if type(item) in PLAIN_TYPES else _with_moments(item) for item in plain])
    if isinstance(plain, dict):
        return {_as_key(_with_moments(key)): _with_moments(value) for key, value in plain.items()}
    if isinstance(plain, datetime.datetime | datetime.time):
        return moments.written(plain)
    return plain


def _as_key(key: Any) -> Any:  # noqa: ANN401 - plain data
    return _ExtensionKey(key) if isinstance(key, msgspec.msgpack.Ext) else key


def type_name(value: object) -> str:
    """The name of a value's type, with its module unless it is a builtin."""
    cls = type(value)
    return cls.__qualname__ if cls.__module__ == "builtins" else f"{cls.__module__}.{cls.__qualname__}"


class Schema:
    """One declared type: how its values are checked, encoded and decoded.

    Raises:
        TypeError: The type, or a type inside it, has no schema (a custom class that is no dataclass, Struct or pydantic
            model). Raised when the class that declares it is made.
    """

    __slots__ = (
        "_depth_known",
        "_encode",
        "_fast_check",
        "_from_json",
        "_full_header",
        "_has_choices",
        "_has_models",
        "_make",
        "_native",
        "declared",
        "decode",
        "decode_loaded",
        "has_records",
        "info",
        "kind",
        "may_be_ambiguous",
        "may_hold_any",
        "plain",
        "to_compare",
        "to_plain",
        "write",
    )

    def __init__(self, declared: Any, *, choices: bool = True) -> None:  # noqa: ANN401 - a type form
        self.declared = Any if declared is object else declared
        try:
            self.info = (described if choices else native)(self.declared)
            self._has_choices = holds_choice(self.info)
            if not self._has_choices:
                self._native = msgspec.msgpack.Decoder(self.declared, dec_hook=_hook_in, ext_hook=arrays.read).decode
            maker = Makers(_convert, encode if self._has_choices else ENCODER.encode).of
            self.to_plain = to_plain = Taggers(maker, copy_of_plain).of(self.info)
            """Prepares a value for the encoder, adding class name tags where the declared type is ambiguous."""
            self.to_compare = Taggers(maker, copy_of_plain, trusting=True).of(self.info)
            """Like `to_plain` with fewer checks, for change detection."""
        except (TypeError, NameError) as error:
            is_value = type(declared) in {int, float, bool, list, dict}
            why = (
                f"the type comes first, as in value({type(declared).__name__}, default={declared!r})"
                if is_value
                else error
            )
            raise TypeError(f"{declared!r} cannot be declared as state or message: {why}") from None
        survey = _Survey()
        self.kind = Kind.FROZEN if survey.frozen(self.info) else Kind.MUTABLE
        self.plain: type | None = None
        if self.declared in PLAIN_TYPES:
            self.kind = Kind.PLAIN
            self.plain = self.declared
        self._depth_known = not survey.loose and survey.depth <= NESTING_MAX
        self.may_hold_any = survey.loose
        """Whether some part of the type may be ``Any``."""
        self._has_models = survey.models
        self.may_be_ambiguous = self._has_choices or survey.models
        """Whether decoding may raise `AmbiguousValue`."""
        self._from_json: Callable[[bytes], Any] | None = None
        self.has_records = survey.records > 0
        self._encode = arrays.encoded if arrays.library_of(self.declared) else ENCODER.encode
        self._fast_check = fast_check_for(self.info)
        self._make = maker(self.info) if needs_maker(self.info) else None
        self.write: Callable[[Any], bytes] = encode if survey.moments or survey.loose else ENCODER.encode
        """Encodes a value that has already been checked."""
        if to_plain is not unchanged:
            write = self.write
            self._encode = lambda value: ENCODER.encode(to_plain(value))
            self.write = lambda value: write(to_plain(value))
        self.decode: Callable[[Any], Any]
        """bytes -> a new value; raises msgspec.MsgspecError, ValueError, UnicodeDecodeError or RecursionError."""
        if self._make is not None:
            self.decode = lambda data: self.from_plain(_decode_plain(data))
        elif survey.moments:
            self.decode = self._decode_moments
        else:
            self.decode = self._native
        self.decode_loaded = taking_first_member(self.decode) if self.may_be_ambiguous else self.decode
        """Like `decode`, for state that an agent has. Its load has already refused or accepted an ambiguous value."""
        self._full_header = _full_header(self.info) if survey.records == 1 and self._make is None else -1

    def _decode_moments(self, data: Any) -> Any:  # noqa: ANN401 - bytes-like; any value
        """Decode with a fallback for times outside UTC, which the typed msgspec decoder rejects."""
        try:
            return self._native(data)
        except msgspec.ValidationError:
            return self.from_plain(_decode_plain(data))

    def load(self, data: bytes) -> Any:  # noqa: ANN401 - a value of the declared type
        """Decode a stored value strictly, so that no field is silently dropped.

        Raises:
            ValueError: The data has a field that its class lacks, or does not match the type.
        """
        value = self.decode(data)
        if lost := self.unknown_fields(data, value):
            raise UnknownFieldsError(f"{lost[0].sentence}: raise state_version, with a migration")
        return value

    def read(
        self, data: bytes, expected: Container[str] = (), check: Callable[[Sequence[UnknownField]], None] | None = None
    ) -> Any:  # noqa: ANN401 - a value of the declared type
        """Decode a message, answer or step result that a different code version may have written.

        Unknown fields only cause a warning, since their removal may be intended. Those in `expected` cause none.
        `check` gets the others first, and may raise (`participant.state.dropped_fields`).
        """
        decode = self.decode  # avoids a slower method lookup
        value = decode(data)
        if not self.has_records or data[0] == self._full_header or not (lost := self.unknown_fields(data, value)):
            return value
        lost = [field for field in lost if field.name not in expected]
        if check is not None:
            check(lost)
        names = list(dict.fromkeys(field.name[:60] for field in lost))
        if names:
            warn_once(
                f"a {self.shown} that was sent or recorded earlier has fields that its class no longer has, and their "
                f"values are dropped: {listed(names)}. If you have renamed a field, "
                "declare its old name with @saved_as",
                self,
            )
        return value

    def unknown_fields(self, data: bytes, value: Any) -> Sequence[UnknownField]:  # noqa: ANN401 - of the declared type
        """The fields of `data` that were ignored when it was decoded as `value`."""
        if not self.has_records or self.has_same_fields(data, value):
            return ()
        return unknown_fields(decode_value(data, self.shown), self.info)

    def has_same_fields(self, data: bytes, value: Any) -> bool:  # noqa: ANN401 - of the declared type
        """A fast path: data that the same code has written is encoded to the same bytes. False proves nothing."""
        try:
            return ENCODER.encode(self.to_compare(value)) == data
        except Exception:  # noqa: BLE001 - `ENCODER` rejects some times
            return False

    def from_plain(self, plain: Any) -> Any:  # noqa: ANN401 - plain data, a value of the declared type
        """Convert decoded plain data to the declared type. Raises the same errors as `decode`."""
        if type(plain) is self.plain:
            return plain
        return _convert(plain, self.declared) if self._make is None else self._make(plain)

    def plain_encoding(self, value: Any, data: bytes) -> bytes:  # noqa: ANN401 - of the declared type
        """Encode a value for readers that lack its class. `data` is its regular encoding, reused if possible."""
        return encode(value, _released_hook) if self._has_models or self._has_choices else data

    def construct(self, data: bytes) -> Any:  # noqa: ANN401 - a value of the declared type
        """Create a value from external msgpack data, running the validators and hooks of its class.

        Raises:
            ValueError: It does not fit the type, or has a misspelt field.
        """
        plain = _decode_plain(data)
        self._report_unknown(plain, None)
        if self._has_choices:
            return self._new_with_choices(_validated, plain)
        return _validated(plain, self.declared)

    def is_encoding_of(self, data: bytes, value: Any) -> bool:  # noqa: ANN401 - of the declared type
        """Whether `data` decodes to this value, even if `encode` would produce different bytes."""
        try:
            return difference(value, self.decode(data), "") is None
        except Exception:  # noqa: BLE001 - a value's own code may raise anything
            return False

    def decode_json(self, text: bytes, ignored: list[str] | None = None) -> Any:  # noqa: ANN401 - a value of the declared type
        """Decode external JSON, in which bytes are base64 and times are ISO 8601.

        Args:
            text: The JSON. It may have more fields than the type, as a webhook has.
            ignored: Receives the names of those extra fields. If None, they are logged.

        Raises:
            ValueError: It is not JSON, does not fit the type, or has a misspelt field.
        """
        self._report_unknown(msgspec.json.decode(text), ignored)
        if self._has_choices:
            return self._new_with_choices(converted, parsed(text))
        self._from_json = self._from_json or json_decoder(self.declared, has_models=self._has_models)
        return self._from_json(text)

    def _new_with_choices(self, convert: Callable[[Any, Any], Any], plain: Any) -> Any:  # noqa: ANN401 - plain data, a value of the declared type
        try:
            return Makers(convert, encode, new=True).of(self.info)(plain)
        except AmbiguousValue as error:
            raise ValueError(str(error)) from None

    def _report_unknown(self, plain: Any, ignored: list[str] | None) -> None:  # noqa: ANN401 - plain data
        """Report unknown fields. Reject a likely misspelling, since a default would silently replace its value."""
        if not (unknown := unknown_fields(plain, self.info)):
            return
        if misspelt := next((field for field in unknown if field.meant), None):
            raise ValueError(misspelt.sentence)
        names = [field.shown for field in unknown[:IGNORED_NAMED_MAX]]
        if ignored is not None:
            ignored += names
        elif names:
            warn_once(
                f"a {self.shown} was given with fields that it does not have; they are ignored: {listed(names)}", self
            )

    def check_plain(self, value: Any, agent: str, path: str) -> Any:  # noqa: ANN401 - int, str, bool, float or bytes
        """Validate a scalar and return it, converting an int or enum member where that is allowed.

        Raises:
            Unsavable: Not of the declared type, out of range, too long, or text that is not Unicode.
        """
        given = type(value)
        if given is self.plain:
            if given is int:
                if INT_MIN <= value <= INT_MAX:
                    return value
                raise Unsavable(agent, path, "int", "it does not fit into 64 bits")
            if given is str and not value.isascii():
                try:
                    value.encode()
                except UnicodeEncodeError as error:
                    raise Unsavable(agent, path, "str", f"it is not valid Unicode text ({error.reason})") from None
            if given in {str, bytes}:
                check_size(value, len(value), agent, path)
            return value
        if self.plain is float and given is int and INT_MIN <= value <= INT_MAX and float(value) == value:
            return float(value)
        if given is PrintedId and self.plain is bytes:
            return bytes(value)
        if may_become(value, self.plain):
            return self.check_plain(value.value if isinstance(value, enum.Enum) else str.__str__(value), agent, path)
        raise Unsavable(agent, path, type_name(value), f"the declared type is {self.shown}{_advice(value)}")

    def encode(self, value: Any, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
        """Encode and check.

        Args:
            value: The candidate.
            agent: Agent id, for the error; "" where none is known.
            path: Key path of the value, for the error.

        Raises:
            Unsavable: Naming the part that cannot be saved.
        """
        if self.plain is not None:
            return ENCODER.encode(self.check_plain(value, agent, path))
        data = b""
        try:
            data = self._encode(value)
            # For Any, `is_plain` has counted the levels.
            sure = self._fast_check(value) and (
                self._depth_known or self.declared is Any or len(data) <= NESTING_MAX or depth_is_legal(value)
            )
        except Exception:  # noqa: BLE001 - a value's own code may raise anything; the slow path reports it
            sure = False
        if not sure:
            return self._encode_and_compare(value, agent, path)
        return data if len(data) <= VALUE_BYTES_MAX else check_size(data, len(data), agent, path)

    def shortcut(self) -> tuple[Callable[[Any], bool], Callable[[Any], bytes]] | None:
        """Return a (check, encoder) fast path, if any. When both succeed, only the size limit remains to check."""
        return (self._fast_check, self._encode) if self.plain is None and self._depth_known else None

    def passes_fast_check(self, value: Any) -> bool:  # noqa: ANN401 - of the declared type
        """Whether a type check alone proves that the value round-trips. If not, its encoding may be ambiguous."""
        try:
            return self._fast_check(value)
        except Exception:  # noqa: BLE001 - a value's own code may raise anything; `encode` explains
            return False

    def _encode_and_compare(self, value: Any, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
        converted: list[Difference] = []
        try:
            data = encode(self.to_plain(value))
            mismatch = difference(value, self.decode(data), path, converted)
        except Exception as error:  # noqa: BLE001 - as above
            problem = _Walk(agent).check(value, self.info, path, 0)
            raise problem or Unsavable(agent, path, type_name(value), describe(error)) from None
        if mismatch is not None:
            raise Unsavable(agent, mismatch.path, type_name(mismatch.value), _lost(mismatch.value, mismatch.copy))
        if converted and self.may_hold_any:
            # If the part is declared as Any, the user did not ask for this conversion.
            check_enums(value, self.info, converted, agent, described)
            _, part, copy = converted[0]
            warn_once(f"a {type_name(part)} in a {self.shown} is saved, but comes back as {type_name(copy)}", self)
        if not self._depth_known and len(data) > NESTING_MAX and not depth_is_legal(value):
            raise _Walk(agent).check(value, self.info, path, 0) or Unsavable(
                agent, path, type_name(value), f"it is nested more than {NESTING_MAX} levels deep"
            )
        return check_size(data, len(data), agent, path)

    @property
    def container(self) -> type | None:
        """`list` or `dict` where the type is one of them, else None."""
        if isinstance(self.info, msgspec.inspect.ListType):
            return list
        return dict if isinstance(self.info, msgspec.inspect.DictType) else None

    @property
    def shown(self) -> str:
        """The declared type as a user would write it."""
        return getattr(self.declared, "__name__", None) or str(self.declared)


class _Survey:
    """Collects static properties of a declared type."""

    def __init__(self) -> None:
        self.loose = False
        """Something inside is Any or recursive: the depth of values is not bounded by the type."""
        self.depth = 0
        self.records = 0
        """Number of types with fields, including the root."""
        self.models = False
        """Something inside is a pydantic model or a protobuf message."""
        self.moments = False
        """Something inside is a time."""
        self._above: list[int] = []

    def frozen(self, info: msgspec.inspect.Type) -> bool:
        """Whether no value of the type can change once made; also gathers `loose` and `depth`."""
        if isinstance(info, msgspec.inspect.AnyType):
            self.loose = True
            return False
        if isinstance(info, msgspec.inspect.CustomType):
            if arrays.library_of(info.cls):
                return False
            if is_protobuf(info.cls):
                self.models = True
                return False
            self.models = self.loose = True
            self.records += 1
            return False
        if isinstance(info, msgspec.inspect.RawType | msgspec.inspect.MemoryViewType | msgspec.inspect.ExtType):
            raise TypeError(f"{type(info).__name__.removesuffix('Type')} cannot be declared")
        if hasattr(info, "fields"):
            self.records += 1
        if isinstance(info, msgspec.inspect.DateTimeType | msgspec.inspect.TimeType):
            self.moments = True
        if id(info) in self._above:
            self.loose = True
            return True
        self._above.append(id(info))
        self.depth = max(self.depth, len(self._above))
        # Do not short-circuit: every branch must be visited to compute `loose`.
        inside = [self.frozen(part) for part in parts_of(info)]
        self._above.pop()
        return _is_frozen_itself(info) and all(inside)


def _full_header(info: msgspec.inspect.Type) -> int:
    """The first byte of a small record without defaults; -1 for other types.

    Such a record decodes only with all its fields present, so a matching entry count rules out unknown fields.
    """
    if not isinstance(info, msgspec.inspect.StructType | msgspec.inspect.DataclassType):
        return -1
    all_required = all(field.required for field in info.fields)
    return _FIXMAP + len(info.fields) if all_required and len(info.fields) <= _FIXMAP_ENTRIES_MAX else -1


def _is_frozen_itself(info: msgspec.inspect.Type) -> bool:
    match info:
        case msgspec.inspect.StructType():
            return bool(record_class(info).__struct_config__.frozen)
        case msgspec.inspect.DataclassType():
            parameters = getattr(record_class(info), "__dataclass_params__", None)
            return bool(parameters is not None and parameters.frozen)
        case (
            msgspec.inspect.ListType()
            | msgspec.inspect.SetType()
            | msgspec.inspect.DictType()
            | msgspec.inspect.TypedDictType()
            | msgspec.inspect.ByteArrayType()
        ):
            return False
        case _:
            return True


def _origin_of(info: msgspec.inspect.Type) -> type | None:
    """The class that a value must be an instance of, where the type names just one."""
    match info:
        case msgspec.inspect.ListType():
            return list
        case msgspec.inspect.DictType() | msgspec.inspect.TypedDictType():
            return dict
        case msgspec.inspect.SetType():
            return set
        case msgspec.inspect.FrozenSetType():
            return frozenset
        case msgspec.inspect.TupleType() | msgspec.inspect.VarTupleType():
            return tuple
        case msgspec.inspect.StructType() | msgspec.inspect.DataclassType() | msgspec.inspect.NamedTupleType():
            return record_class(info)  # type: ignore[no-any-return]
        case _:
            return None


def depth_is_legal(value: Any) -> bool:  # noqa: ANN401 - what a decoder made
    """Whether a value nests at most `NESTING_MAX` levels. Iterative, so that it cannot overflow the stack."""
    level = [value]
    for _ in range(NESTING_MAX):
        below: list[Any] = []
        for part in level:
            below.extend(_children(part))
        if not below:
            return True
        level = below
    return False


def _children(part: Any) -> Any:  # noqa: ANN401 - any iterable
    cls = type(part)
    if cls in PLAIN_TYPES or part is None:
        return ()
    if cls is dict:
        return part.values()
    if cls in {list, tuple, set, frozenset}:
        return part
    if isinstance(part, msgspec.Struct):
        return [getattr(part, name) for name in part.__struct_fields__]
    if dataclasses.is_dataclass(part):
        return [getattr(part, field.name) for field in dataclasses.fields(part)]
    return part if isinstance(part, tuple) else ()


class _Walk:
    """Walks a value to find the part that cannot be saved, for the error message."""

    def __init__(self, agent: str) -> None:
        self._agent = agent
        self._above: list[int] = []

    def check(self, value: Any, info: msgspec.inspect.Type, path: str, depth: int) -> Unsavable | None:  # noqa: ANN401
        """The first unsavable part of `value` in its own order, or None."""
        if isinstance(info, msgspec.inspect.Metadata):
            return self.check(value, info.type, path, depth)
        if isinstance(info, msgspec.inspect.UnionType):
            return self._check_union(value, info, path, depth)
        if depth > NESTING_MAX:
            return self._bad(value, path, f"it is nested more than {NESTING_MAX} levels deep")
        if id(value) in self._above:
            return self._bad(value, path, "it contains itself")
        self._above.append(id(value))
        try:
            return self._check_inside(value, info, path, depth)
        finally:
            self._above.pop()

    def _bad(self, value: object, path: str, problem: str) -> Unsavable:
        return Unsavable(self._agent, path, type_name(value), problem)

    def _check_union(
        self,
        value: Any,  # noqa: ANN401 - anything a user put there
        info: msgspec.inspect.UnionType,
        path: str,
        depth: int,
    ) -> Unsavable | None:
        options = info.types
        if isinstance(info, Choice):
            with contextlib.suppress(Exception):
                Taggers(Makers(_convert, encode).of, copy_of_plain).of(info)(value)
                if not any(class_of_option(option) is type(value) for option in options):
                    return None
            options = tuple(likely_members(value, info))
            if not options:
                return self._bad(value, path, f"it is none of {listed(list(map(name_of, info.types)))}{_advice(value)}")
        problems = [self.check(value, option, path, depth) for option in options]
        failures = [problem for problem in problems if problem is not None]
        if len(failures) < len(problems):
            return None
        return max(failures, key=lambda problem: len(problem.path))

    def _check_inside(
        self,
        value: Any,  # noqa: ANN401 - anything a user put there
        info: msgspec.inspect.Type,
        path: str,
        depth: int,
    ) -> Unsavable | None:
        origin = _origin_of(info)
        if origin is not None:
            exact = not isinstance(
                info, msgspec.inspect.ListType | msgspec.inspect.DictType | msgspec.inspect.TypedDictType
            )
            if not isinstance(value, origin) or (exact and type(value) is not origin):
                return self._bad(value, path, f"the declared type is {origin.__qualname__}{_advice(value)}")
        any_type = msgspec.inspect.AnyType()
        if isinstance(info, msgspec.inspect.AnyType):
            if isinstance(value, list):
                return self._check_items(value, any_type, path, depth)
            if isinstance(value, dict):
                return self._check_dict(value, any_type, any_type, path, depth)
            return self._check_leaf(value, Any, path)
        match info:
            case msgspec.inspect.ListType() | msgspec.inspect.VarTupleType():
                return self._check_items(value, info.item_type, path, depth)
            case msgspec.inspect.SetType() | msgspec.inspect.FrozenSetType():
                return self._check_items(value, info.item_type, path, depth)
            case msgspec.inspect.TupleType():
                if len(value) != len(info.item_types):
                    return self._bad(value, path, f"the declared tuple has {len(info.item_types)} items")
                pairs = zip(value, info.item_types, strict=True)
                return self._first(
                    self.check(item, kind, f"{path}[{index}]", depth + 1) for index, (item, kind) in enumerate(pairs)
                )
            case msgspec.inspect.DictType():
                return self._check_dict(value, info.key_type, info.value_type, path, depth)
            case msgspec.inspect.TypedDictType():
                fields = {field.name: field.type for field in info.fields}
                unknown = [key for key in value if key not in fields]
                if unknown:
                    return self._bad(value, step_into(path, unknown[0]), "the declared TypedDict has no such key")
                return self._first(
                    self.check(item, fields[key], step_into(path, key), depth + 1) for key, item in value.items()
                )
            case msgspec.inspect.StructType() | msgspec.inspect.DataclassType() | msgspec.inspect.NamedTupleType():
                return self._first(
                    self.check(getattr(value, field.name, None), field.type, f"{path}.{field.name}", depth + 1)
                    for field in info.fields
                )
            case _:
                return self._check_leaf(value, _leaf_type(info), path)

    def _check_items(self, value: Any, item: msgspec.inspect.Type, path: str, depth: int) -> Unsavable | None:  # noqa: ANN401
        return self._first(self.check(part, item, f"{path}[{index}]", depth + 1) for index, part in enumerate(value))

    def _check_dict(
        self,
        value: dict[Any, Any],
        key_type: msgspec.inspect.Type,
        value_type: msgspec.inspect.Type,
        path: str,
        depth: int,
    ) -> Unsavable | None:
        for key, item in value.items():
            inner = step_into(path, key)
            problem = self.check(key, key_type, f"key {inner}", depth + 1) or self.check(
                item, value_type, inner, depth + 1
            )
            if problem is not None:
                return problem
        return None

    @staticmethod
    def _first(problems: Iterator[Unsavable | None]) -> Unsavable | None:
        return next((problem for problem in problems if problem is not None), None)

    def _check_leaf(self, value: Any, declared: Any, path: str) -> Unsavable | None:  # noqa: ANN401
        if type(value) is int and not INT_MIN <= value <= INT_MAX:
            return self._bad(value, path, "it does not fit into 64 bits")
        try:
            schema = Schema(declared)
            mismatch = difference(value, schema.decode(encode(schema.to_plain(value))), path, [])
        except Exception as error:  # noqa: BLE001 - see Schema.encode
            reason = describe(error)
            if declared is not Any and type(value) is not declared:
                reason = f"the declared type is {getattr(declared, '__name__', declared)}"
            advice = _advice(value)
            if declared is Any and not advice:
                advice = f"; {PICKLE_ADVICE}"
            return self._bad(value, path, f"{reason}{advice}")
        return (
            None if mismatch is None else self._bad(mismatch.value, mismatch.path, _lost(mismatch.value, mismatch.copy))
        )


def _leaf_type(info: msgspec.inspect.Type) -> Any:  # noqa: ANN401 - a type form
    if isinstance(info, msgspec.inspect.EnumType | msgspec.inspect.CustomType):
        return info.cls
    return LEAVES.get(type(info), Any)


def check_size[T](value: T, size: int, agent: str, path: str) -> T:
    """Return `value` if its encoded `size` is within the limit that a restore accepts.

    Raises:
        Unsavable: It is too long.
    """
    if size > VALUE_BYTES_MAX:
        raise Unsavable(
            agent,
            path,
            type_name(value),
            f"it has {size} bytes, and at most {VALUE_BYTES_MAX} can be restored: put its parts into a keyed field",
        )
    return value


def _lost(value: object, copy: object) -> str:
    """Explain why a value that decodes as `copy` is rejected."""
    if type(value) is type(copy):
        return f"its copy would differ{_advice(value)}"
    if copy is NOT_SET:
        return "the object's class has no such field, so it would be lost"
    decoded_type = type_name(copy)
    if decoded_type == type_name(value):
        return "its class was defined again, as in a notebook: define the agent's class again, too"
    if isinstance(value, dict | list):
        return f"it would come back as {decoded_type}: write {decoded_type}(...)"
    return f"it would come back as {decoded_type}: declare its type{_advice(value)}"


def _advice(value: object) -> str:
    """Return a remedy for common unsavable types, or ""."""
    if isinstance(value, types.FunctionType | types.MethodType | types.BuiltinFunctionType):
        return "; a function is code: save what it was made from"
    if isinstance(value, types.CoroutineType | types.GeneratorType | types.AsyncGeneratorType):
        return "; a coroutine or generator is a running call: save its input"
    if isinstance(value, io.IOBase):
        return "; open files belong in a plain attribute: save the path"
    with contextlib.suppress(Exception):
        if callable(getattr(value, "fileno", None)) or callable(getattr(value, "acquire", None)):
            return "; connections and locks belong in a plain attribute, recreated after a restore"
    return ""
