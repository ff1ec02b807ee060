"""Finds the code that runs when a tool creates a dataclass, a pydantic model, an exception or a dict."""

from __future__ import annotations

import dataclasses
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, Final

from cleancut.adapters.known_calls import name_of

_TRUSTED: Final = {"abc", "builtins", "pydantic", "pydantic_ai", "pydantic_core", "typing", "typing_extensions"}
_HOOKS: Final = ("__new__", "__init__", "__post_init__", "model_post_init", "__setattr__", "__del__")


def default_factories(cls: type) -> list[object] | None:
    """Return the default factories that creating an instance may call, or None if it may also run other code."""
    if not _is_plain(cls):
        return None
    if hasattr(cls, "__pydantic_core_schema__"):
        return _factories_in(cls.__pydantic_core_schema__)
    if dataclasses.is_dataclass(cls):
        factories = [field.default_factory for field in dataclasses.fields(cls)]
        return [factory for factory in factories if factory is not dataclasses.MISSING]
    return [] if issubclass(cls, BaseException | dict) else None


def _is_trusted(code: object) -> bool:
    return name_of(code).partition(".")[0] in _TRUSTED


def _is_plain(cls: type) -> bool:
    """Whether the class has no metaclass, constructor hook or field descriptor of its own."""
    if not _is_trusted(type(cls)):
        return False
    for base in cls.__mro__:
        if _is_trusted(base):
            continue
        members = vars(base)
        if any(name in members and not _is_generated(members[name]) for name in _HOOKS):
            return False
        for name in getattr(cls, "__dataclass_fields__", ()):
            member = members.get(name)
            if hasattr(member, "__set__") and not isinstance(member, MemberDescriptorType | GetSetDescriptorType):
                return False
    return True


def _is_generated(method: object) -> bool:
    """Whether `dataclasses` has written the method."""
    code = getattr(method, "__code__", None)
    return code is not None and "__create_fn__" in code.co_qualname


def _factories_in(schema: object) -> list[object] | None:
    """Search a pydantic core schema, which also has the validators of annotations and of nested models."""
    if not isinstance(schema, dict):
        return None  # the model is not fully defined yet
    factories: list[object] = []
    pending: list[Any] = [schema]
    while pending:
        node = pending.pop()
        if isinstance(node, list | tuple):
            pending += node
        elif isinstance(node, dict):
            # Other dicts map the names of fields to schemas, and a field may have any name.
            is_schema = isinstance(node.get("type"), str)
            if node.get("type") in ("model", "dataclass") and not _is_plain(node["cls"]):
                return None
            if is_schema and "default_factory" in node:
                factories.append(node["default_factory"])
            skipped = ("cls", "default", "default_factory", "generic_origin", "metadata", "serialization")
            pending += [value for key, value in node.items() if not (is_schema and key in skipped)]
        elif callable(node) and not _is_trusted(node):
            return None
    return factories
