"""Turns ``sys.exit`` in a turn's code into an ordinary error, so that it fails one message and not the process.

Tools call it without meaning the process: argparse and click do on bad arguments. Two exits do mean it, and pass: that of
a signal handler, which Python runs in the middle of whatever code it finds, and that of a forked child.
"""

from __future__ import annotations

import asyncio
import signal
import threading
import traceback
from itertools import pairwise
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from types import FrameType


class ExitCalled(RuntimeError):
    """Code of a turn has called ``sys.exit``. Its cause is the `SystemExit`."""


EXITS: Final = (SystemExit, BaseExceptionGroup)
"""What to catch for `contained`. A task group of anyio puts the exit of its body into a group."""


def contained(error: SystemExit | BaseExceptionGroup[BaseException]) -> ExitCalled:
    """The error to raise in place of one that was caught.

    Raises:
        SystemExit: The same one, if it is meant for the process.
        BaseExceptionGroup: The same one, if it has no exit, or something else that is no `Exception`.
    """
    if isinstance(error, BaseExceptionGroup):
        exits, others = error.split(SystemExit)
        if exits is None or not isinstance(others, Exception | None):
            raise error
        return contained(exits.exceptions[0])
    trace = list(traceback.walk_tb(error.__traceback__))
    if _in_forked_child() or _from_signal_handler([frame for frame, _ in trace]):
        raise error
    places = [f"{frame.f_code.co_qualname} ({frame.f_code.co_filename}:{line})" for frame, line in trace[-1:]]
    place = places[0] if places else "a group of errors"
    failure = ExitCalled(f"SystemExit({error.code!r:.200}) in {place}; a turn cannot end the process")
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
    """A handler is known by its code, or, if it is wrapped or has removed itself, by getting its caller's frame."""
    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    for caller, frame in pairwise(frames):
        given = [each for value in frame.f_locals.values() for each in (value if type(value) is tuple else (value,))]
        if frame.f_code in handlers or any(each is caller for each in given):
            return True
    return False
