"""Reports a store that does not answer, where its own client would wait in silence."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from protocol.storage.urls import shown

log = logging.getLogger(__name__)


SILENCE_SECONDS: Final = 12.0
"""A little more than a bucket's own limit, whose report says more."""


@contextmanager
def warning_if_slow(url: str) -> Iterator[None]:
    """Log a warning if the block takes long. It is not interrupted, since a slow store may still work."""
    problem = "the store %s has not answered for %g s: check its address, its server and the network"
    timer = threading.Timer(SILENCE_SECONDS, lambda: log.warning(problem, shown(url), SILENCE_SECONDS))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def call_with_timeout[T](work: Callable[[], T], seconds: float) -> T:
    """Run work that cannot be interrupted in a thread. After a `TimeoutError` it may still take effect."""
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:  # noqa: BLE001 - the caller's thread raises it
            errors.append(error)

    # An executor's thread would keep the process from exiting.
    thread = threading.Thread(target=run, name="store request", daemon=True)
    thread.start()
    thread.join(seconds)
    if errors:
        raise errors[0]
    if not results:
        raise TimeoutError(f"no answer within {seconds:.0f} s: check its address, its server and the network")
    return results[0]
