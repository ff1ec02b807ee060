"""Reads in the error of any HTTP client how long the server wants to be left alone. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from protocol.limits import ASKED_PAUSE_SECONDS_MAX

_ERRORS_MAX: Final = 64
_IN_TEXT: Final = re.compile(r"""retryDelay['"]: ?['"]([\d.]+)s""")
"""Google's APIs say it in the body."""


def errors_in(error: BaseException) -> Iterator[BaseException]:
    """The error, its causes, and the members of its groups. The outermost comes first."""
    found = [error]
    for each in found:
        yield each
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        found += [inner for inner in (*members, each.__cause__) if inner is not None][: _ERRORS_MAX - len(found)]


def headers_of(error: BaseException) -> dict[str, str]:
    """The headers of the response behind this error, by names in lower case. Empty: it has none."""
    # The error and its response may be of any class, with any code of their own.
    with suppress(Exception):
        response: Any = getattr(error, "response", None)
        if isinstance(response, Mapping):
            return dict(response["ResponseMetadata"]["HTTPHeaders"])  # botocore's
        headers: Any = getattr(response, "headers", None) or getattr(error, "headers", None)
        return {name.lower(): value for name, value in headers.items()}
    return {}


def said_by(error: BaseException) -> str:
    """Its text, and the body of its response, which most errors do not quote."""
    parts = []
    with suppress(Exception):  # as above; and the body of a stream may not have been read
        parts += [str(error), str(getattr(error, "body", ""))]
        parts.append(str(error.response.text))  # type: ignore[attr-defined]
    return " ".join(parts)


def asked_pause_ns(error: BaseException) -> int:
    """The longest pause for which a server behind this error has asked, as with ``Retry-After``; 0: none has."""
    seconds = 0.0
    for each in errors_in(error):
        with suppress(Exception):  # a pause that cannot be read is none
            seconds = max(seconds, _seconds(each))
    return int(min(seconds, ASKED_PAUSE_SECONDS_MAX) * 1e9)


def _seconds(error: BaseException) -> float:
    headers = headers_of(error)
    with suppress(KeyError, ValueError):
        return float(headers["retry-after-ms"]) / 1000
    if (asked := headers.get("retry-after")) is None:
        return float(found[1]) if (found := _IN_TEXT.search(said_by(error))) else 0
    with suppress(ValueError):
        return float(asked)
    from email.utils import parsedate_to_datetime

    # Both times are of the server's clock.
    return (parsedate_to_datetime(asked) - parsedate_to_datetime(headers["date"])).total_seconds()
