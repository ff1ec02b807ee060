"""Values that people post as JSON: each digit counts, and a field that is not there is refused, not passed over."""

from __future__ import annotations

import dataclasses
from importlib import import_module
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Final, Union, get_args, get_origin

import msgspec
import msgspec.inspect as shape

from participant.state.encoding.exact import LEAVES, step_into
from participant.state.encoding.model_fields import TYPE
from participant.state.encoding.models import MARKS, aliases_of, computed_names, is_pydantic, rewrites_input
from participant.state.encoding.protobuf import is_protobuf, protobuf_from_json
from protocol.values.arrays import library_of
from protocol.values.exact_json import Digits

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


def json_decoder(declared: Any, *, has_models: bool) -> Callable[[bytes], Any]:  # noqa: ANN401 - a type form
    """What makes a value of a type out of JSON; raises what decoding and validation raise."""
    if not has_models:
        return msgspec.json.Decoder(declared, dec_hook=validated).decode
    # Of a float, pydantic makes a Decimal by its text.
    decode = msgspec.json.Decoder(declared, dec_hook=validated, float_hook=Digits).decode
    return lambda text: _without_digits(decode(text))


def validated(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - a model's class, plain data
    """Decoder hook: pydantic models validate what comes from outside, and lists become arrays."""
    if library := library_of(cls):
        return import_module(library).asarray(plain)
    if is_pydantic(cls):
        return cls.model_validate(plain)
    if is_protobuf(cls):
        return protobuf_from_json(cls, plain)
    raise NotImplementedError(f"{cls.__qualname__} has no schema")


def _without_digits(value: Any) -> Any:  # noqa: ANN401 - any value
    """The same with ordinary floats where no type said what a number is."""
    cls = type(value)
    if cls is Digits:
        return float(value)
    if cls is list:
        value[:] = map(_without_digits, value)
    elif cls is dict:
        value.update({key: _without_digits(item) for key, item in value.items()})
    elif isinstance(value, tuple | set | frozenset):
        parts = list(map(_without_digits, value))
        return cls(*parts) if hasattr(value, "_fields") else cls(parts)
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(value, name, _without_digits(getattr(value, name)))
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            object.__setattr__(value, field.name, _without_digits(getattr(value, field.name)))
    elif is_pydantic(cls):
        _without_digits(value.__dict__)
        _without_digits(value.__pydantic_extra__)
    return value


def unknown_field(plain: Any, info: shape.Type, path: str = "") -> str:  # noqa: ANN401 - decoded JSON
    """A sentence about the first field that nothing here would read; "": there is none.

    Args:
        plain: What the JSON holds.
        info: The type that it is to become.
        path: Where it stands.
    """
    inside: Iterable[tuple[Any, shape.Type, str]]
    match info:
        case shape.Metadata():
            return unknown_field(plain, info.type, path)
        case shape.UnionType():
            options = [unknown_field(plain, option, path) for option in info.types if _may_be(plain, option)]
            return min(options, key=len, default="")
        case shape.ListType() | shape.SetType() | shape.FrozenSetType() | shape.VarTupleType() if isinstance(
            plain, list
        ):
            inside = ((item, info.item_type, f"{path}[{index}]") for index, item in enumerate(plain))
        case shape.TupleType() if isinstance(plain, list):
            pairs = zip(plain, info.item_types, strict=False)
            inside = ((item, kind, f"{path}[{index}]") for index, (item, kind) in enumerate(pairs))
        case shape.DictType() if isinstance(plain, dict):
            inside = ((item, info.value_type, step_into(path, key)) for key, item in plain.items())
        case shape.StructType() | shape.DataclassType() | shape.TypedDictType() if isinstance(plain, dict):
            fields = {field.encode_name: field.type for field in info.fields}
            unread = next((key for key in plain if key not in fields and key != getattr(info, "tag_field", None)), None)
            if unread is not None:
                return _no_such(path, unread, fields)
            inside = ((item, fields[key], step_into(path, key)) for key, item in plain.items() if key in fields)
        case shape.CustomType() if is_pydantic(info.cls) and isinstance(plain, dict):
            return _unknown_to_model(plain, info.cls, path)
        case _:
            return ""
    return next((found for item, kind, where in inside if (found := unknown_field(item, kind, where))), "")


_LEAVES: Final = (*LEAVES, shape.EnumType, shape.LiteralType)


def _may_be(plain: Any, option: shape.Type) -> bool:  # noqa: ANN401 - decoded JSON
    """Whether a choice may be meant: a tag decides, if it has one."""
    if isinstance(option, _LEAVES):
        return not isinstance(plain, dict | list)
    tag = getattr(option, "tag", None)
    return tag is None or not isinstance(plain, dict) or plain.get(getattr(option, "tag_field", None)) == tag


def _unknown_to_model(plain: dict[Any, Any], cls: Any, path: str) -> str:  # noqa: ANN401 - a model's class
    root = cls.model_fields.get("root")
    if root is not None and getattr(cls, "__pydantic_root_model__", False):
        return _unknown_to_field(plain, root.annotation, path)
    if cls.model_config.get("extra") == "allow" or rewrites_input(cls):
        return ""
    known: dict[str, Any] = dict.fromkeys(computed_names(cls), Any)
    for name, field in cls.model_fields.items():
        alias = field.validation_alias or field.alias
        known.update(dict.fromkeys(aliases_of(field), field.annotation if isinstance(alias, str) else Any))
        known[name] = field.annotation
    unread = next((key for key in plain if key not in known and key not in MARKS), None)
    if unread is not None:
        return _no_such(path, unread, known)
    for key, item in plain.items():
        if key in known and (found := _unknown_to_field(item, known[key], step_into(path, key))):
            return found
    return ""


def _unknown_to_field(plain: Any, annotation: Any, path: str) -> str:  # noqa: ANN401 - decoded JSON, a type form
    try:
        info = shape.type_info(annotation)
    except TypeError:  # only pydantic knows it
        return _unknown_to_choice(plain, getattr(annotation, "__value__", annotation), path)
    return unknown_field(plain, info, path)


def _unknown_to_choice(plain: Any, annotation: Any, path: str) -> str:  # noqa: ANN401 - decoded JSON, a type form
    """Of a choice of models, and of lists and dicts of such choices."""
    origin, inside = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _unknown_to_field(plain, inside[0], path)
    if origin in {Union, UnionType} and isinstance(plain, dict):
        names = [getattr(each, "__name__", "") for each in inside]
        options = [each for each, name in zip(inside, names, strict=True) if plain.get(TYPE, name) == name]
        return min((_unknown_to_field(plain, each, path) for each in options), key=len, default="")
    parts: Iterable[tuple[object, Any]] = ()
    if origin is dict and isinstance(plain, dict):
        parts = plain.items()
    elif origin in {list, set, frozenset} and isinstance(plain, list):
        parts = enumerate(plain)
    return next(
        (found for key, item in parts if (found := _unknown_to_field(item, inside[-1], step_into(path, key)))), ""
    )


_LISTED_MAX: Final = 12


def _no_such(path: str, name: object, known: Iterable[str]) -> str:
    names = sorted(known)
    where = f" in {path.removeprefix('.')}" if path else ""
    import difflib

    if near := difflib.get_close_matches(str(name), names, n=1):
        return f"there is no field {str(name)[:60]!a}{where}; do you mean {near[0]!a}?"
    listed = ", ".join(names[:_LISTED_MAX]) + (", ..." if len(names) > _LISTED_MAX else "")
    return f"there is no field {str(name)[:60]!a}{where}; known are {listed or 'none'}"
