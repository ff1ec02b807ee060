"""Paths into an agent's fields, such as ``address.city``: a field's name, then attributes, keys or positions. No I/O.

A path that no declared type has is refused, because the empty result would look right. In a union, it is enough that
one member has it. The value of any other member is None there.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from protocol.epochs.journal import DATA_FIELD
from protocol.errors import ConfigError
from protocol.limits import NESTING_MAX
from protocol.offline.field_values import (
    ANY,
    is_position,
    members_for,
    part_in,
    require_not_renamed,
    saved_key,
)
from protocol.values.field_types import CLASS_KEY, VALUE_KEY, FieldType

_WORKFLOW_FIELDS: Final = frozenset({"outcome", "input_digest", "early", "late"})
"""Fields of the agent that runs a workflow. Every release saves them, so they identify one in old epochs too."""


class FieldPath:
    """A path in the declared fields of a kind. Raises `ConfigError` if there is no such path."""

    def __init__(self, text: str, kind: str, fields: Mapping[str, FieldType]) -> None:
        self.text = text
        self.root, *self.steps = text.split(".")
        if len(self.steps) > NESTING_MAX:
            problem = f"the path {text[:40]!r}... has {len(self.steps) + 1} parts"
            raise ConfigError("field", f"{problem}, but no value is nested more than {NESTING_MAX} deep")
        if self.root not in fields:
            raise ConfigError("field", _no_such_field(kind, self.root, fields))
        self._declared = fields[self.root]
        if self._declared.name == "keyed":
            raise ConfigError(self.root, "only `value` fields can be searched; `cleancut epoch export` has keyed ones")
        self.types = [self._declared]
        """What the path may lead to. There are several if it leads through a union."""
        for depth, name in enumerate(self.steps):
            self.types = _parts_of(".".join((self.root, *self.steps[:depth])), self.types, name)

    def follow(self, value: object) -> object:
        """Return the part of a field's decoded value. It is None if the path leads through None or a missing key."""
        return self.locate(value)[0]

    def locate(self, value: object, *, check_names: bool = False) -> tuple[object, FieldType]:
        """As `follow`, with the part's type. With `check_names`, a part that looks renamed raises `RenamedPart`."""
        declared = self._declared
        for name in self.steps:
            if value is None:
                break
            if declared.members:
                declared, value = _member_with(name, value, declared)
            if check_names:
                require_not_renamed(value, name, declared)
            declared = _part_of(declared, name) or ANY
            value = part_in(value, name, declared)
        return value, declared


def members_of(types: list[FieldType]) -> list[FieldType]:
    """Return these types, with each union replaced by its members."""
    return [member for declared in types for member in declared.members.values() or [declared]]


def is_workflow(fields: Mapping[str, FieldType]) -> bool:
    """Whether these are the internal fields of a workflow."""
    return fields.keys() >= _WORKFLOW_FIELDS


def searchable(fields: Mapping[str, FieldType]) -> list[str]:
    """Return the names with which a path can start."""
    if is_workflow(fields):
        return [DATA_FIELD] if DATA_FIELD in fields else []
    return sorted(name for name, declared in fields.items() if declared.name != "keyed")


def use_labels(kind: str) -> str:
    """Say how the runs of a workflow are found."""
    return (
        f"{kind} is a workflow, whose variables cannot be searched. Declare @workflow(data=...), publish that with "
        "ctx.set_data, and search data.FIELD. Or start its runs with labels=, and find them with "
        f"team.workflows({kind}, labels=...) or `cleancut task list --label NAME=VALUE`"
    )


def _no_such_field(kind: str, name: str, fields: Mapping[str, FieldType]) -> str:
    if is_workflow(fields) and DATA_FIELD not in fields:
        return use_labels(kind)
    return f"{kind} has no field {name[:80]!r}; it has {', '.join(searchable(fields)) or 'none'}"


def _part_of(declared: FieldType, name: str) -> FieldType | None:
    if declared.name == "record":
        return declared.fields.get(name, declared.item)
    is_list_item = declared.name == "list" and is_position(name)
    if is_list_item or declared.name in {"map", "any"}:
        return declared.item or ANY
    return None


def _parts_of(owner: str, types: list[FieldType], name: str) -> list[FieldType]:
    """Return the types that a part has in any of these. Raises `ConfigError` if there is none."""
    members = members_of(types)
    parts = [part for member in members if (part := _part_of(member, name)) is not None]
    if any(_is_saved_name(name, declared) for declared in types):
        parts.append(ANY)
    if parts:
        # Equal types would multiply with each step.
        return [part for index, part in enumerate(parts) if part not in parts[:index]]
    if known := sorted({field for member in members for field in member.fields}):
        raise ConfigError("field", f"{owner} has no field {name[:80]!r}; it has {', '.join(known)}")
    names = " or ".join(dict.fromkeys(member.name for member in members))
    raise ConfigError("field", f"{owner} is of type {names}, so it has no field {name[:80]!r}")


def _is_saved_name(name: str, union: FieldType) -> bool:
    """Whether only the saved form of a union has this key. A search shows that form, so a path may follow it."""
    if not union.members or any(name in member.fields for member in union.members.values()):
        return False
    keys = {CLASS_KEY, VALUE_KEY}
    for member in union.members.values():
        keys.update(saved_key(field, part) for field, part in member.fields.items())
        if member.tag is not None:
            keys.add(member.tag[0])
    return name in keys


def _member_with(name: str, value: object, union: FieldType) -> tuple[FieldType, object]:
    """Return the type and the value in which to look for a part of a union's value."""
    if not _is_saved_name(name, union):
        for _, member, bare in members_for(value, union)[:1]:
            return member, bare
    return ANY, value
