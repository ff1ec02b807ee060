"""Describes declared types, also those that msgspec refuses: unions of several records, and what client libraries declare.

The description is msgspec's own wherever it has one, so those types keep its encoding and its speed.
"""

# ruff: noqa: ANN401 - type forms

from __future__ import annotations

import collections.abc
import dataclasses
from types import NoneType, UnionType
from typing import Annotated, Any, Final, NotRequired, Required, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec
import msgspec.inspect as shape

from participant.state.encoding.exact import Choice
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.protobuf import is_protobuf
from participant.state.encoding.records import all_inside, holds_choice
from protocol.values import arrays

_LISTS: Final = (list, collections.abc.Sequence, collections.abc.MutableSequence, collections.abc.Collection)
_DICTS: Final = (dict, collections.abc.Mapping, collections.abc.MutableMapping)


def described(declared: Any) -> shape.Type:
    """The description of a type. It holds a `Choice` if msgspec cannot read the type's values by itself.

    Raises:
        TypeError: It, or a type inside it, has no schema.
        NameError: An annotation inside it names what is not there at run time.
    """
    try:
        return native(declared)
    except TypeError:
        info = _Describer().by_hand(declared, in_record=False)
        if not holds_choice(info):
            raise
        return info


def native(declared: Any) -> shape.Type:
    """As `described`, for the types that msgspec reads by itself."""
    info = shape.type_info(declared)
    for each in all_inside(info):
        if isinstance(each, shape.CustomType) and not (
            is_pydantic(each.cls) or is_protobuf(each.cls) or arrays.library_of(each.cls)
        ):
            name = getattr(each.cls, "__qualname__", each.cls)
            raise TypeError(f"{name} has no schema: make it a dataclass, a msgspec Struct or a pydantic model")
    return info


class _Describer:
    def __init__(self) -> None:
        self._begun: dict[Any, shape.Type] = {}
        """Records and aliases, since they may contain themselves."""

    def of(self, declared: Any, *, in_record: bool) -> shape.Type:
        if isinstance(declared, type) and declared in self._begun:
            return self._begun[declared]
        try:
            return native(declared)
        except TypeError:
            return self.by_hand(declared, in_record=in_record)

    def by_hand(self, declared: Any, *, in_record: bool) -> shape.Type:
        origin, arguments = get_origin(declared), get_args(declared)
        cls = origin or declared

        def of(inner: Any) -> shape.Type:
            return self.of(inner, in_record=in_record)

        if origin in {Annotated, Required, NotRequired, Final}:
            return of(arguments[0])
        if hasattr(declared, "__supertype__"):
            return of(declared.__supertype__)
        if declared is object:
            return Choice((shape.AnyType(),))
        if origin in {Union, UnionType}:
            return self._union(arguments, in_record=in_record)
        if arguments and origin in _LISTS:
            return shape.ListType(of(arguments[0]))
        if arguments and origin is collections.abc.Iterable and in_record:
            # Client libraries declare their lists so. As a step's whole result it is more likely a generator.
            item = of(arguments[0])
            return Choice((shape.ListType(item), shape.VarTupleType(item)))
        if arguments and origin in {set, frozenset}:
            return (shape.SetType if origin is set else shape.FrozenSetType)(of(arguments[0]))
        if arguments and origin is tuple:
            if arguments[-1] is Ellipsis:
                return shape.VarTupleType(of(arguments[0]))
            return shape.TupleType(tuple(map(of, arguments)))
        if arguments and origin in _DICTS:
            return shape.DictType(native(arguments[0]), of(arguments[1]))
        if declared in self._begun:
            return self._begun[declared]
        if type(cls).__name__ == "TypeAliasType":
            alias = self._begun[declared] = Choice(())
            value = of(_with_arguments(cls.__value__, dict(zip(cls.__type_params__, arguments, strict=False))))
            alias.types = value.types if isinstance(value, shape.UnionType) else (value,)
            return alias
        return self._record(declared)

    def _union(self, members: tuple[Any, ...], *, in_record: bool) -> shape.Type:
        options: list[shape.Type] = []
        refusals: list[TypeError] = []
        for member in members:
            before = dict(self._begun)
            try:
                info = self.of(member, in_record=in_record)
            except TypeError as error:
                self._begun = before
                refusals.append(error)
                continue
            options += info.types if isinstance(info, shape.UnionType) and info.types else (info,)
        real = [each for each in options if not isinstance(each, shape.NoneType)]
        # A library's field may also take an open file, say. Only a value that has one there is refused.
        if refusals and not (in_record and real):
            raise refusals[0]
        if len(real) == 1 and not refusals and NoneType in members and not isinstance(real[0], shape.AnyType):
            return shape.UnionType(tuple(options))
        return Choice(tuple(options))

    def _record(self, declared: Any) -> shape.Type:
        cls = get_origin(declared) or declared
        info: Any
        if hasattr(cls, "__required_keys__"):
            info = shape.TypedDictType(declared, ())
        elif isinstance(cls, type) and dataclasses.is_dataclass(cls):
            info = shape.DataclassType(declared, ())
        elif isinstance(cls, type) and issubclass(cls, tuple) and hasattr(cls, "_fields"):
            info = shape.NamedTupleType(declared, ())
        elif isinstance(cls, type) and issubclass(cls, msgspec.Struct):
            config = cls.__struct_config__
            info = shape.StructType(declared, (), config.tag_field, config.tag, config.array_like)
        else:
            return native(declared)
        self._begun[declared] = info
        hints = get_type_hints(cls, include_extras=True)
        given = dict(zip(getattr(cls, "__parameters__", ()), get_args(declared), strict=False))
        info.fields = tuple(
            shape.Field(name, written, self.of(_with_arguments(hints.get(name, Any), given), in_record=True), *rest)
            for name, written, *rest in _fields(cls, hints)
        )
        return info  # type: ignore[no-any-return]


def _fields(cls: Any, hints: dict[str, Any]) -> list[tuple[str, str, bool, Any, Any]]:
    """Of each field: its name, the name that is written, whether it is required, its default, and its factory."""
    none = msgspec.NODEFAULT
    if hasattr(cls, "__required_keys__"):
        # The class itself does not see `Required` in annotations that are text.
        said = {Required: True, NotRequired: False}
        return [
            (name, name, said.get(get_origin(hint), name in cls.__required_keys__), none, none)
            for name, hint in hints.items()
        ]
    if issubclass(cls, msgspec.Struct):
        return [(f.name, f.encode_name, f.required, f.default, f.default_factory) for f in msgspec.structs.fields(cls)]
    if issubclass(cls, tuple):
        tuples: Any = cls
        defaults = [(name, tuples._field_defaults.get(name, none), none) for name in tuples._fields]
    else:
        defaults = [
            (f.name, *(none if each is dataclasses.MISSING else each for each in (f.default, f.default_factory)))  # type: ignore[misc]
            for f in dataclasses.fields(cls)
        ]
    return [(name, name, default is none and factory is none, default, factory) for name, default, factory in defaults]


def _with_arguments(hint: Any, given: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if given and get_origin(hint) else ()
    return hint[tuple(given.get(each, each) for each in variables)] if variables else hint
