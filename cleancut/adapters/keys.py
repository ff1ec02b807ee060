"""Redacts API keys from a client's error before it is recorded, logged or returned."""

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
_KEY_PATTERN: Final = re.compile(
    r"\b(?:sk-|AIza)[\w*-]{16,}|(?<![\w*-])(?:[\w-]+\*{4,}[\w-]*|\*{4,}[\w-]+)|(?<=Bearer )[\w.~+/=-]{12,}"
    r"|(?<=Illegal header value b['\"])[^'\"]+"
)
"""Matches complete keys, keys that a server masked with asterisks, and keys with a newline, which h11 quotes."""
_ABOUT_A_KEY: Final = re.compile(r"(?i)api[ _-]?key.*")
_LONG_WORD: Final = re.compile(r"[A-Za-z0-9_-]{20,}")
_KEY_CHARS_MIN: Final = 12
"""A shorter value is a placeholder such as "none", and redacting it would damage ordinary text."""
_ERRORS_MAX: Final = 64
_DEPTH_MAX: Final = 8


def keys_of(request: Any) -> set[str]:
    """Return the secrets in the URL and headers of an httpx, requests or aiohttp request."""
    values = [secret for match in _IN_URL.finditer(str(request.url)) for secret in filter(None, match.groups())]
    values += map(unquote, [*values])
    values += [str(value).strip().rpartition(" ")[2] for name, value in request.headers.items() if _is_key(name)]
    return {value for value in values if len(value) >= _KEY_CHARS_MIN}


def _is_key(name: str) -> bool:
    return name.lower().endswith(_SECRETS)


def without_keys(text: str, keys: set[str]) -> str:
    """Redact these keys, and anything else that looks like a key."""
    for key in sorted(keys, key=len, reverse=True):
        text = text.replace(key, HIDDEN)
    text = _IN_URL.sub(lambda match: HIDDEN.join(match[0].rsplit(match[1] or match[2], 1)), text)
    return _KEY_PATTERN.sub(HIDDEN, text)


def hide_keys(error: BaseException, known: Iterable[str] = ()) -> None:
    """Redact an error and its chained errors in place. Each keeps its class, its request and its response."""
    # Some errors do not refer to their request, so keys are also taken from the environment.
    environment_keys = (value.strip() for name, value in os.environ.items() if name.endswith("_API_KEY"))
    errors = [error]
    keys = {*known, *(key for key in environment_keys if len(key) >= _KEY_CHARS_MIN)}
    for chained in errors:
        inner = (
            chained.__cause__,
            chained.__context__,
            *(chained.exceptions if isinstance(chained, BaseExceptionGroup) else ()),
        )
        errors += [cause for cause in inner if cause is not None and all(cause is not seen for seen in errors)]
        del errors[_ERRORS_MAX:]
        for name in ("request", "request_info", "response.request", "response.request_info"):
            with suppress(Exception):  # most errors have no request, and httpx's property then raises
                keys |= keys_of(attrgetter(name)(chained))
    for chained in reversed(errors):
        with suppress(Exception):  # an error class may run arbitrary code
            _hide(chained, lambda text: _without_quoted_keys(without_keys(text, keys)))


def _without_quoted_keys(text: str) -> str:
    """Redact long random words that follow "API key". OpenAI's client removes the key from its error's request."""

    def hide_if_random(word: re.Match[str]) -> str:
        return HIDDEN if any(map(str.isdigit, word[0])) and not word[0].startswith("req_") else word[0]

    return _ABOUT_A_KEY.sub(lambda line: _LONG_WORD.sub(hide_if_random, line[0]), text)


def _hide(error: BaseException, clean: Callable[[str], str]) -> None:
    object.__setattr__(error, "args", _cleaned(error.args, clean))
    vars(error).update({name: _cleaned(value, clean) for name, value in vars(error).items()})
    if (text := clean(str(error))) != str(error):
        # The text is computed, so override it in a subclass. ``_stands_in`` makes step records store the base class.
        cls = type(error)
        names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "_stands_in": True, "__slots__": ()}
        error.__class__ = type(cls.__name__, (cls,), {**names, "__str__": lambda _: text, "__repr__": lambda _: text})


def _cleaned(value: Any, clean: Callable[[str], str], depth: int = _DEPTH_MAX) -> Any:
    if type(value) is str:
        return clean(value)
    if type(value) is bytes:
        return clean(value.decode("latin-1")).encode("latin-1")
    if depth and type(value) in {list, tuple}:
        return type(value)(_cleaned(item, clean, depth - 1) for item in value)
    if depth and type(value) is dict:
        return {name: _cleaned(item, clean, depth - 1) for name, item in value.items()}
    return info_without_keys(value) if type(value).__name__ == "RequestInfo" else value


def info_without_keys(info: Any) -> Any:
    """Redact aiohttp's ``RequestInfo``. Its errors print the URL, and their ``repr`` includes the headers."""
    url = type(info.url)(without_keys(str(info.url), set()), encoded=True)
    headers = info.headers.copy()
    headers.update(dict.fromkeys(filter(_is_key, headers), HIDDEN))
    return info._replace(url=url, real_url=url, headers=type(info.headers)(headers))
