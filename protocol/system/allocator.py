"""Returns the C allocator's free memory to the operating system."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache


def return_free_memory() -> None:
    """On its own, glibc shrinks only the end of its heap, so one live object keeps all free pages below it."""
    if (trim := _malloc_trim()) is not None:
        trim(0)


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    try:
        import ctypes
    except ImportError:  # a Python that was built without libffi
        return None
    return getattr(ctypes.CDLL(None), "malloc_trim", None)
