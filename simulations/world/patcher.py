"""Replaces attributes of the product for one run."""

from __future__ import annotations

from inspect import isfunction, signature
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


class Patcher:
    """Replaces attributes, and restores them."""

    def __init__(self) -> None:
        self._before: list[tuple[Any, str, Any]] = []

    def method(self, owner: Any, name: str, make: Callable[[Any], Any]) -> None:  # noqa: ANN401 - any class or module
        """Put `make(original)` in place of an attribute.

        Raises:
            TypeError: The replacement does not accept all calls of the original. Then every run would fail, for a wrong reason.
        """
        original = owner.__dict__[name]
        patched = make(original)
        _check_takes(original, patched, f"{owner.__name__}.{name}")
        self._before.append((owner, name, original))
        setattr(owner, name, patched)

    def undo(self) -> None:
        """Restore all attributes."""
        for owner, name, original in reversed(self._before):
            setattr(owner, name, original)
        self._before.clear()


def _check_takes(original: Any, patched: Any, what: str) -> None:  # noqa: ANN401 - whatever a class holds
    """Check that the replacement accepts the original's calls, with and without optional arguments."""
    if not isfunction(original) or not isfunction(patched):
        return
    parameters = [
        each
        for each in signature(original).parameters.values()
        if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    ]
    for given in (parameters, [each for each in parameters if each.default is each.empty]):
        by_name = {each.name: None for each in given if each.kind is each.KEYWORD_ONLY}
        try:
            signature(patched).bind(*(None for each in given if each.name not in by_name), **by_name)
        except TypeError as error:
            raise TypeError(f"{what} as planted does not take what it is given: {error}") from None
