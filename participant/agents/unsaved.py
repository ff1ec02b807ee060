"""Warns of attributes that look like saved state and are not: ``n: int = 0`` in an agent's class."""

from __future__ import annotations

import inspect
import sys
import warnings
from typing import Any, ClassVar, Final, get_origin

from participant.state.encoding.exact import is_plain

OWN: Final = frozenset({"kind", "state_version", "serializer", "failure", "id"})
"""Names that `Agent` itself declares."""


class NotSaved(UserWarning):
    """An attribute is in no epoch: each rollback and each restart sets it back."""


def warn_of_unsaved(cls: type, *, stacklevel: int) -> None:
    """Name plain data with a declared type in the body of an agent's class, and say what to write.

    Constants (``ClassVar``, ``Final``, capitals) and names that begin with ``_`` (caches, connections) cause no warning.
    """
    for name, annotation in _annotations(cls).items():
        default = cls.__dict__.get(name, _NOTHING)
        shown = annotation if isinstance(annotation, str) else getattr(annotation, "__name__", str(annotation))
        constant = get_origin(annotation) in {ClassVar, Final} or annotation in (ClassVar, Final)
        constant = constant or shown.removeprefix("typing.").startswith(("ClassVar", "Final"))
        if name in OWN or name.startswith("_") or name.isupper() or constant:
            continue
        if not is_plain(default) and not isinstance(default, tuple | set | frozenset):
            continue
        warnings.warn(
            f"{cls.__qualname__}.{name} is not saved: a restart or a rollback sets it back to {default!r:.40}. Write "
            f"{name} = value({shown}, default={default!r:.40}); if it never changes, {name}: ClassVar[{shown}] = {default!r:.40}",
            NotSaved,
            stacklevel=stacklevel + 1,
        )


_NOTHING: Final = object()


def _annotations(cls: type) -> dict[str, Any]:
    if sys.version_info >= (3, 14):
        # They are evaluated when asked for, and may name what is there for type checkers alone.
        from annotationlib import Format, get_annotations

        return get_annotations(cls, format=Format.STRING)
    return inspect.get_annotations(cls)
