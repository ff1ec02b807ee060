"""Tells an outage of a service, such as a schema registry, from a bad record, when a user's function raises.

That function is a source's ``route`` or ``token``, or a sink's ``encode``. An outage is waited for, so the order is
kept. A bad record is set aside, so the later ones continue. A workflow's own error is classed in the same way.

A *bare* error, such as ``IOError("bad checksum")``, may mean either. `OutageJudge` waits for about five minutes. It
then blames the record, unless the function now also fails for the last record that it had accepted. If there is
none, a sink tries the other outputs that wait, and blames nothing until one of them passes.
"""

from __future__ import annotations

import errno
from gzip import BadGzipFile
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence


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
SOURCE_ATTEMPTS: Final = 300
SINK_ATTEMPTS: Final = 18
"""Both take about five minutes: a source tries each second, and a sink backs off to 30 seconds."""
_REMEMBERED_MAX: Final = 20_000
"""More than the records of one read, whose verdicts must last until that read is done."""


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


class OutageJudge[T]:
    """Applies `is_outage` to the errors of one source or sink, and limits the wait for a bare one to `attempts`."""

    def __init__(self, attempts: int) -> None:
        self.attempts = attempts
        self.accepted: T | None = None
        """The last record for which the function has succeeded. The caller sets it."""
        self._failures: dict[Hashable, int] = {}
        self._blamed: dict[Hashable, None] = {}

    def passed(self, record: Hashable) -> None:
        """Forget a record's failures, so that several short outages do not add up to a verdict."""
        self._failures.pop(record, None)
        self._blamed.pop(record, None)

    def must_wait(
        self,
        error: Exception,
        function: Callable[[T], object],
        record: Hashable,
        batch: Hashable = None,
        *,
        others: Sequence[T] | None = None,
    ) -> bool:
        """Whether to try a record again. `record` identifies it, and the records of one `batch` share their wait.

        `others` are tried in place of `accepted`, while there is none.
        """
        if not is_outage(error):
            return False
        if not _is_bare(error):
            return True
        if record in self._blamed:
            return False
        self._forget_oldest()
        wait = record if batch is None else batch
        self._failures[wait] = self._failures.get(wait, 0) + 1
        if self._failures[wait] < self.attempts:
            return True
        probes = others if self.accepted is None else [self.accepted]
        if probes is None:
            # Nothing shows that the function works. If this is an outage, it must not take the whole batch.
            del self._failures[wait]
        elif all(_meets_outage(function, probe) for probe in probes):
            del self._failures[wait]
            return True
        self._blamed[record] = None
        return False

    def _forget_oldest(self) -> None:
        for table in (self._failures, self._blamed):
            if len(table) > _REMEMBERED_MAX:
                del table[next(iter(table))]


def _meets_outage[T](function: Callable[[T], object], record: T) -> bool:
    try:
        function(record)
    except Exception as error:  # noqa: BLE001 - the user's function may raise anything
        return is_outage(error)
    return False


def _is_bare(error: Exception) -> bool:
    """Whether neither its class, its code nor its cause says that an `OSError` comes from the network or a device."""
    if type(error) is not OSError or error.errno is not None:
        return False
    cause = error.__cause__ or error.__context__
    return cause is None or not is_outage(cause)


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
