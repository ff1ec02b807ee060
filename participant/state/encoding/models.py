"""pydantic models in states and messages, without importing pydantic.

A model is saved as its fields are, by their names, each by its declared type, and comes back as it was: no alias, validator or
default has a say, as in ``copy`` and ``pickle``. Its private attributes are its own business: plain ones are kept, others the
class makes again. Released versions saved ``model_dump(mode="json")``; that is still read, by the model's own validation.

JSON from outside is another matter: that the model validates, aliases and all.
"""

from __future__ import annotations

import contextlib
from functools import lru_cache
from typing import Any, Final

from participant.state.encoding.exact import is_plain
from participant.state.encoding.model_fields import TYPE, codecs_of, comes_back, fields_of_values, has_post_init

UNSET: Final = "__unset__"
"""Names of the fields that were not given when the model was made: ``exclude_unset`` leaves them out."""
PRIVATE: Final = "__private__"
VALUES: Final = "__values__"
"""Names of the fields with ``use_enum_values`` that had plain values."""
SUBCLASS: Final = "__subclass__"
"""Module and name of the model's class, where a base of it is declared."""
MARKS: Final = frozenset({UNSET, PRIVATE, VALUES, TYPE, SUBCLASS})


def is_pydantic(candidate: object) -> bool:
    """Whether a class is a pydantic model."""
    return isinstance(candidate, type) and hasattr(candidate, "model_validate") and hasattr(candidate, "model_fields")


def model_out(model: Any) -> dict[str, Any]:  # noqa: ANN401 - a pydantic model
    """What is encoded for a model."""
    cls: Any = type(model)
    codecs = codecs_of(cls)
    plain: dict[str, Any] = {}
    own: set[str] = set()
    for name, value in model.__dict__.items():
        codec = codecs.get(name)
        if codec is not None:
            if not cls.model_fields[name].exclude or comes_back(codec, value):
                plain[name] = codec.to_plain(value)
        elif name in codecs:
            own.add(name)
    if own:
        plain.update(model.model_dump(mode="json", include=own))
    plain.update(model.__pydantic_extra__ or {})
    unset = [name for name in codecs if name not in model.__pydantic_fields_set__]
    if unset:
        plain[UNSET] = unset
    may_be_values = fields_of_values(cls)
    if may_be_values:
        plain[VALUES] = [name for name in codecs if name in may_be_values and is_plain(model.__dict__.get(name))]
    private = {name: value for name, value in (model.__pydantic_private__ or {}).items() if is_plain(value)}
    if private:
        plain[PRIVATE] = private
    return plain


def subclass_out(model: Any) -> dict[str, Any]:  # noqa: ANN401 - a pydantic model
    """What is encoded for a model where a base of its class is declared."""
    return {SUBCLASS: f"{type(model).__module__}:{type(model).__name__}", **model_out(model)}


def class_in(cls: Any, plain: dict[str, Any]) -> Any:  # noqa: ANN401 - a model's class
    """The declared class, or the subclass that the data names. It may have moved to another module. Nothing is imported."""
    if SUBCLASS not in plain:
        return cls
    module, _, name = str(plain[SUBCLASS]).rpartition(":")
    family = [cls]
    for each in family:
        family += type.__subclasses__(each)
    named = [each for each in dict.fromkeys(family) if each.__name__ == name]
    found = [each for each in named if each.__module__ == module][-1:] or named
    if len(found) != 1:
        raise ValueError(f"it is a {name}, which is not known here as a subclass of {cls.__name__}: import {module}")
    return found[0]


def model_in(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - a model's class, what was decoded
    """The model of what was decoded; raises what validation raises."""
    if not isinstance(plain, dict):
        return _released(cls, plain)
    cls = class_in(cls, plain)
    if _is_for_validation(cls, plain):
        return _validated_by_name(cls, plain)
    if not MARKS.isdisjoint(plain):
        return _as_it_was(cls, plain)
    try:
        return _as_it_was(cls, plain)
    except (ValueError, TypeError, AttributeError):
        return _released(cls, plain)


def _is_for_validation(cls: Any, plain: dict[str, Any]) -> bool:  # noqa: ANN401 - a model's class
    """Whether something was saved under a name that no field has now, and the class says itself how to read that."""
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
    """Whether a validator of the class sees what is given before its fields are read: it may know other names."""
    validators = cls.__pydantic_decorators__.model_validators.values()
    return any(validator.info.mode in {"before", "wrap"} for validator in validators)


def computed_names(cls: Any) -> set[str]:  # noqa: ANN401 - a model's class
    """What is in a dump of the model and no field: ``computed_field``."""
    computed = cls.__pydantic_decorators__.computed_fields
    return {*computed, *(field.info.alias for field in computed.values() if field.info.alias)}


def aliases_of(field: Any) -> set[str]:  # noqa: ANN401 - a field of pydantic
    """Other names under which a field is read; of a path its first part."""
    alias = field.validation_alias or field.alias
    firsts = [getattr(each, "path", [each])[0] for each in getattr(alias, "choices", [alias])]
    return {first for first in firsts if isinstance(first, str)}


def _validated_by_name(cls: Any, plain: dict[str, Any]) -> Any:  # noqa: ANN401 - a model's class
    given = {name: item for name, item in plain.items() if name not in MARKS}
    for name, codec in codecs_of(cls).items():
        if codec is not None and name in given:
            with contextlib.suppress(ValueError, TypeError, AttributeError):  # else as released versions wrote it
                given[name] = codec.from_plain(given[name])
    model = _released(cls, given)
    model.__pydantic_fields_set__.difference_update(plain.get(UNSET, ()))
    if model.__pydantic_private__ is not None:
        model.__pydantic_private__.update(plain.get(PRIVATE, {}))
    return model


def _as_it_was(cls: Any, plain: dict[str, Any]) -> Any:  # noqa: ANN401 - a model's class, and a model
    codecs = codecs_of(cls)
    unset = set(plain.get(UNSET, ()))
    values: dict[str, Any] = {}
    own: list[str] = []
    """What only the model's validation makes of what was saved."""
    may_be_values = fields_of_values(cls)
    as_values = plain.get(VALUES, ())
    for name, codec in codecs.items():
        if name in as_values:
            values[name] = plain[name]
        elif name in plain and (codec is None or (name in may_be_values and VALUES not in plain)):
            own.append(name)
        elif name in plain and codec is not None:
            try:
                values[name] = codec.from_plain(plain[name])
            except (ValueError, TypeError, AttributeError):
                own.append(name)  # a released version wrote it, or a migration
        elif not (field := cls.model_fields[name]).is_required():
            values[name] = field.get_default(call_default_factory=True)
            if not field.exclude:
                unset.add(name)  # it has come with newer code
        else:
            raise ValueError(f"{cls.__name__} needs {name}, which was not saved")
    if own:
        made = _released(cls, {**values, **{name: plain[name] for name in own}})
        values = {name: getattr(made, name) if name in own else values[name] for name in codecs}
    kept = {*own, *as_values}
    extra = None
    if cls.model_config.get("extra") == "allow":
        extra = {name: value for name, value in plain.items() if name not in codecs and name not in MARKS}
    given = frozenset(codecs) - unset | frozenset(extra or ())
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
        # For private attributes that it makes; what it does to fields is undone. The model was accepted when it was made.
        with contextlib.suppress(Exception):
            model.model_post_init(None)
        again = {
            name: values[name] if codec is None or name not in plain or name in kept else codec.from_plain(plain[name])
            for name, codec in codecs.items()
        }
        model.__setstate__(
            {**state, "__dict__": {**model.__dict__, **again}, "__pydantic_fields_set__": set(given),
             "__pydantic_private__": model.__pydantic_private__}
        )  # fmt: skip
    if model.__pydantic_private__ is not None:
        model.__pydantic_private__.update(plain.get(PRIVATE, {}))
    return model


def _released(cls: Any, plain: Any) -> Any:  # noqa: ANN401 - as `model_in`
    """By field names, as released versions saved them, or as a migration wrote it."""
    try:
        return cls.model_validate(plain, by_alias=True, by_name=True)
    except TypeError:  # pydantic before 2.11 does not know these arguments
        return cls.model_validate(plain)


def _has_default(attribute: Any) -> bool:  # noqa: ANN401 - a private attribute of pydantic
    return attribute.default_factory is not None or type(attribute.default).__name__ != "PydanticUndefinedType"
