"""Progress of long commands, on standard error."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def epoch_progress(doing: str, *, unit: str = "epochs") -> Iterator[Callable[[int, int], None]]:
    """Yield a ``(done, total)`` callback. It updates one line on a terminal, and otherwise logs every five seconds."""
    terminal = sys.stderr.isatty()
    pause = 0.1 if terminal else 5.0
    due = time.monotonic() + (0 if terminal else pause)

    def show(done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + pause
            line = f"{doing}: {done} of {total} {unit}"
            sys.stderr.write(f"\r{line}" if terminal else f"{line}\n")
            sys.stderr.flush()

    try:
        yield show
    finally:
        if terminal:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
