"""Tells an outage of a service, such as a schema registry, from a bad record, when a user's function raises.

That function is a source's ``route`` or ``token``, or a sink's ``encode``. An outage is waited for, so the order is
kept. A bad record is set aside, so the later ones continue. A workflow's own error is classed in the same way.
"""

from __future__ import annotations

import errno
from gzip import BadGzipFile
from http import HTTPStatus
from typing import Final

_ABOUT_THE_RECORD: Final = (ValueError, BadGzipFile, FileNotFoundError, IsADirectoryError, NotADirectoryError)
"""Errors that say "this is malformed" or "there is no such thing", even if they are an `OSError`."""
_BAD_VALUE_CODES: Final = (errno.ENAMETOOLONG, errno.EOVERFLOW, errno.ERANGE, errno.EILSEQ)
"""The system has refused a value, as ``datetime.fromtimestamp`` does with nanoseconds. Waiting cannot help."""
_DECODER_TEXTS: Final = ("Invalid data stream", "cannot identify image file")
"""bz2 and Pillow report malformed data with these."""
_TEMPORARY_STATUSES: Final = frozenset(
    {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
)
_CAUSES_MAX: Final = 16


def is_outage(error: BaseException) -> bool:
    """Whether an error is an `OSError` that is not the record's fault, or a library's wrapper around one."""
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None or _blames_the_record(cause):
            return False
        # Only a network error counts behind a wrapper, since a parser may wrap any `OSError`.
        if isinstance(cause, OSError if cause is error else ConnectionError | TimeoutError):
            return True
        cause = cause.__cause__ or cause.__context__
    return False


def _blames_the_record(error: BaseException) -> bool:
    if isinstance(error, _ABOUT_THE_RECORD) or str(error).startswith(_DECODER_TEXTS):
        return True
    if isinstance(error, OSError) and error.errno in _BAD_VALUE_CODES:
        return True
    # The program has refused it, or its file is protected. A firewall's refusal has a code, but no file.
    if isinstance(error, PermissionError) and (error.errno is None or error.filename is not None):
        return True
    # The errors of urllib have `status`, and those of requests have `response`.
    status = getattr(error, "status", None) or getattr(getattr(error, "response", None), "status_code", None)
    if not isinstance(status, int) or status in _TEMPORARY_STATUSES:
        return False
    return status < HTTPStatus.INTERNAL_SERVER_ERROR
