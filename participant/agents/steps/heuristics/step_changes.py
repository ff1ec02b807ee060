"""Hides the changes that steps make to their own bound values from the identities of later calls. No I/O.

Suppose that ``invoice.pay`` sets ``invoice.status``, and ``invoice.notify`` follows. A replay does not run the first
step, so the second one sees another status. It is still the same call. So each bound value is read before and after a
step runs, and a part that still has the value which a step gave it counts as it was before. What the handler assigns
counts as usual, because a replay assigns it too.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Hashable

    from participant.agents.steps.heuristics.forms import Form

_ABSENT: Final = object()


class Change:
    """What steps have done to one value."""

    __slots__ = ("after", "before", "running")

    def __init__(self, form: Form) -> None:
        self.before = self.after = form
        self.running = 0
        """The number of steps that may be changing the value now."""

    def undo(self, form: Form) -> Form:
        """Return the value's current form without the changes of steps."""
        return self.before if self.running else _revert(form, self.before, self.after)


def _revert(form: Form, before: Form, after: Form) -> Form:
    if form == after:
        return before
    if type(form) is type(before) is type(after) is dict:
        versions = form, before, after
        items = ((key, _revert(*(version.get(key, _ABSENT) for version in versions))) for key in form | before)
        return {key: item for key, item in items if item is not _ABSENT}
    if type(form) is type(before) is type(after) is list:
        if len(form) == len(before) == len(after):
            return list(map(_revert, form, before, after, strict=False))
        if form[: len(after)] == after:
            return before + form[len(after) :]
    return form


_BY_OWNER: Final[dict[int, dict[Hashable, Change]]] = {}
"""By the `id` of a living object: its changes, which outlast a message if it does."""
_WATCHERS: Final[dict[int, weakref.ref[object]]] = {}


class StepChanges:
    """The changes of the steps of one message.

    A value is found by its *holder*: the value itself, or the closure cell of a counter. Lists, dicts and cells have no
    weak references, so later messages find those through the step's function and the value's index in it.
    """

    __slots__ = ("_by_holder", "message_id")

    def __init__(self, message_id: bytes) -> None:
        self.message_id = message_id
        self._by_holder: dict[int, tuple[object, Change]] = {}
        """The reference to each holder keeps its `id` from being reused."""

    def find(self, holder: object, function: object, index: int) -> Change | None:
        """Return what steps have done to a value, if anything."""
        if id(holder) in self._by_holder:
            return self._by_holder[id(holder)][1]
        owner, key = _owner(holder, function, index)
        return _BY_OWNER.get(id(owner), {}).get(key)

    def begin(self, holder: object, function: object, index: int, form: Form) -> Change:
        """Register that a step with this bound value starts."""
        change = self.find(holder, function, index) or Change(form)
        change.before = change.undo(form)
        change.running += 1
        self._by_holder[id(holder)] = holder, change
        owner, key = _owner(holder, function, index)
        _BY_OWNER.setdefault(id(owner), {})[key] = change
        return change

    def end(self, holder: object, function: object, index: int, change: Change, form: Form) -> None:
        """Register that the step has ended, and has left the value in this form."""
        change.after = form
        change.running -= 1
        owner, key = _owner(holder, function, index)
        is_needed = change.running or change.before != form
        if not is_needed:
            self._by_holder.pop(id(holder), None)
        if is_needed and type(owner).__weakrefoffset__:
            if id(owner) not in _WATCHERS:
                _WATCHERS[id(owner)] = weakref.ref(owner, partial(_forget, id(owner)))
            return
        changes = _BY_OWNER.get(id(owner), {})
        changes.pop(key, None)
        if not changes:
            _BY_OWNER.pop(id(owner), None)


def _forget(owner_id: int, _reference: object) -> None:
    _BY_OWNER.pop(owner_id, None)
    del _WATCHERS[owner_id]


def _owner(holder: object, function: object, index: int) -> tuple[object, Hashable]:
    if type(holder).__weakrefoffset__:
        return holder, None
    return function, (index, id(holder))
