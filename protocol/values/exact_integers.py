"""Lets one reading request get the application's large integers as numbers.

The API gives an integer beyond 2**53 as text, because many JSON parsers would round it. Such a text looks like any
other text of digits, so a client that parses exactly sends `HEADER`. Each process that works on its request opens a
scope with `exact_integers`, and passes the wish on to the next one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

HEADER: Final = "Cleancut-Exact-Integers"


class _Scope:
    def __init__(self, *, wanted: bool) -> None:
        self.wanted = wanted


_scope: Final[ContextVar[_Scope | None]] = ContextVar("exact_integers", default=None)


@contextmanager
def exact_integers(*, wanted: bool) -> Iterator[None]:
    """Set how integers are shown during the block."""
    scope = _Scope(wanted=wanted)
    token = _scope.set(scope)
    try:
        yield
    finally:
        scope.wanted = False  # a task or timer that the block has started inherits the scope, and may outlive it
        _scope.reset(token)


def wants_exact_integers() -> bool:
    """Whether the current request has asked for them."""
    return (scope := _scope.get()) is not None and scope.wanted


def exact_integer_headers() -> dict[str, str]:
    """The headers that pass the current request's wish on."""
    return {HEADER: "1"} if wants_exact_integers() else {}
