"""Monkey-patches Cleancut for one simulated run, to inject a mutant (a deliberate bug) or to instrument it."""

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
        """Replace an attribute with `make(original)`.

        Raises:
            TypeError: The replacement's signature is incompatible, which would fail every run for the wrong reason.
        """
        original = owner.__dict__[name]
        patched = make(original)
        _check_signature(original, patched, f"{owner.__name__}.{name}")
        self._before.append((owner, name, original))
        setattr(owner, name, patched)

    def undo(self) -> None:
        """Restore all attributes."""
        for owner, name, original in reversed(self._before):
            setattr(owner, name, original)
        self._before.clear()


def _check_signature(original: Any, patched: Any, qualified_name: str) -> None:  # noqa: ANN401 - whatever a class holds
    """Check that the replacement accepts the original's calls, with and without optional arguments."""
    if not isfunction(original) or not isfunction(patched):
        return
    parameters = [
        parameter
        for parameter in signature(original).parameters.values()
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    for given in (parameters, [parameter for parameter in parameters if parameter.default is parameter.empty]):
        by_name = {parameter.name: None for parameter in given if parameter.kind is parameter.KEYWORD_ONLY}
        try:
            signature(patched).bind(*(None for parameter in given if parameter.name not in by_name), **by_name)
        except TypeError as error:
            raise TypeError(f"the replacement for {qualified_name} has an incompatible signature: {error}") from None
