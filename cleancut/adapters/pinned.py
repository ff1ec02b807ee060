"""Finds the prompts and user functions inside a framework's agent, graph or chain.

They distinguish nested runs that have the same input (`cleancut.adapters.inputs`). They are also part of the code
version, so that editing a prompt counts as a deploy. No framework lists them publicly, so this module reads attributes,
some of them private. It imports no framework, because a code version must not depend on which adapters are loaded.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType, MethodType
from typing import Any, Final

from cleancut.adapters.values import is_user_defined
from participant.agents.persistence.code_digest import OBJECT_READERS

_ATTRIBUTES: Final = {
    "agents": "instructions tools handoffs on_invoke_tool _invoke_tool_impl",
    "langchain_core": "content template prompt messages first middle last bound runnable func coroutine",
    "langgraph": "nodes bound func afunc _tools_by_name",
    "pydantic_ai": (
        "_instructions instruction _system_prompts _system_prompt_functions _function_toolset _user_toolsets "
        "wrapped tools function"
    ),
}
"""By package: the attributes of its classes that lead to prompts and functions."""
_OWN_PACKAGES: Final = ("cleancut.", "participant.", "protocol.")
_OBJECTS_MAX: Final = 2_000
_PROGRAMS: Final[dict[int, list[object]]] = {}


@lru_cache(1024)
def _attributes_of(cls: type) -> tuple[str, ...]:
    packages = dict.fromkeys(str(base.__module__).partition(".")[0] for base in cls.__mro__)
    return tuple(name for package in packages for name in _ATTRIBUTES.get(package, "").split())


def is_framework_object(value: object) -> bool:
    """Whether a value is an instance of a framework's class."""
    cls: Any = type(value)
    return bool(_attributes_of(cls))


def is_cleancut_object(value: object) -> bool:
    """Whether a value is an instance of one of Cleancut's classes."""
    return type(value).__module__.startswith(_OWN_PACKAGES)


def captured_by(function: FunctionType) -> list[object]:
    """Return the default arguments and closure variables of a function."""
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable is not assigned yet
            values.append(cell.cell_contents)
    return values


def prompts_and_functions(root: object) -> list[object]:
    """Return the prompt strings and the user's callables below `root`, in a stable order."""
    results: list[object] = []
    queue: list[Any] = [root]
    seen: set[int] = set()
    for value in queue:
        cls: Any = type(value)
        if cls is str:
            results.append(value)
            continue
        if id(value) in seen or len(seen) > _OBJECTS_MAX:
            continue
        seen.add(id(value))
        if cls in (list, tuple):
            queue.extend(value)
        elif cls is dict:
            queue.extend(value[key] for key in sorted(value, key=str))
        elif cls is FunctionType and not _is_user_function(value):
            # Frameworks keep the system message and the user's function in the closures of their wrappers.
            queue.extend(item for item in captured_by(value) if callable(item) or is_framework_object(item))
        elif cls in (FunctionType, MethodType, partial):
            results.append(value)
        elif _attributes_of(cls):
            fields = getattr(value, "__dict__", {})
            queue.extend(fields[name] for name in _attributes_of(cls) if name in fields)
    return results


def _is_user_function(function: FunctionType) -> bool:
    # `functools.wraps` copies `__module__`, so only the globals show where a wrapper was defined.
    is_wrapper = function.__globals__.get("__name__") != function.__module__
    if is_wrapper or not function.__module__:
        return False
    return is_user_defined(function) and not function.__module__.startswith(_OWN_PACKAGES)


def program_of(root: object) -> list[object]:
    """Return the parts of a hosted agent or graph that determine its code version. They are read only once."""
    key = id(root)
    if key not in _PROGRAMS:
        _PROGRAMS[key] = prompts_and_functions(root)
        weakref.finalize(root, _PROGRAMS.pop, key, None)
    return _PROGRAMS[key]


def _read_for_code_version(value: object) -> list[object]:
    return prompts_and_functions(value) if is_framework_object(value) else []


OBJECT_READERS.append(_read_for_code_version)
