"""Wraps a function of a framework that has no public hook for it."""

# ruff: noqa: ANN401 - any function, with any arguments

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from participant.state.fields import TURN_CONTEXT


def patch(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Inside turns, replace calls of ``owner.name(...)`` by ``wrapper(original, ...)``.

    Outside turns the wrapper never runs. It must forward the arguments that it does not know.
    """
    original = getattr(owner, name)

    @functools.wraps(original)
    def patched(*arguments: Any, **keywords: Any) -> Any:
        if TURN_CONTEXT.get() is None:
            return original(*arguments, **keywords)
        return wrapper(original, *arguments, **keywords)

    @functools.wraps(original)
    async def patched_async(*arguments: Any, **keywords: Any) -> Any:
        return await patched(*arguments, **keywords)

    replacement = patched_async if inspect.iscoroutinefunction(original) else patched
    # A class method is already bound.
    setattr(owner, name, staticmethod(replacement) if inspect.ismethod(original) else replacement)
