"""Finds fields in decoded data that the declared type lacks, so that none is silently dropped. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from types import UnionType
from typing import Annotated, Any, Final, NamedTuple, Union, get_args, get_origin

import msgspec.inspect as shape

from participant.state.encoding.exact import LEAVES, Choice, record_class, step_into
from participant.state.encoding.model_fields import TYPE, VALUE
from participant.state.encoding.models import MARKS, aliases_of, class_in, computed_names, is_pydantic, rewrites_input
from participant.state.encoding.records import use_saved_names
from participant.state.encoding.saved_names import saved_names
from protocol.prefixes import common_prefix

_LISTED_MAX: Final = 12
_NAME_CHARS_MAX: Final = 60
_LEAVES: Final = (*LEAVES, shape.EnumType, shape.LiteralType)
_WITHOUT_FIELDS: Final = frozenset({str, int, float, bool, type(None)})


class UnknownField(NamedTuple):
    """A field that its record's class does not have."""

    path: str
    """Key path of the record."""
    name: str
    known: Collection[str]
    """The fields that the class has."""
    left_out: Collection[str]
    """The known fields that are absent from the data."""
    record: object = None
    """The record's class."""

    @property
    def shown(self) -> str:
        """The field's full path for display, such as ``items[0].cent``."""
        return step_into(self.path, self.name[:_NAME_CHARS_MAX]).removeprefix(".")

    @property
    def meant(self) -> str:
        """The absent field that this one probably misspells, or of which it is the attribute, or ""."""
        if saved := saved_names(self.record).get(self.name):
            return saved
        return next((other for other in self.left_out if _is_misspelling(self.name, other)), "")

    @property
    def sentence(self) -> str:
        """The description for an error message."""
        where = f" in {self.path.removeprefix('.')}" if self.path else ""
        problem = f"there is no field {self.name[:_NAME_CHARS_MAX]!a}{where}"
        if meant := self.meant:
            return f"{problem}; do you mean {meant!a}?"
        return f"{problem}; known fields: {listed(sorted(self.known)) or 'none'}"


def listed(names: list[str]) -> str:
    """Join names with commas, truncating a long list."""
    return ", ".join(names[:_LISTED_MAX]) + (", ..." if len(names) > _LISTED_MAX else "")


def _is_misspelling(given: str, name: str) -> bool:
    """Whether two names differ only in case and separators, by two swapped letters, or by one letter.

    A webhook has many fields with similar names, such as ``min_price`` and ``max_price``, ``line1`` and ``line2``, or
    ``id`` and ``ip``. None of these is a misspelling.
    """
    left, right = (text.casefold().replace("_", "").replace("-", "") for text in (given, name))
    longer = max(len(left), len(right))
    for _ in ("beginning", "end"):
        same = len(common_prefix([left, right]))
        left = left[same:][::-1]
        right = right[same:][::-1]
    if len(left) == len(right) == 2:
        return left == right[::-1]
    return left == right or (len(left) <= 1 and len(right) <= 1 and (left + right).isalpha() and longer >= 4)


def unknown_fields(plain: Any, info: shape.Type, path: str = "") -> list[UnknownField]:  # noqa: ANN401 - plain data
    """Return the fields that decoding would ignore, at any depth.

    Args:
        plain: Decoded JSON or msgpack data.
        info: The declared type.
        path: The key path of `plain`.
    """
    if type(plain) in _WITHOUT_FIELDS:
        return []
    inside: Iterable[tuple[Any, shape.Type, str]]
    unknown: list[UnknownField] = []
    match info:
        case shape.DataclassType() | shape.StructType() | shape.TypedDictType() if isinstance(plain, dict):
            fields = {field.encode_name: field.type for field in info.fields}
            if not plain.keys() <= fields.keys():
                left_out = [name for name in fields if name not in plain]
                # A union may have shrunk to this one of its members.
                marks = (getattr(info, "tag_field", None), TYPE if plain.get(TYPE) == name_of(info) else None)
                unread = (key for key in plain if key not in fields and key not in marks)
                unknown = [UnknownField(path, str(key), fields, left_out, record_class(info)) for key in unread]
            elif _WITHOUT_FIELDS.issuperset(map(type, plain.values())):
                return []
            inside = ((item, fields[key], step_into(path, key)) for key, item in plain.items() if key in fields)
        case shape.Metadata():
            return unknown_fields(plain, info.type, path)
        case Choice() if isinstance(plain, dict) and TYPE in plain:
            named = (option for option in info.types if name_of(option) == plain[TYPE])
            rest = {key: item for key, item in plain.items() if key != TYPE}
            return unknown_fields(rest.get(VALUE, rest), next(named, shape.AnyType()), path)
        case shape.UnionType():
            options = [unknown_fields(plain, option, path) for option in info.types if _may_be(plain, option)]
            return min(options, key=len, default=[])
        case shape.ListType() | shape.SetType() | shape.FrozenSetType() | shape.VarTupleType() if isinstance(
            plain, list
        ):
            inside = ((item, info.item_type, f"{path}[{index}]") for index, item in enumerate(plain))
        case shape.TupleType() if isinstance(plain, list):
            pairs = zip(plain, info.item_types, strict=False)
            inside = ((item, kind, f"{path}[{index}]") for index, (item, kind) in enumerate(pairs))
        case shape.DictType() if isinstance(plain, dict):
            inside = ((item, info.value_type, step_into(path, key)) for key, item in plain.items())
        case shape.CustomType() if is_pydantic(info.cls) and isinstance(plain, dict):
            return _unknown_to_model(plain, class_in(info.cls, plain), path)
        case _:
            return []
    return unknown + [found for item, kind, where in inside for found in unknown_fields(item, kind, where)]


def name_of(info: shape.Type) -> str:
    """The name under which a member of a union is written: ``Said``, ``date``, ``list[Said]``."""
    if hasattr(info, "cls"):
        return str(record_class(info).__name__)
    name = type(info).__name__.removesuffix("Type").removeprefix("Var").lower()
    inside = [
        getattr(info, attribute) for attribute in ("key_type", "item_type", "value_type") if hasattr(info, attribute)
    ]
    inside += getattr(info, "item_types", ())
    # A union inside is not spelt out, since it may get more members.
    names = ["..." if isinstance(inner, shape.UnionType) else name_of(inner) for inner in inside]
    return f"{name}[{', '.join(names)}]" if names else name


def _may_be(plain: Any, option: shape.Type) -> bool:  # noqa: ANN401 - plain data
    """Whether the data could be this union member, judging by its shape, required fields, literals and tag."""
    if isinstance(option, _LEAVES):
        return not isinstance(plain, dict | list)
    if isinstance(plain, dict):
        if hasattr(option, "item_type") or hasattr(option, "item_types"):
            return False
        for field in getattr(option, "fields", ()):
            if field.encode_name not in plain:
                if field.required:
                    return False
            elif isinstance(field.type, shape.LiteralType) and plain[field.encode_name] not in field.type.values:
                return False
    tag = getattr(option, "tag", None)
    return tag is None or not isinstance(plain, dict) or plain.get(getattr(option, "tag_field", None)) == tag


def _unknown_to_model(plain: dict[Any, Any], cls: Any, path: str) -> list[UnknownField]:  # noqa: ANN401 - a model's class
    root = cls.model_fields.get("root")
    if root is not None and getattr(cls, "__pydantic_root_model__", False):
        return _unknown_to_field(plain, root.annotation, path)
    if cls.model_config.get("extra") == "allow" or rewrites_input(cls):
        return []
    known: dict[str, Any] = dict.fromkeys(computed_names(cls), Any)
    left_out: list[str] = []
    names = saved_names(cls)
    for attribute, field in cls.model_fields.items():
        name = names.get(attribute, attribute)
        alias = field.validation_alias or field.alias
        aliases = sorted(aliases_of(field))
        known.update(dict.fromkeys(aliases, field.annotation if isinstance(alias, str) else Any))
        known[name] = field.annotation
        if plain.keys().isdisjoint((*aliases, name)):
            left_out += (*aliases, name)
    unknown = [
        UnknownField(path, str(key), known, left_out, cls) for key in plain if key not in known and key not in MARKS
    ]
    for key, item in plain.items():
        if key in known:
            unknown += _unknown_to_field(item, known[key], step_into(path, key))
    return unknown


def _unknown_to_field(plain: Any, annotation: Any, path: str) -> list[UnknownField]:  # noqa: ANN401 - plain data, a type form
    if not isinstance(plain, dict | list):
        return []
    try:
        info = use_saved_names(shape.type_info(annotation))
    except TypeError:  # only pydantic knows it
        return _unknown_to_choice(plain, getattr(annotation, "__value__", annotation), path)
    return unknown_fields(plain, info, path)


def _unknown_to_choice(plain: Any, annotation: Any, path: str) -> list[UnknownField]:  # noqa: ANN401 - plain data, a type form
    """Find unknown fields in a union of models, or in a list or dict of such unions."""
    origin = get_origin(annotation)
    inside = get_args(annotation)
    if origin is Annotated:
        return _unknown_to_field(plain, inside[0], path)
    if origin in {Union, UnionType} and isinstance(plain, dict):
        names = [getattr(member, "__name__", "") for member in inside]
        options = [member for member, name in zip(inside, names, strict=True) if plain.get(TYPE, name) == name]
        return min((_unknown_to_field(plain, member, path) for member in options), key=len, default=[])
    parts: Iterable[tuple[object, Any]] = ()
    if origin is dict and isinstance(plain, dict):
        parts = plain.items()
    elif origin in {list, set, frozenset} and isinstance(plain, list):
        parts = enumerate(plain)
    return [found for key, item in parts for found in _unknown_to_field(item, inside[-1], step_into(path, key))]
