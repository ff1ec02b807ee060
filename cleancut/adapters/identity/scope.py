"""The state that one execution of a node or a tool needs to identify its nested calls."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakValueDictionary

from cleancut.adapters.identity.definitions import Definition, Definitions, definitions_of
from cleancut.adapters.identity.parts import MISSING, Parts, Shape, is_same, parts_of, shape_of
from cleancut.adapters.identity.watches import Watch, hiding_changes
from cleancut.adapters.values import Changes
from participant import Context
from participant.agents.ports import Job
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import INNER
from participant.state.fields import TURN_CONTEXT

Starter = Job | threading.Thread

_WATCHES_MAX: Final = 50_000
"""Bounds the memory of a long loop. Dropping a watch can cause a needless mismatch, but no wrong match."""


@dataclass
class Inherited:
    """The ``deps`` or context that a node or a tool has received. All its calls share it, so only changes count."""

    value: object
    original: Parts
    saved: Mapping[str, bytes | None] | None
    """Its encoded parts at the start of the step. None if all conversations share it."""


@dataclass
class Scope:
    """Belongs to one execution of a step."""

    definitions: Definitions = field(default_factory=Definitions)
    inherited: Inherited | None = None
    services: dict[int, Definition] = field(default_factory=dict)
    """By `id`: the inherited parts that a replay does not restore, such as clients."""
    run_labels: dict[str, str] = field(default_factory=dict)
    """By a nested run's name: its declared key, or else the start of its prompt."""
    rendered: dict[str, tuple[object, dict[str, object]]] = field(default_factory=dict)
    """By a system prompt's text: the template from startup that has rendered it, and its variables."""
    starters: WeakValueDictionary[str, Starter] = field(default_factory=WeakValueDictionary)
    """By the digest of a nested run's input: the task or thread that has last started such a run."""
    shows_labels: bool = True
    """See `Watch`."""
    _watches: OrderedDict[int, Watch] = field(default_factory=OrderedDict)
    """By `id`, the least recently used first."""

    def watch(self, value: object) -> Watch:
        """Return the watch of an object, which starts at the first call."""
        definition = self.definitions.objects.get(id(value))
        if definition is not None and (self.inherited is None or value is not self.inherited.value):
            definition.watch = definition.watch or Watch(value)
            return definition.watch
        watch = self._watches.get(id(value)) or self._watches.setdefault(
            id(value), Watch(value, shows_labels=self.shows_labels)
        )
        self._watches.move_to_end(id(value))
        if len(self._watches) > _WATCHES_MAX:
            self._watches.popitem(last=False)
        return watch

    def definition_of(self, value: object) -> Definition | None:
        """Return the name of an object that is older than the step, if it has one."""
        return self.definitions.objects.get(id(value)) or self.services.get(id(value))


def current_scope() -> Scope:
    """Return the scope of the running step, or a temporary one outside of steps."""
    step = INNER.get()
    if isinstance(step, InnerContext):
        if step.input_scope is None:
            step.input_scope = _new_scope(step)
        scope: Scope = step.input_scope
        return scope
    turn = TURN_CONTEXT.get()
    return _new_scope(turn) if isinstance(turn, Context) else Scope()


def _new_scope(context: Any) -> Scope:  # noqa: ANN401 - the protocol of a context's host has no agent
    scope = Scope(definitions_of(context.host.agent))
    outer = getattr(getattr(context, "outer", None), "input_scope", None)
    if outer is not None:
        scope.inherited = outer.inherited
        scope.services = dict(outer.services)
    return scope


def inherit(deps: object, changes: Changes | None) -> None:
    """Register the ``deps`` of the step that is starting. `changes` is None if all conversations share them."""
    if shape_of(deps) not in {Shape.RECORD, Shape.OBJECT, Shape.MAPPING}:
        return
    scope = current_scope()
    saved = None if changes is None else changes.before
    scope.inherited = Inherited(deps, parts_of(deps), saved)
    prefix = f"inherited {len(scope.services)}"  # the deps of an enclosing step may have the same keys
    for key, part in scope.inherited.original.items():
        if shape_of(part) is not Shape.SCALAR and (saved is None or saved.get(key) is None):
            scope.services.setdefault(id(part), Definition(f"{prefix} {key}", part))


CONTEXT_AT_START: Final[ContextVar[Mapping[ContextVar[Any], Any] | None]] = ContextVar("cleancut start", default=None)
"""The context variables as the running node or tool received them."""


def assigned_context_variables() -> list[tuple[str, object]]:
    """Return the program's context variables that the running node or tool has set, such as the current tenant."""
    at_start = CONTEXT_AT_START.get()
    if at_start is None:
        return []
    return [
        (variable.name, variable.get(MISSING))
        for variable in current_scope().definitions.context_variables
        if not is_same(variable.get(MISSING), at_start.get(variable, MISSING))
    ]


_CALL: Final[ContextVar[tuple[Scope, dict[int, Watch]] | None]] = ContextVar("cleancut nested call", default=None)


def enter_call(watches: dict[int, Watch]) -> None:
    """Attribute the following steps of this task, and of the tasks that it starts, to the call with these objects."""
    _CALL.set((current_scope(), watches))


def watches_of_call() -> dict[int, Watch]:
    """Return the watches that this task has last passed to `enter_call` in the running step."""
    scope = current_scope()  # this also finds the definitions before a kind's first step runs
    call = _CALL.get()
    return call[1] if call is not None and call[0] is scope else {}


def restore_changes(changes: Mapping[str, bytes], deps: object, *, replayed: bool) -> None:
    """Register a tool's recorded changes to its ``deps``, and apply them if the tool did not run."""
    watch = watches_of_call().get(id(deps)) if changes else None
    if watch is not None and current_scope().definition_of(deps) is None:
        watch.restored.update(changes)
    if replayed:
        with hiding_changes([watch] if watch else []):
            Changes.apply(changes, deps)
