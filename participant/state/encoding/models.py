"""Encodes and decodes pydantic models in state and messages, without importing pydantic.

A model is saved field by field, using declared types. As with ``copy`` and ``pickle``, loading bypasses aliases,
validators and defaults. Private attributes are saved if they are plain data, and otherwise recreated by the class.
Older releases saved ``model_dump(mode="json")``, which is still loaded through the model's validation.

External JSON is different: it always goes through full validation (`participant.state.encoding.from_json`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from participant.state.encoding.exact import is_plain
from participant.state.encoding.model_fields import TYPE, codecs_of, enum_value_fields, has_post_init, round_trips
from participant.state.encoding.saved_names import dump_with_saved_names, for_validation, saved_names

UNSET: Final = "__unset__"
"""Names of the fields that were not given when the model was made: ``exclude_unset`` leaves them out."""
PRIVATE: Final = "__private__"
VALUES: Final = "__values__"
"""Names of the fields with ``use_enum_values`` that had plain values."""
SUBCLASS: Final = "__subclass__"
"""Module and name of the model's class, when the declared type is one of its bases."""
MARKS: Final = frozenset({UNSET, PRIVATE, VALUES, TYPE, SUBCLASS})


def is_pydantic(candidate: object) -> bool:
    """Whether a class is a pydantic model."""
    return isinstance(candidate, type) and hasattr(candidate, "model_validate") and hasattr(candidate, "model_fields")


def model_out(model: Any) -> dict[str, Any]:  # noqa: ANN401 - a pydantic model
    """Convert a model to a dict for the encoder."""
    cls: Any = type(model)
    codecs = codecs_of(cls)
    plain: dict[str, Any] = {}
    custom_fields: set[str] = set()
    for name, value in model.__dict__.items():
        codec = codecs.get(name)
        if codec is not None:
            if not cls.model_fields[name].exclude or round_trips(codec, value):
                plain[name] = codec.to_plain(value)
        elif name in codecs:
            custom_fields.add(name)
    if custom_fields:
        plain.update(dump_with_saved_names(model, model.model_dump(mode="json", include=custom_fields)))
    plain.update(model.__pydantic_extra__ or {})
    unset = [name for name in codecs if name not in model.__pydantic_fields_set__]
    if unset:
        plain[UNSET] = unset
    may_be_values = enum_value_fields(cls)
    if may_be_values:
        plain[VALUES] = [name for name in codecs if name in may_be_values and is_plain(model.__dict__.get(name))]
    private = {name: value for name, value in (model.__pydantic_private__ or {}).items() if is_plain(value)}
    if private:
        plain[PRIVATE] = private
    return _renamed(plain, saved_names(cls))


def _renamed(plain: dict[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    if not names:
        return plain
    lists = {mark: [names.get(name, name) for name in plain[mark]] for mark in (UNSET, VALUES) if mark in plain}
    return {names.get(key, key): item for key, item in (plain | lists).items()}


def subclass_out(model: Any) -> dict[str, Any]:  # noqa: ANN401 - a pydantic model
    """Like `model_out`, with a class tag, for an instance of a subclass of the declared type."""
    return {SUBCLASS: f"{type(model).__module__}:{type(model).__name__}", **model_out(model)}


def class_in(cls: Any, plain: dict[str, Any]) -> Any:  # noqa: ANN401 - a model's class
    """Return the declared class or the tagged subclass, even if that changed modules. Never imports anything."""
    if SUBCLASS not in plain:
        return cls
    module, _, name = str(plain[SUBCLASS]).rpartition(":")
    family = [cls]
    for base in family:
        family += type.__subclasses__(base)
    named = [subclass for subclass in dict.fromkeys(family) if subclass.__name__ == name]
    matches = [subclass for subclass in named if subclass.__module__ == module][-1:] or named
    if len(matches) != 1:
        raise ValueError(f"cannot find {name} among the loaded subclasses of {cls.__name__}: import {module}")
    return matches[0]


def model_in(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - a model's class, what was decoded
    """Rebuild a model from decoded data. Propagates validation errors."""
    if not isinstance(plain, dict):
        return _validate_legacy(cls, plain)
    cls = class_in(cls, plain)
    if names := saved_names(cls):
        plain = _renamed(plain, {saved: name for name, saved in names.items()})
    if _is_for_validation(cls, plain):
        return _validated_by_name(cls, plain)
    if not MARKS.isdisjoint(plain):
        return _rebuild(cls, plain)
    try:
        return _rebuild(cls, plain)
    except ValueError, TypeError, AttributeError:
        return _validate_legacy(cls, plain)


def _is_for_validation(cls: Any, plain: dict[str, Any]) -> bool:  # noqa: ANN401 - a model's class
    """Whether the data has an unknown field name that the model's aliases or validators may handle."""
    unread = plain.keys() - _read_names(cls)
    if not unread:
        return False
    if rewrites_input(cls) and cls.model_config.get("extra") != "allow":
        return True
    return any(name not in plain and unread & aliases_of(field) for name, field in cls.model_fields.items())


@lru_cache(1024)
def _read_names(cls: Any) -> frozenset[str]:  # noqa: ANN401 - a model's class
    return MARKS.union(codecs_of(cls), computed_names(cls))


def rewrites_input(cls: Any) -> bool:  # noqa: ANN401 - a model's class
    """Whether the model has a ``before`` or ``wrap`` validator, which may accept other field names."""
    validators = cls.__pydantic_decorators__.model_validators.values()
    return any(validator.info.mode in {"before", "wrap"} for validator in validators)


def computed_names(cls: Any) -> set[str]:  # noqa: ANN401 - a model's class
    """Return the names and aliases of computed fields, which appear in dumps but are not real fields."""
    computed = cls.__pydantic_decorators__.computed_fields
    return {*computed, *(field.info.alias for field in computed.values() if field.info.alias)}


def aliases_of(field: Any) -> set[str]:  # noqa: ANN401 - a field of pydantic
    """Return a field's validation aliases. For an alias path, return its first component."""
    alias = field.validation_alias or field.alias
    firsts = [getattr(choice, "path", [choice])[0] for choice in getattr(alias, "choices", [alias])]
    return {first for first in firsts if isinstance(first, str)}


def _validated_by_name(cls: Any, plain: dict[str, Any]) -> Any:  # noqa: ANN401 - a model's class
    given = {name: item for name, item in plain.items() if name not in MARKS}
    for name, codec in codecs_of(cls).items():
        if codec is not None and name in given:
            with contextlib.suppress(ValueError, TypeError, AttributeError):  # old format: leave it to validation
                given[name] = codec.from_plain(given[name])
    model = _validate_legacy(cls, given)
    model.__pydantic_fields_set__.difference_update(plain.get(UNSET, ()))
    if model.__pydantic_private__ is not None:
        model.__pydantic_private__.update(plain.get(PRIVATE, {}))
    return model


def _rebuild(cls: Any, plain: dict[str, Any]) -> Any:  # noqa: ANN401 - a model's class, and a model
    """Rebuild a model exactly as saved, validating only the fields that no codec can decode."""
    codecs = codecs_of(cls)
    unset = set(plain.get(UNSET, ()))
    values: dict[str, Any] = {}
    to_validate: list[str] = []
    may_be_values = enum_value_fields(cls)
    as_values = plain.get(VALUES, ())
    for name, codec in codecs.items():
        if name in as_values:
            values[name] = plain[name]
        elif name in plain and (codec is None or (name in may_be_values and VALUES not in plain)):
            to_validate.append(name)
        elif name in plain and codec is not None:
            try:
                values[name] = codec.from_plain(plain[name])
            except ValueError, TypeError, AttributeError:
                to_validate.append(name)  # written by an older release or a migration
        elif not (field := cls.model_fields[name]).is_required():
            values[name] = field.get_default(call_default_factory=True)
            if not field.exclude:
                unset.add(name)  # the field was added after the model was saved
        else:
            raise ValueError(f"{cls.__name__} needs {name}, which was not saved")
    if to_validate:
        validated = _validate_legacy(cls, {**values, **{name: plain[name] for name in to_validate}})
        values = {name: getattr(validated, name) if name in to_validate else values[name] for name in codecs}
    kept = {*to_validate, *as_values}
    extra = None
    if cls.model_config.get("extra") == "allow":
        extra = {name: value for name, value in plain.items() if name not in codecs and name not in MARKS}
    given = frozenset(codecs) - unset | frozenset(extra or ())
    if cls.model_config.get("table") and hasattr(cls, "__mapper__"):
        # An SQLModel table cannot be changed or merged without the ORM's state, which its constructor adds.
        model = cls(**values)
        values = {**model.__dict__, **values}
    else:
        model = cls.__new__(cls)
    private = {
        name: attribute.get_default()
        for name, attribute in cls.__private_attributes__.items()
        if _has_default(attribute)
    }
    state = {
        "__dict__": values,
        "__pydantic_extra__": extra,
        "__pydantic_fields_set__": set(given),
        "__pydantic_private__": private if cls.__private_attributes__ else None,
    }
    model.__setstate__(state)
    if has_post_init(cls):
        # Run the hook only to recreate private attributes. The model was valid when saved, so ignore errors and
        # revert any changes to fields.
        with contextlib.suppress(Exception):
            model.model_post_init(None)
        saved_fields = {
            name: values[name] if codec is None or name not in plain or name in kept else codec.from_plain(plain[name])
            for name, codec in codecs.items()
        }
        model.__setstate__(
            {
                **state,
                "__dict__": {**model.__dict__, **saved_fields},
                "__pydantic_fields_set__": set(given),
                "__pydantic_private__": model.__pydantic_private__,
            }
        )
    if model.__pydantic_private__ is not None:
        model.__pydantic_private__.update(plain.get(PRIVATE, {}))
    return model


def _validate_legacy(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - as `model_in`
    """Validate data keyed by field name, as written by older releases and migrations."""
    plain = for_validation(plain, cls)
    try:
        return cls.model_validate(plain, by_alias=True, by_name=True)
    except TypeError:  # pydantic before 2.11 does not know these arguments
        return cls.model_validate(plain)


def _has_default(attribute: Any) -> bool:  # noqa: ANN401 - a private attribute of pydantic
    return attribute.default_factory is not None or type(attribute.default).__name__ != "PydanticUndefinedType"
