"""Requests that do not depend on each other go to a distant store together, so that they cost one round trip.

A store asks for that with the attribute ``reads_at_once``. Without it, requests go one after the other in the caller's thread: a local
folder gains nothing from threads, and a simulation must have none.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, Final, TypeVar

from protocol.limits import READ_THREADS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from protocol.ports import ObjectStore

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

_spare: Final = threading.Semaphore(READ_THREADS_MAX)


def reads_at_once(store: ObjectStore) -> int:
    """How many requests one reader may have under way."""
    return getattr(store, "reads_at_once", 1)


def side_by_side(store: ObjectStore, work: Callable[[_Item], _Result], items: Iterable[_Item]) -> list[_Result]:
    """The results of `work`, in the order of the items. Blocks.

    After an error no further item is begun, and the error of the earliest item is raised. The caller's thread works, too. So `work`
    may call this again, and nobody waits for a free thread.
    """
    waiting = deque(enumerate(items))
    results: dict[int, _Result] = {}
    errors: dict[int, Exception] = {}

    def take_items() -> None:
        while not errors:
            try:
                number, item = waiting.popleft()
            except IndexError:
                return
            try:
                results[number] = work(item)
            except Exception as error:  # noqa: BLE001 - it is raised in the caller's thread
                errors[number] = error

    def help_out() -> None:
        try:
            take_items()
        finally:
            _spare.release()

    count, helpers = len(waiting), []
    for _ in range(min(count, reads_at_once(store)) - 1):
        if not waiting or not _spare.acquire(blocking=False):
            break
        helper = threading.Thread(target=help_out, name="store-read", daemon=True)  # a store may hang for ever
        try:
            helper.start()
        except RuntimeError:  # the system gives no more threads
            _spare.release()
            break
        helpers.append(helper)
    take_items()
    for helper in helpers:
        helper.join()
    if errors:
        raise errors[min(errors)]
    return [results[number] for number in range(count)]
