"""Converts ``sys.exit`` in a handler into an ordinary error, so that it fails one message and not the process.

Libraries such as argparse and click call it on bad arguments. Two kinds of exit are passed through: one from a signal
handler, which Python runs in the middle of arbitrary code, and one in a forked child.
"""

from __future__ import annotations

import asyncio
import signal
import threading
import traceback
from itertools import pairwise
from types import FrameType
from typing import Final


class ExitCalled(RuntimeError):
    """Code in a turn called ``sys.exit``. ``__cause__`` is the `SystemExit`."""


EXITS: Final = (SystemExit, BaseExceptionGroup)
"""The exceptions to catch and pass to `contained`. An anyio task group wraps `SystemExit` in a group."""


def contained(error: SystemExit | BaseExceptionGroup[BaseException]) -> ExitCalled:
    """Return the ordinary error to raise in place of a caught exit.

    Raises:
        SystemExit: Re-raised if the process really should exit.
        BaseExceptionGroup: Re-raised if it contains no exit, or also contains another non-`Exception`.
    """
    if isinstance(error, BaseExceptionGroup):
        exits, others = error.split(SystemExit)
        if exits is None or not isinstance(others, Exception | None):
            raise error
        return contained(exits.exceptions[0])
    trace = list(traceback.walk_tb(error.__traceback__))
    if _in_forked_child() or _from_signal_handler([frame for frame, _ in trace]):
        raise error
    locations = [f"{frame.f_code.co_qualname} ({frame.f_code.co_filename}:{line})" for frame, line in trace[-1:]]
    location = locations[0] if locations else "a group of errors"
    failure = ExitCalled(f"SystemExit({error.code!r:.200}) in {location}; a turn cannot end the process")
    failure.__cause__ = error
    return failure


def _in_forked_child() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        # asyncio forgets the running loop at a fork, and the thread that has forked is the child's main thread.
        return threading.current_thread() is threading.main_thread()
    return False


def _from_signal_handler(frames: list[FrameType]) -> bool:
    """Detect a signal handler by its code or, if it is wrapped or uninstalled, by its ``frame`` argument."""
    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    for caller, frame in pairwise(frames):
        arguments = [
            item for value in frame.f_locals.values() for item in (value if type(value) is tuple else (value,))
        ]
        if frame.f_code in handlers or any(argument is caller for argument in arguments):
            return True
    return False
