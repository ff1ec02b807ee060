"""Takes API keys out of a client's error, before anything records, logs or passes it on."""

# ruff: noqa: ANN401 - the errors and requests of any client

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final
from urllib.parse import unquote

HIDDEN: Final = "[hidden]"
_SECRETS: Final = ("key", "token", "secret", "password", "signature", "credential", "authorization")
_NAME: Final = rf"[\w-]*(?:{'|'.join(_SECRETS)})|sig|code"
_IN_URL: Final = re.compile(rf"(?i)[?&](?:{_NAME})=([^&#\s'\"]+)|://[^/\s:@]*:([^/\s@]+)@")
_LOOKS_LIKE_ONE: Final = re.compile(
    r"\b(?:sk-|AIza)[\w*-]{16,}|(?<![\w*-])(?:[\w-]+\*{4,}[\w-]*|\*{4,}[\w-]+)|(?<=Bearer )[\w.~+/=-]{12,}"
    r"|(?<=Illegal header value b['\"])[^'\"]+"
)
"""Whole keys, those that a server quotes with stars in the middle, and one with a line's end, which h11 quotes."""
_KEY_CHARS_MIN: Final = 12
"""A shorter value is a dummy, such as "none", and may be a word of any text."""
_ERRORS_MAX: Final = 64
_DEPTH_MAX: Final = 8


def keys_of(request: Any) -> set[str]:
    """The secrets in the address and the headers of a request of httpx, requests or aiohttp."""
    values = [each for found in _IN_URL.finditer(str(request.url)) for each in filter(None, found.groups())]
    values += map(unquote, [*values])
    values += [str(value).strip().rpartition(" ")[2] for name, value in request.headers.items() if _is_key(name)]
    return {each for each in values if len(each) >= _KEY_CHARS_MIN}


def _is_key(name: str) -> bool:
    return name.lower().endswith(_SECRETS)


def without_keys(text: str, keys: set[str]) -> str:
    """The text without these keys, and without what looks like one."""
    for key in sorted(keys, key=len, reverse=True):
        text = text.replace(key, HIDDEN)
    text = _IN_URL.sub(lambda found: HIDDEN.join(found[0].rsplit(found[1] or found[2], 1)), text)
    return _LOOKS_LIKE_ONE.sub(HIDDEN, text)


def hide_keys(error: BaseException, known: Iterable[str] = ()) -> None:
    """Change an error and all that a traceback shows with it. Each keeps its class, its request and its response."""
    # Some errors do not have their request.
    given = (value.strip() for name, value in os.environ.items() if name.endswith("_API_KEY"))
    errors, keys = [error], {*known, *(each for each in given if len(each) >= _KEY_CHARS_MIN)}
    for each in errors:
        inner = (each.__cause__, each.__context__, *(each.exceptions if isinstance(each, BaseExceptionGroup) else ()))
        errors += [one for one in inner if one is not None and all(one is not seen for seen in errors)]
        del errors[_ERRORS_MAX:]
        for name in ("request", "request_info", "response.request", "response.request_info"):
            with suppress(Exception):  # most errors have none, and those of httpx raise then
                keys |= keys_of(attrgetter(name)(each))
    for each in reversed(errors):
        with suppress(Exception):  # an error may have any code of its own
            _hide(each, lambda text: without_keys(text, keys))


def _hide(error: BaseException, clean: Callable[[str], str]) -> None:
    object.__setattr__(error, "args", _cleaned(error.args, clean))
    vars(error).update({name: _cleaned(value, clean) for name, value in vars(error).items()})
    if (text := clean(str(error))) != str(error):
        # Its text comes from an object. Records pass over a class that has ``_stands_in``, and take its base.
        cls = type(error)
        names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "_stands_in": True, "__slots__": ()}
        error.__class__ = type(cls.__name__, (cls,), {**names, "__str__": lambda _: text, "__repr__": lambda _: text})


def _cleaned(value: Any, clean: Callable[[str], str], depth: int = _DEPTH_MAX) -> Any:
    if type(value) is str:
        return clean(value)
    if type(value) is bytes:
        return clean(value.decode("latin-1")).encode("latin-1")
    if depth and type(value) in {list, tuple}:
        return type(value)(_cleaned(each, clean, depth - 1) for each in value)
    if depth and type(value) is dict:
        return {name: _cleaned(each, clean, depth - 1) for name, each in value.items()}
    return info_without_keys(value) if type(value).__name__ == "RequestInfo" else value


def info_without_keys(info: Any) -> Any:
    """A ``RequestInfo`` of aiohttp, whose errors print its address, and in their ``repr`` its headers."""
    url, headers = type(info.url)(without_keys(str(info.url), set()), encoded=True), info.headers.copy()
    headers.update(dict.fromkeys(filter(_is_key, headers), HIDDEN))
    return info._replace(url=url, real_url=url, headers=type(info.headers)(headers))
