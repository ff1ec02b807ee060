"""Switches the garbage collector off while many lasting objects are made. It would look through all of them again and again.

With the collector on, decoding 500 MB takes twice as long. The process has only one, so it stays off as long as anybody
here wants it off. It is switched on again only if it was on before.
"""

from __future__ import annotations

import gc
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


class _Wanted:
    """How many callers want the collector off, and whether it was on before the first of them."""

    count = 0
    was_on = False


@contextmanager
def collector_off() -> Iterator[None]:
    """Within this context there is no garbage collection. Such contexts may overlap on the same thread."""
    if not _Wanted.count:
        _Wanted.was_on = gc.isenabled()
        gc.disable()
    _Wanted.count += 1
    try:
        yield
    finally:
        _Wanted.count -= 1
        if not _Wanted.count and _Wanted.was_on:
            gc.enable()
