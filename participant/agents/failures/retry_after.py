"""Extracts the retry delay that a server asked for from the exception of any HTTP client. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from protocol.limits import ASKED_PAUSE_SECONDS_MAX

_ERRORS_MAX: Final = 64
_IN_TEXT: Final = re.compile(r"""retryDelay['"]: ?['"]([\d.]+)s""")
"""Google's APIs put the delay in the response body."""


def errors_in(error: BaseException) -> Iterator[BaseException]:
    """The error, its causes, and the members of its groups. The outermost comes first."""
    errors = [error]
    for current in errors:
        yield current
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        errors += [inner for inner in (*members, current.__cause__) if inner is not None][: _ERRORS_MAX - len(errors)]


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


def error_text(error: BaseException) -> str:
    """The error's message plus the response body, which most errors do not include."""
    parts = []
    with suppress(Exception):  # as above; and the body of a stream may not have been read
        parts += [str(error), str(getattr(error, "body", ""))]
        parts.append(str(error.response.text))  # type: ignore[attr-defined]
    return " ".join(parts)


def retry_after_ns(error: BaseException) -> int:
    """The longest delay that a server requested (as with ``Retry-After``) in this error or its causes, or 0."""
    seconds = 0.0
    for cause in errors_in(error):
        with suppress(Exception):  # ignore a delay that cannot be parsed
            seconds = max(seconds, _seconds(cause))
    return int(min(seconds, ASKED_PAUSE_SECONDS_MAX) * 1e9)


def _seconds(error: BaseException) -> float:
    headers = headers_of(error)
    with suppress(KeyError, ValueError):
        return float(headers["retry-after-ms"]) / 1000
    retry_after = headers.get("retry-after")
    if retry_after is None:
        match = _IN_TEXT.search(error_text(error))
        return float(match[1]) if match else 0
    with suppress(ValueError):
        return float(retry_after)
    from email.utils import parsedate_to_datetime

    # Both times come from the server's clock, so clock skew does not matter.
    return (parsedate_to_datetime(retry_after) - parsedate_to_datetime(headers["date"])).total_seconds()
