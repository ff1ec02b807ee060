"""Formats the traceback stored with a dead letter, without Cleancut's own frames."""

from __future__ import annotations

import os
import sys
from traceback import TracebackException
from typing import Final

from protocol.errors import describe
from protocol.limits import TRACEBACK_CHARS_MAX

_ROOT: Final = __file__.rsplit(os.sep, __name__.count(".") + 1)[0]
_INTERNAL_PATHS: Final = tuple(f"{_ROOT}{os.sep}{name}{os.sep}" for name in ("participant", "protocol", "simulations"))
_ELLIPSIS: Final = "\n  ...\n"


def traceback_of(error: BaseException) -> str:
    """Format an error and its causes. Paths are relative to `sys.path`, so the install location does not matter."""
    try:
        root = TracebackException.from_exception(error, compact=True)
        pending = [root]
        while pending:
            current = pending.pop()
            pending += filter(None, (current.__cause__, current.__context__, *(current.exceptions or ())))
            current.stack[:] = [frame for frame in current.stack if not frame.filename.startswith(_INTERNAL_PATHS)]
        text = "".join(root.format()).rstrip()
    except Exception:  # noqa: BLE001 - the attributes of a user's error may raise anything
        text = describe(error)
    for folder in sorted(filter(None, map(str, sys.path)), key=len, reverse=True):
        text = text.replace(f'File "{folder}{os.sep}', 'File "')
    text = text.encode(errors="backslashreplace").decode()  # a lone surrogate could not be stored
    half = (TRACEBACK_CHARS_MAX - len(_ELLIPSIS)) // 2
    return text if len(text) <= TRACEBACK_CHARS_MAX else text[:half] + _ELLIPSIS + text[-half:]
