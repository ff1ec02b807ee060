"""Polling with a deadline. On timeout the last value is returned, so that the caller can report it."""

import time
from collections.abc import Callable
from typing import Any

TIMEOUT_SECONDS = 120.0
"""The limit for every wait. It is generous, so that a busy machine does not cause failures."""


def until(condition: Callable[[], Any], seconds: float = TIMEOUT_SECONDS) -> Any:
    """Poll until the condition is truthy or the time is up, and return its last result."""
    deadline = time.monotonic() + seconds
    while True:
        result = condition()
        if result or time.monotonic() > deadline:
            return result
        time.sleep(0.2)


def poll(read: Callable[[], Any], accept: Callable[[Any], bool]) -> Any:
    """Read a value until it is acceptable or the time is up, and return the last value read."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    value = read()
    while not accept(value) and time.monotonic() < deadline:
        time.sleep(0.2)
        value = read()
    return value
