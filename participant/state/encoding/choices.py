"""Unions whose members msgpack does not tell apart, and subclasses of pydantic models: how their values are written and read.

Rules:
    * An instance of a record's class is written with the name of that class, so a member that is added later never claims it.
    * Any other value is written as it is if it is read back so: a dict of a TypedDict stays a plain dict.
    * What has no name is read as the first member that it fits. So data from before the type became a union still loads.
"""

# ruff: noqa: ANN401 - any values, and plain data

from __future__ import annotations

import contextlib
from copy import copy
from operator import is_
from typing import TYPE_CHECKING, Any, Final

import msgspec
import msgspec.inspect as shape

from participant.state.encoding.exact import Choice, class_of_option, difference, is_plain, record_class
from participant.state.encoding.model_fields import TYPE, VALUE
from participant.state.encoding.models import is_pydantic, model_out, subclass_out
from participant.state.encoding.records import all_inside, declared_type
from participant.state.encoding.unknown_fields import listed, name_of, unknown_fields
from participant.state.warn_once import warn_once

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.state.encoding.records import Make

_MISFIT: Final = (ValueError, TypeError, AttributeError, msgspec.ValidationError)


class _Member:
    """One member of a union, and what the top of a value says about it. Most members are ruled out by that."""

    def __init__(self, info: shape.Type) -> None:
        self.info = info
        self.name = name_of(info)
        self.cls = class_of_option(info)
        fields = getattr(info, "fields", ())
        self._literals = [(f.encode_name, f.type.values) for f in fields if isinstance(f.type, shape.LiteralType)]
        self._required = frozenset(field.encode_name for field in fields if field.required)

    def agrees(self, plain: dict[Any, Any]) -> bool:
        """Whether the fields that are declared as literals, such as ``role``, have this member's values."""
        return all(plain[name] in values for name, values in self._literals if name in plain)

    def may_read(self, plain: Any) -> bool:
        return type(plain) is not dict or (self._required <= plain.keys() and self.agrees(plain))


def meant_by(value: Any, info: Choice) -> list[shape.Type]:
    """The members that a value seems to be of, for the reason why it is refused."""
    members = list(map(_Member, info.types))
    own = [each.info for each in members if each.cls is type(value)]
    if type(value) is dict:
        return [each.info for each in members if isinstance(each.info, shape.TypedDictType) and each.agrees(value)]
    return own or [each.info for each in members if type(value) is list and isinstance(each.info, shape.ListType)]


def reader_of(info: Choice, maker: Callable[[shape.Type], Make]) -> Make:
    """What makes a value of a union out of plain data; `maker` gives the same for a member."""
    members = [(_Member(option), maker(option)) for option in info.types]
    by_name = {member.name: make for member, make in reversed(members)}
    names = listed([member.name for member, _ in members])

    def read(plain: Any) -> Any:
        if type(plain) is dict and type(name := plain.get(TYPE)) is str:
            if name not in by_name:
                raise msgspec.ValidationError(f"it is a {name[:60]}, which is none of {names}")
            rest = {key: item for key, item in plain.items() if key != TYPE}
            return by_name[name](rest.get(VALUE, rest))
        fitting: list[tuple[int, _Member, Any]] = []
        why = ""
        for member, make in members:
            if not member.may_read(plain):
                continue
            try:
                value = make(plain)
            except _MISFIT as error:
                why = f" (as {member.name}: {error})" if member.cls or hasattr(member.info, "fields") else why
                continue
            if member.cls is None and not fitting and type(value) is type(plain) and value == plain:
                return value
            fitting.append((len(unknown_fields(plain, member.info)), member, value))
        if not fitting:
            raise msgspec.ValidationError(f"it is none of {names}{why}")
        fewest, first, value = min(fitting, key=lambda each: each[0])
        others = [member.name for lost, member, _ in fitting if lost == fewest and member.cls and member is not first]
        if others and first.cls:
            warn_once(
                f"a value that does not name its class is read as {first.name}, the first member of its union that it "
                f'fits. It also fits {listed(others)}. Add new members at the end; JSON can say "{TYPE}": "{others[0]}"'
            )
        return value

    return read


def needs_names(info: shape.Type) -> bool:
    """Whether a value of the type may hold something that is written with the name of its class."""
    return any(isinstance(each, Choice) or _is_model(each) for each in all_inside(info))


def _is_model(info: shape.Type) -> bool:
    return isinstance(info, shape.CustomType) and is_pydantic(info.cls)


class Namers:
    """Makes the functions that put the names of classes into a value, for the encoder. The value itself is not changed.

    A part that has another type than is declared is left as it is, for the check that follows.

    Args:
        maker: Gives what reads a type's values.
        copied: What decoding gives for something that the encoder takes.
        trusting: Plain data is not checked against its union. That is enough to see whether it has changed.
    """

    def __init__(self, maker: Callable[[shape.Type], Make], copied: Make, *, trusting: bool = False) -> None:
        self._maker = maker
        self._copied = copied
        self._trusting = trusting
        self._made: dict[int, Make] = {}

    def of(self, info: shape.Type) -> Make:
        """The function for a type."""
        key = id(info)
        if key not in self._made:
            # A type may contain itself.
            self._made[key] = lambda value: self._made[key](value)  # noqa: PLW0108 - it is another one by then
            self._made[key] = self._new(info) if needs_names(info) else unchanged
        return self._made[key]

    def _new(self, info: Any) -> Make:
        match info:
            case Choice():
                return self._choice(info)
            case shape.Metadata():
                return self.of(info.type)
            case shape.UnionType():
                # msgspec tells these apart, so at most one of them changes a value.
                options = [self.of(option) for option in info.types]
                return lambda value: next((new for each in options if (new := each(value)) is not value), value)
            case shape.CustomType():
                cls = info.cls
                return lambda value: subclass_out(value) if type(value) is not cls and isinstance(value, cls) else value
            case shape.TupleType():
                items = [self.of(item) for item in info.item_types]
                return lambda value: (
                    _changed(value, [name(part) for name, part in zip(items, value, strict=True)])
                    if type(value) is tuple
                    else value
                )
            case shape.DictType():
                inner = self.of(info.value_type)
                return lambda value: {k: inner(v) for k, v in value.items()} if isinstance(value, dict) else value
            case shape.TypedDictType():
                keys = {field.name: self.of(field.type) for field in info.fields}
                return lambda value: (
                    {k: keys.get(k, unchanged)(v) for k, v in value.items()} if isinstance(value, dict) else value
                )
            case shape.StructType() | shape.DataclassType() | shape.NamedTupleType():
                return self._record(info)
            case _:
                item = self.of(info.item_type)
                return lambda value: (
                    _changed(value, list(map(item, value))) if type(value) in {list, tuple, set, frozenset} else value
                )

    def _record(self, info: Any) -> Make:
        cls = record_class(info)
        fields = [(field.name, self.of(field.type)) for field in info.fields if needs_names(field.type)]
        put: Any = msgspec.structs.force_setattr if isinstance(info, shape.StructType) else object.__setattr__

        def named(value: Any) -> Any:
            if type(value) is not cls:
                return value
            new = {name: part for name, each in fields if (part := each(old := getattr(value, name))) is not old}
            if not new:
                return value
            if isinstance(value, tuple):
                return cls._replace(value, **new)
            value = copy(value)
            for name, part in new.items():
                put(value, name, part)
            return value

        return named

    def _choice(self, info: Choice) -> Make:
        members = [(_Member(option), self.of(option), self._maker(option)) for option in info.types]
        classes = {member.cls: (member, inner) for member, inner, _ in reversed(members) if member.cls}
        if len({member.name for member, _ in classes.values()}) < len(classes):
            raise TypeError(f"two members of {declared_type(info)} have the same name: rename one")
        read = self._maker(info)

        def named(value: Any) -> Any:
            if type(value) in classes:
                member, inner = classes[type(value)]
                return _with_name(member, inner(value))
            if is_plain(value) and (self._trusting or _gives(read, value, value)):
                return value
            for member, inner, make in members:
                if member.cls is None and member.may_read(value):
                    with contextlib.suppress(*_MISFIT, NotImplementedError):
                        plain = inner(value)
                        if _gives(make, self._copied(plain), value):
                            bare = _gives(read, self._copied(plain), value)
                            return plain if bare else {TYPE: member.name, VALUE: plain}
            for base in type(value).__mro__:
                if base in classes and is_pydantic(base):
                    return {TYPE: classes[base][0].name, **subclass_out(value)}
            raise TypeError(f"it is none of {listed([member.name for member, _, _ in members])}")

        return named


def unchanged(value: Any) -> Any:
    """For the types that need no names."""
    return value


def _changed(value: Any, parts: list[Any]) -> Any:
    return value if all(map(is_, value, parts)) else parts


def _gives(read: Make, plain: Any, value: Any) -> bool:
    try:
        return difference(value, read(plain), "", []) is None
    except _MISFIT:
        return False


def _with_name(member: _Member, record: Any) -> dict[str, Any]:
    if isinstance(member.info, shape.DataclassType):
        return {TYPE: member.name, **{field.name: getattr(record, field.name) for field in member.info.fields}}
    if isinstance(member.info, shape.CustomType):
        return {TYPE: member.name, **model_out(record)}
    return {TYPE: member.name, VALUE: record}
