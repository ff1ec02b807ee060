"""Describes the fields of an agent class for searches (`protocol.values.field_types`). No I/O."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Any, Final

import msgspec
import msgspec.inspect as types
from msgspec.structs import replace

from participant.state.encoding.describing import described
from participant.state.encoding.exact import record_class
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.protobuf import is_protobuf
from participant.state.encoding.saved_names import saved_names, with_saved_names
from participant.state.encoding.schema import encode
from participant.state.encoding.unknown_fields import name_of
from participant.state.fields import Field, Keyed, Value
from participant.state.history import MISSING
from protocol.calls import UNDO_FIELD
from protocol.values.field_types import NIL, DeclaredState, FieldType, TypeName

if TYPE_CHECKING:
    from participant.agents.agent import Agent

CONSTANT_FACTORIES: Final = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool)
"""Any other default factory may return a new value each time, as ``uuid4`` does."""
DEPTH_MAX: Final = 4
"""Deeper parts are described as ``any``, since a type may contain itself."""
_DEFAULT_BYTES_MAX: Final = 256
"""All descriptions share the few kilobytes of a catalog."""
_UNION_PARTS_MAX: Final = 200
"""For the unions of one field. Those of model libraries have thousands of parts, and are described as ``any``."""
_SCALARS: Final[dict[type, TypeName]] = {
    types.BoolType: "bool",
    types.IntType: "number",
    types.FloatType: "number",
    types.StrType: "text",
    types.BytesType: "bytes",
    types.DateType: "date",
    types.DateTimeType: "datetime",
    types.TimeType: "time",
    types.TimeDeltaType: "duration",
    types.UUIDType: "uuid",
}


def declared_state(cls: type[Agent], depth: int = DEPTH_MAX, *, unions: bool = True) -> DeclaredState:
    """Describe a class's fields, and their parts down to `depth` levels. Without `unions`, those are ``any``."""
    specs = sorted(cls.__cleancut_fields__.items())
    fields = {name: _field(spec, depth, unions=unions) for name, spec in specs if name != UNDO_FIELD}
    if cls.__cleancut_captures__:
        fields["capture"] = FieldType(default=None)
    return DeclaredState(cls.state_version, fields, checks_unions=True)


def _field(spec: Field[Any], depth: int, *, unions: bool) -> FieldType:
    if isinstance(spec, Keyed):
        return FieldType("keyed")
    if not isinstance(spec, Value) or spec.problem:
        return FieldType(default=None)
    is_large = isinstance(spec.default, bytes | str) and len(spec.default) > _DEFAULT_BYTES_MAX
    try:
        # The default of a redacted field may be the secret itself.
        default = None if spec.redact or is_large else _encoded(spec.fresh_default())
        describer = _Describer(_UNION_PARTS_MAX if unions else 0)
        declared = replace(describer.type(spec.schema.info, 0 if spec.is_builtin else depth), default=default)
        msgspec.msgpack.encode(declared)
    except Exception:  # noqa: BLE001 - a type that cannot be described must not keep its program from starting
        return FieldType(default=None)
    return declared


class _Describer:
    """Describes the type of one field."""

    def __init__(self, union_parts: int) -> None:
        self._union_parts_left = union_parts
        self._open_unions = 0

    def type(self, info: types.Type, depth: int) -> FieldType:
        if self._open_unions:
            self._union_parts_left -= 1
            if self._union_parts_left < 0:
                return FieldType()
        return FieldType() if depth < 0 else self._described(info, depth)

    def _described(self, info: types.Type, depth: int) -> FieldType:
        match info:
            case types.Metadata():
                return self.type(info.type, depth)
            case types.UnionType():
                members = [member for member in info.types if not isinstance(member, types.NoneType)]
                return self.type(members[0], depth) if len(members) == 1 else self._union(members, depth)
            case types.EnumType() if not issubclass(info.cls, enum.Flag):
                return _enum({member.name: member.value for member in info.cls})
            case types.LiteralType():
                return _enum({repr(value): value for value in sorted(info.values, key=repr)})
            case types.SetType() | types.FrozenSetType():
                return FieldType("set", item=self.type(info.item_type, depth - 1))
            case types.CollectionType():
                return FieldType("list", item=self.type(info.item_type, depth - 1))
            case types.TupleType():
                return FieldType("list")
            case types.DictType():
                return FieldType("map", item=self.type(info.value_type, depth - 1))
            case types.StructType() | types.DataclassType() | types.TypedDictType() | types.NamedTupleType() if depth:
                return self._record(info, depth - 1)
            case types.CustomType() if is_pydantic(info.cls) and depth:
                return self._model(info.cls, depth - 1)
            case types.CustomType() if is_protobuf(info.cls):
                return FieldType("opaque")
            case types.DecimalType():
                return FieldType("number", is_decimal=self._open_unions > 0)
            case _:
                return FieldType(_SCALARS.get(type(info), "any"))

    def _union(self, options: list[types.Type], depth: int) -> FieldType:
        self._open_unions += 1
        members = {}
        for option in options:
            info = option.type if isinstance(option, types.Metadata) else option
            member = self.type(info, depth)
            is_class = member.name == "record" and not isinstance(info, types.TypedDictType)
            members[name_of(info)] = replace(member, is_class=is_class)
        self._open_unions -= 1
        # A value that is read as the wrong member would not match, so a union is described whole or not at all.
        has_unknown_member = any(member.name in {"any", "opaque"} for member in members.values())
        is_whole = self._union_parts_left >= 0 and len(members) == len(options) and not has_unknown_member
        return FieldType(members=members) if is_whole else FieldType()

    def _record(self, info: Any, depth: int) -> FieldType:  # noqa: ANN401 - a description with fields
        is_positional = isinstance(info, types.NamedTupleType) or getattr(info, "array_like", False)
        has_tag = getattr(info, "tag", None) is not None
        fields = {}
        for position, field in enumerate(info.fields, int(has_tag)):
            key = position if is_positional else field.encode_name
            name = saved_names(record_class(info)).get(field.name, field.name)
            fields[name] = replace(
                self.type(field.type, depth),
                default=None if field.required else _default(field.default, field.default_factory),
                saved_as=None if key == name else key,
            )
        tag = ("0" if is_positional else info.tag_field, info.tag) if has_tag else None
        return FieldType("record", fields=fields, tag=tag)

    def _model(self, cls: Any, depth: int) -> FieldType:  # noqa: ANN401 - a pydantic model's class
        fields = {}
        for name, field in cls.model_fields.items():
            try:
                declared = self.type(described(field.annotation), depth)
            except TypeError, NameError:  # only pydantic can read it
                declared = FieldType()
            default = None if field.is_required() else _default(field.default, field.default_factory)
            fields[saved_names(cls).get(name, name)] = replace(declared, default=default)
        takes_any_key = cls.model_config.get("extra") == "allow"
        return FieldType("record", fields=fields, item=FieldType() if takes_any_key else None)


def _enum(choices: dict[str, Any]) -> FieldType:
    is_plain = all(type(value) in {str, int, type(None)} for value in choices.values())
    return FieldType("enum", choices=choices) if is_plain else FieldType()


def _default(default: object, factory: Any) -> bytes | None:  # noqa: ANN401 - a function, or a library's sentinel
    if factory in CONSTANT_FACTORIES:
        return _encoded(factory())
    return None if callable(factory) else _encoded(default)


def _encoded(default: object) -> bytes | None:
    if default is MISSING or default is msgspec.NODEFAULT:
        return NIL
    # The order of a set differs between processes, whose catalogs must be equal.
    ordered = sorted(default, key=repr) if isinstance(default, set | frozenset) else default
    try:
        data = encode(with_saved_names(ordered))
    except Exception:  # noqa: BLE001 - a value's own code may raise anything
        return None
    return data if len(data) <= _DEFAULT_BYTES_MAX else None
