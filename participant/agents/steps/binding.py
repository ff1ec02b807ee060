"""Checks that a step's arguments match its function's parameters, before the step is claimed. No I/O.

Python would reject such a call before the function's first line. But after the claim, that `TypeError` looks like any
other error of the function, which may have had its effect, so the step would be in doubt.

The check never rejects a call that Python would accept. A decorator may supply arguments itself, so only the outermost
wrapper's own parameters count. Built-in functions and declared ``__signature__`` attributes are not trusted.
"""

from __future__ import annotations

import functools
import inspect
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_SHAPES_MAX: Final = 1024
_VALID_SHAPES: Final[set[tuple[object, ...]]] = set()
"""Calls that are known to bind. The keys hold code objects, so closures share an entry and are not kept alive."""


def binding_error(function: Callable[..., Any], positional: int, keywords: Iterable[str]) -> str:
    """Return why `function` cannot take this many positional arguments and these keywords, or "" if it may."""
    target: Any = function
    while type(target) is not FunctionType or "__cleancut_limit__" in target.__dict__:
        if type(target) is MethodType:
            positional += 1
            target = target.__func__
        elif type(target) is functools.partial:
            if any(value is functools.Placeholder for value in target.args):
                return ""
            positional += len(target.args)
            keywords = (*keywords, *target.keywords)
            target = target.func
        elif type(target) is FunctionType:
            # `limited` passes all arguments through. Any decorator above it has only copied its attribute.
            wrapped = getattr(target, "__wrapped__", None)
            if wrapped is None or hasattr(wrapped, "__cleancut_limit__"):
                break
            target = wrapped
        else:
            positional += 1
            target = inspect.getattr_static(type(target), "__call__", None)
            if type(target) is not FunctionType:
                return ""
    shape = (target.__code__, positional, *keywords)
    if shape in _VALID_SHAPES or hasattr(target, "__signature__"):
        return ""
    signature = inspect.signature(target, follow_wrapped=False)
    try:
        signature.bind(*[None] * positional, **dict.fromkeys(keywords))
    except TypeError as error:
        return str(error)
    if len(_VALID_SHAPES) >= _SHAPES_MAX:
        _VALID_SHAPES.clear()
    _VALID_SHAPES.add(shape)
    return ""
