"""Warns of a capability that keeps state in its own attributes, such as a budget or a plan, which a crash loses.

Two changes are lost: one to a capability that outlives its run, and one that a tool makes, since a finished tool does
not run again. What hooks keep in a copy from ``for_run`` is safe, because a replay calls them again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from numbers import Number
from types import ModuleType
from typing import Final

from pydantic_ai.capabilities import AbstractCapability

from cleancut.adapters.values import is_user_defined
from cleancut.pydantic_ai import pinned
from participant.agents.hosting.running import report
from protocol import checks

_VALUES_MAX: Final = 200
"""How many values of one attribute are compared. This holds the event loop, and only leads to a warning."""


@contextmanager
def watching_state(roots: Iterable[object]) -> Iterator[None]:
    """Warn if the block changes one of these capabilities, or one inside them."""
    watched = [
        (capability, _state_of(capability))
        for root in roots
        if isinstance(root, AbstractCapability)
        for capability in pinned.capabilities_in(root)
        if _package_of(capability) not in {"pydantic_ai", "cleancut"}
    ]
    try:
        yield
    finally:
        for capability, before in watched:
            if _state_of(capability) != before:
                report(
                    checks.CAPABILITY_STATE,
                    f"the capability {type(capability).__name__} keeps state in its attributes, which a crash or a "
                    "deploy loses. That is harmless for a cache. Keep a budget or a plan in the conversation's deps, "
                    "with kind(..., deps=lambda ctx: ...), or in a store outside the process",
                )


def _package_of(value: object) -> str:
    return type(value).__module__.partition(".")[0]


def _state_of(capability: object) -> dict[str, list[object]]:
    state = {}
    for name, value in list(vars(capability).items()):
        # The adapter itself may assign the id.
        if name != "id" and (data := _data_in(value, _package_of(capability))):
            state[name] = data
    return state


def _data_in(root: object, package: str) -> list[object]:
    """The numbers, texts and lengths in a value. Objects of other libraries, such as clients, are skipped."""
    data: list[object] = []
    values = [root]
    for value in values:
        inside: Iterable[object] = ()
        if isinstance(value, Number | str | bytes):
            data.append(value)
        elif isinstance(value, dict | list | tuple | set | deque):
            data.append(len(value))
            inside = value.values() if isinstance(value, dict) else value
        elif isinstance(value, type | ModuleType):
            continue
        elif _package_of(value) == package or is_user_defined(type(value)):
            inside = getattr(value, "__dict__", {}).values()
        values.extend(islice(inside, _VALUES_MAX - len(values)))
    return data
