"""A thread of the operating system, also where gevent has made each `threading.Thread` a greenlet.

An event loop needs one. In a greenlet it counts as running in all other greenlets, too. Django then takes each view for
async code, and refuses its queries. gevent is never imported here.
"""

from __future__ import annotations

import _thread
import sys
import threading
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_LOOK_SECONDS: Final = 60.0


def _has_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def unpatched(name: str) -> Any:  # noqa: ANN401 - one of several functions
    """A function of the module ``_thread``, as Python has it."""
    return sys.modules["gevent.monkey"].get_original("_thread", name) if _has_gevent() else getattr(_thread, name)


def start_thread(work: Callable[[], None], name: str) -> Callable[[float], object]:
    """Run a function in a new daemon thread. Returns a function that waits at most so many seconds for its end."""
    if not _has_gevent():
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread.join

    def with_own_hub() -> None:
        try:
            work()
        finally:
            # The hub has descriptors. And Python aborts if it ends while another thread switches greenlets.
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)
            runs.release()

    runs = unpatched("allocate_lock")()
    runs.acquire()
    unpatched("start_new_thread")(with_own_hub, ())
    return lambda seconds: runs.acquire(timeout=seconds)


class Wakeup:
    """Whoever makes this waits until another thread calls `set`. Under gevent, other greenlets run meanwhile."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self._hub = None
        if _has_gevent():
            gevent = sys.modules["gevent"]
            self._event, self._hub = gevent.event.Event(), gevent.get_hub()

    def set(self) -> None:
        """End the wait."""
        if self._hub is None:
            self._event.set()
        else:
            self._hub.loop.run_callback_threadsafe(self._event.set)

    def wait(self) -> None:
        """Return once `set` was called."""
        # gevent takes a wait without a timer for a deadlock, if no other greenlet waits for anything.
        while not self._event.wait(_LOOK_SECONDS):
            pass
