"""Digests what the plain arguments of a `cleancut.once` call leave out.

That is a model's hidden fields and, with ``compare_objects=True``, the function's ``self`` and closure.

Such a function often holds a client, a counter or a cache, and a replay restores nothing that it changes. So less
counts here than for a nested run (`cleancut.adapters.identity.digest`):

* An object from startup, or one that the agent had before its first message, counts by its name alone.
* A library's handle counts by its class.
* Changes that the function makes to its objects never count.
* An object that cannot be saved may outlive many turns, so it counts as it was at its first call.
"""

# ruff: noqa: ANN401 - the objects of any function

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from types import MethodType
from typing import Any, Final

from cleancut.adapters.identity.digest import Digest, Digester, combine
from cleancut.adapters.identity.parts import Parts, Shape, is_label, parts_of, shape_of
from cleancut.adapters.identity.scope import Scope, current_scope
from cleancut.adapters.identity.watches import Watch
from participant import Context
from participant.agents.steps.rules import INNER
from participant.state.fields import TURN_CONTEXT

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
