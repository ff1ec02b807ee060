"""Places a plain hook of a kind without ``hooks=``: one that names a SQLite connection of the loop's thread runs there.

A hook that hands work to the event loop stays in a thread, because on the loop it would wait for itself.

Released programs depend on both places. This search is frozen: a hook that it misses needs ``hooks="loop"``.
"""

from __future__ import annotations

import asyncio
import inspect
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Final

from cleancut.adapters.values import is_user_defined

_VALUES_MAX: Final = 2_000
"""Bounds the search, which holds the event loop once for each hook."""
_HANDS_TO_LOOP: Final = frozenset({"run_coroutine_threadsafe", "call_soon_threadsafe", "from_thread", "async_to_sync"})
"""The means of asyncio, AnyIO and asgiref."""


def names_bound_connection(hook: object, context: object) -> bool:
    """Whether a hook, or a function that it calls, names a connection that only the calling thread may use."""
    values = {id(hook): hook}
    names: set[str] = set()
    size = None
    # A function that is found later may name an attribute of an earlier value, so repeat until nothing is added.
    while size != (size := len(values) + len(names)):
        for value in list(values.values()):
            for part in islice(_parts_of(value, names), max(0, _VALUES_MAX - len(values))):
                values[id(part)] = part
        if "context" in names:
            values[id(context)] = context
    if names & _HANDS_TO_LOOP or id(asyncio.run_coroutine_threadsafe) in values:
        return False
    return any(_is_bound(value) for value in values.values() if isinstance(value, sqlite3.Connection))


def _parts_of(value: object, names: set[str]) -> Iterator[object]:
    """The values that code with these names can reach from a value. A function adds its own names."""
    if isinstance(value, FunctionType):
        yield from closure_of(value)
        yield from value.__defaults__ or ()
        if _is_application_code(value):
            own_names = set(_names_in(value.__code__))
            names |= own_names
            yield from map(value.__globals__.get, sorted(own_names))
    elif inspect.ismethod(value):
        yield from (value.__func__, value.__self__)
    elif isinstance(value, partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif isinstance(value, sqlite3.Cursor):
        yield value.connection
    elif type(value) is dict:
        yield from map(value.get, sorted(names))
    elif inspect.ismodule(value):
        yield from map(vars(value).get, sorted(names))
    elif _is_application_code(type(value)):
        yield from _attributes_of(value, names)


def _is_application_code(definition: type | FunctionType) -> bool:
    return bool(definition.__module__) and is_user_defined(definition)  # generated code may have no module


def _attributes_of(value: object, names: set[str]) -> Iterator[object]:
    """Read attributes without running the program's code."""
    for name in sorted(names):
        attribute = inspect.getattr_static(value, name, None)
        if isinstance(attribute, MemberDescriptorType):
            yield getattr(value, name, None)
        else:
            yield attribute.fget if isinstance(attribute, property) else attribute


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
        elif isinstance(constant, str) and constant.isidentifier():  # it may be the key of a dict
            yield constant


def _is_bound(connection: sqlite3.Connection) -> bool:
    """sqlite3 does not expose ``check_same_thread``, so try the connection here and in another thread."""

    def is_usable() -> bool:
        try:
            connection.cursor().close()
        except sqlite3.ProgrammingError:
            return False
        return True

    pool = ThreadPoolExecutor(1)  # a `with` would make it a pool of the running node
    try:
        return is_usable() and not pool.submit(is_usable).result()
    finally:
        pool.shutdown()


def closure_of(function: FunctionType) -> Iterator[object]:
    """The values that a function has captured."""
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned
            yield cell.cell_contents
