"""The digests of earlier releases, by which the turns that they began find their records. Do not change them.

Release 0.3.0 digested a part of each input (`argument`, `intent`). Release 0.4.0 digested all of it except the current
time (`TimelessDigester`), and the objects of a `cleancut.once` call (`BoundDigester`).
"""

# ruff: noqa: ANN401 - the input of any run

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import islice
from pathlib import PurePath
from types import MemberDescriptorType, MethodType
from typing import Any, Final, cast
from uuid import UUID

from blake3 import blake3

from cleancut.adapters.identity.digest import Digest, Digester, combine
from cleancut.adapters.identity.parts import Parts, Shape, is_label, parts_of, shape_of
from cleancut.adapters.identity.scope import Scope, current_scope
from cleancut.adapters.identity.watches import Watch
from cleancut.adapters.pinned import is_message_dict
from cleancut.adapters.recording.requests import timeless, without_current_time
from cleancut.adapters.values import is_user_defined
from participant import Context
from participant.agents.steps.rules import INNER
from participant.state.fields import TURN_CONTEXT

_ENDS: Final = 16
"""How many items are digested at each end of a long list."""
_VALUES_MAX: Final = 2_000
_DEPTH_MAX: Final = 8
_SCALARS: Final = (str, bytes, int, float, Decimal, UUID, date, Enum, PurePath)
_CONTENT_FIELDS: Final = ("content", "parts", "url", "data", "file_id")


def argument(main: object, *also: object) -> str:
    """Return the argument of a request's step, or of the step that names a run."""
    return timeless(f"{flatten(main)}\n{flatten(also)}", datetime.now().astimezone())


def intent(values: tuple[object, ...], settings: object) -> str:
    """Return the intent of the step that names a run. `values` are those of its `argument`."""
    texts = (flatten(part, whole=True) for part in (*values, settings))
    return timeless("\n".join([argument(*values), *texts]), datetime.now().astimezone())


def flatten(value: object, *, whole: bool = False) -> str:
    """Return the text in a value, up to a bounded size."""
    return "\n".join(islice(_texts(value, _DEPTH_MAX, whole=whole), _VALUES_MAX))


def _texts(value: Any, depth: int, *, whole: bool = False) -> Iterator[str]:
    """Flatten a value into strings. A message contributes only its content.

    With `whole`, user-defined objects and the middle of long lists are included.
    """
    sort = _sort_of(cast("Hashable", type(value)))
    if type(value) is bytes:
        yield blake3(value).hexdigest()
    else:
        yield str(value) if sort == "scalar" else ""
    if not depth or sort == "scalar" or (sort in {"dict", "set"} and len(value) > _VALUES_MAX):
        return
    if sort == "list":
        for element in value if whole or len(value) <= 2 * _ENDS else (len(value), *value[:_ENDS], *value[-_ENDS:]):
            yield from _texts(element, depth - 1, whole=whole)
    elif sort == "set":
        yield from sorted(str(item) for item in value if isinstance(item, _SCALARS))
    elif sort == "dict":
        if is_message_dict(value):  # LangGraph gives it a random id
            value = {key: item for key, item in value.items() if key != "id"}
        for pair in sorted(value.items(), key=lambda entry: str(entry[0])):
            yield from _texts(pair, depth, whole=whole)
    elif sort == "message":
        fields = _fields(value)
        yield from _texts([fields[name] for name in _CONTENT_FIELDS if name in fields], depth, whole=whole)
    elif sort == "record":
        yield from _texts(_fields(value), depth - 1, whole=whole)
    elif whole and is_user_defined(type(value)):
        yield from _texts(_identifying_fields(value), depth - 1)


@lru_cache(1024)
def _sort_of(cls: type) -> str:
    for sort, bases in (("scalar", _SCALARS), ("list", (list, tuple)), ("set", (set, frozenset)), ("dict", dict)):
        if issubclass(cls, bases):
            return sort
    if not (is_dataclass(cls) or hasattr(cls, "model_dump")):
        return ""
    return "message" if cls.__module__.startswith(("langchain_core.messages", "pydantic_ai.messages")) else "record"


def _fields(value: Any) -> Mapping[str, Any]:
    if fields := getattr(value, "__dict__", None):
        return cast("Mapping[str, Any]", fields)
    slots = (slot for cls in type(value).__mro__ for slot in vars(cls).values() if type(slot) is MemberDescriptorType)
    return {slot.__name__: getattr(value, slot.__name__, None) for slot in slots}


def _identifying_fields(value: object) -> dict[str, Any]:
    """Return an object's public strings and ids. Its counters and lists change with use, so they do not identify it."""
    return {
        name: field
        for name, field in list(_fields(value).items())
        if not name.startswith("_") and (isinstance(field, str | UUID) or f"_{name}".endswith("_id"))
    }


# --- release 0.4.0 ----------------------------------------------------------------------------------------------------


class TimelessDigester(Digester):
    """Its `Digest.literal` is the argument of a request's step, and of the step that names a run."""

    def _literal(self, text: str) -> str:
        return super()._literal(without_current_time(text, datetime.now().astimezone()) if ":" in text else text)

    def _block(self, items: list[object]) -> Digest:
        return combine("sequence", map(self.data, items))  # the cache has the digests with the time


_CODE: Final = ("qualified name", "lambda code", "__class__")
"""The parts of a function that say how it is written, which a deploy may change."""
_FIRST_DIGESTS: Final[dict[int, Digest]] = {}
"""By the `id` of a living object."""


def _context() -> Context | None:
    return next((found for found in (INNER.get(), TURN_CONTEXT.get()) if isinstance(found, Context)), None)


def bound_scope() -> Scope | None:
    """Return the watches that the calls of the running handler or step share, or None outside a turn."""
    context = _context()
    if context is None:
        return None
    if not hasattr(context, "bound_scope"):
        context.bound_scope = Scope(shows_labels=False)
    scope: Scope = context.bound_scope
    return scope


def bound_parts(function: Callable[..., Any], ignore: Collection[str] = ()) -> Parts:
    """Return a function's closure variables and defaults, a method's object, or the arguments of a partial."""
    parts = {name: part for name, part in parts_of(function).items() if name not in (*_CODE, *ignore)}
    if isinstance(function, MethodType):
        parts.pop("function", None)
    # Only the defaults of a local function capture values, as in ``def pay(number=number)``.
    if "<locals>" not in getattr(function, "__qualname__", "") or parts.get("default arguments") == (None, None):
        parts.pop("default arguments", None)
    return parts


class BoundDigester(Digester):
    """Digests the objects of one call. `scope` comes from `bound_scope`."""

    def __init__(self, scope: Scope, watches: dict[int, Watch]) -> None:
        super().__init__(scope, watches)
        self._outer = current_scope()
        context: Any = _context()
        self._fixtures = context and context.host.fixtures

    def name_of(self, value: object) -> str | None:
        """Return the name of an object that is older than the turn, "" if it has no stable one, and otherwise None."""
        inherited = self._outer.inherited
        if (inherited is not None and inherited.saved is None and inherited.value is value) or (
            id(value) in self._outer.services
        ):
            return ""
        if definition := self._outer.definitions.objects.get(id(value)):
            # An import in another module, or a new tool in a list, would change the rest of its path.
            variable, _, key = definition.name.partition(" ")
            return f"{variable.rpartition('.')[2]} {key}" if definition.depth <= 1 else ""
        fixture = self._fixtures and self._fixtures.find(value)
        return fixture.name if fixture and fixture.name.startswith("self.") else None

    def _composite(self, value: Any, shape: Shape, *, as_data: bool, is_prompt: bool) -> Digest:
        name = "" if shape is Shape.HANDLE else self.name_of(value)
        if name is not None:
            return combine(f"{type(value).__name__} {name}")
        if shape not in {Shape.OBJECT, Shape.RECORD}:
            return super()._composite(value, shape, as_data=as_data, is_prompt=is_prompt)
        if id(value) in _FIRST_DIGESTS:
            return _FIRST_DIGESTS[id(value)]
        parts = parts_of(value)
        shapes = {shape, *map(shape_of, parts.values())}
        if shape is Shape.OBJECT and Shape.HANDLE in shapes:  # a client, which may have been used before this call
            labels = {key: part for key, part in self._watch(value).parts().items() if is_label(value, key, part)}
            digest = self._mapping(type(value).__name__, self._each(labels))
        else:
            digest = super()._composite(value, shape, as_data=as_data, is_prompt=is_prompt)
        if shapes & {Shape.OBJECT, Shape.HANDLE}:
            with suppress(TypeError):  # its class has no weak references
                weakref.finalize(value, _FIRST_DIGESTS.pop, id(value), None)
                _FIRST_DIGESTS[id(value)] = digest
        return digest
