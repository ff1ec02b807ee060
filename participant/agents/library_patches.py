"""Keeps track of the functions of other libraries that the adapters replace, and puts the originals back.

Rules:
    * A replacement is installed when it is registered. A program may keep a bound method, such as ``agent.run``, before
      it starts a participant.
    * All are removed when the last holder leaves, and installed again for the next. Participants are holders. So is
      each thread that runs a turn's code: the replacements are what stops it from calling a tool after its turn.
    * One that must also see what happens between two participants is never removed (`install_permanently`).
    * If another library has wrapped a replacement since, it cannot be removed. It then only calls the original.

`docs/reference/process.md` lists them all.
"""

# ruff: noqa: ANN401 - any function, with any arguments

from __future__ import annotations

import functools
import inspect
import threading  # noqa: TID251 - participants may run in several threads
from collections.abc import Callable
from typing import Any, Final

MakeReplacement = Callable[[Any], Any]
"""Takes the original, and returns a function or a property."""


class _Layer:
    """One installation of a replacement, over whatever its owner had at that time."""

    def __init__(self, owner: Any, name: str, make: MakeReplacement) -> None:
        self._owner = owner
        self._name = name
        self._covered = vars(owner).get(name)
        """None if the function is inherited."""
        self._original: Any = getattr(owner, name, None)
        self._target = make(self._original)
        self._installed = self._target if isinstance(self._target, property) else self._entry()
        setattr(owner, name, self._installed)

    def _entry(self) -> object:
        """Return the function to install. It looks up its target in each call, so that the layer can be disabled."""

        def call(*arguments: Any, **keywords: Any) -> Any:
            return self._target(*arguments, **keywords)

        async def call_async(*arguments: Any, **keywords: Any) -> Any:
            return await self._target(*arguments, **keywords)

        entry = functools.wraps(self._original)(call_async if inspect.iscoroutinefunction(self._target) else call)
        # A class method is already bound, and a static one takes no instance.
        takes_no_instance = isinstance(inspect.getattr_static(self._owner, self._name), classmethod | staticmethod)
        return staticmethod(entry) if takes_no_instance else entry

    def remove(self) -> bool:
        """Put the original back. If something has replaced this layer since, disable it and return False."""
        if vars(self._owner).get(self._name) is not self._installed:
            self._target = self._original
            return False
        if self._covered is None:
            delattr(self._owner, self._name)
        else:
            setattr(self._owner, self._name, self._covered)
        return True


def install_permanently(owner: Any, name: str, make: MakeReplacement) -> None:
    """Replace ``owner.name`` by ``make(original)`` for the life of the process."""
    _Layer(owner, name, make)


class LibraryPatches:
    """The replacements of this process. Thread-safe. As a context manager, it keeps them installed."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._holders = 0
        self._registered: list[tuple[Any, str, MakeReplacement]] = []
        self._layers: list[_Layer] = []
        """Those of the first registrations, in the same order."""
        self._disabled: list[_Layer] = []
        """The library that has wrapped one of these may later put it back."""

    def register(self, owner: Any, name: str, make: MakeReplacement) -> None:
        """Replace ``owner.name`` by ``make(original)``, which is called again for each installation."""
        with self._lock:
            self._registered.append((owner, name, make))
            self._install()

    def __enter__(self) -> None:
        with self._lock:
            if len(self._layers) < len(self._registered):
                self._install()
            self._holders += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._holders -= 1
            if not self._holders:
                self._remove()

    def _install(self) -> None:
        for owner, name, make in self._registered[len(self._layers) :]:
            self._layers.append(_Layer(owner, name, make))

    def _remove(self) -> None:
        newest_first = [*reversed(self._layers), *self._disabled]
        self._layers = []
        self._disabled = [layer for layer in newest_first if not layer.remove()]


LIBRARY_PATCHES: Final = LibraryPatches()
