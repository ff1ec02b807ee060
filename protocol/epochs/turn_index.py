"""Finds suspended turns (unloaded while they wait), using the index in each file of sleeping agents' records."""

from __future__ import annotations

from heapq import merge
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from protocol.epochs.sleeper_files import View, find, name_hash

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot
    from protocol.epochs.sleeping_turns import SleepingTurn

_sort_key = itemgetter(0, 1)


class Waiting(NamedTuple):
    """A listing entry: an open question of a suspended turn, or the turn itself if it has none."""

    at: int
    token: str
    agent: str
    turn: SleepingTurn
    """As `turn_of` gives it."""


def turn_of(record: AgentSnapshot) -> SleepingTurn | None:
    """An agent's sleeping turn, with its instants by `LocalSnapshot.clock`."""
    return None if record.waits is None else record.waits.shifted(record.timers_at or 0)


def find_turns(
    unfiled: Iterable[tuple[str, SleepingTurn]],
    views: tuple[View, ...],
    hidden: Callable[[str], bool],
    *,
    name: str = "",
    before: tuple[int, str] | None = None,
) -> Iterator[Waiting]:
    """Sleeping turns, once for each question, the newest first.

    Args:
        unfiled: Agents that are in no file, with their turns.
        views: The files.
        hidden: Whether to ignore an agent's records in the files.
        name: Only those with this among their `SleepingTurn.names`.
        before: Only entries older than this (time, question id).
    """
    others = sorted((Waiting(*at, agent, turn) for agent, turn in unfiled for at in turn.sort_keys()), key=_sort_key)
    filed = (_in_file(view, views, hidden, name, before) for view in views)
    for entry in merge(reversed(others), *filed, key=_sort_key, reverse=True):
        if (before is None or _sort_key(entry) < before) and (not name or name in entry.turn.names(entry.token)):
            yield entry


def _in_file(
    view: View, views: tuple[View, ...], hidden: Callable[[str], bool], name: str, before: tuple[int, str] | None
) -> Iterator[Waiting]:
    wanted = name_hash(name) if name else b""
    for page in view.file.turn_pages:
        if wanted not in page.hashes or (before is not None and page.oldest > before[0]):
            continue
        for at, token, agent, hashes in view.file.turn_rows(page):
            if wanted not in hashes or (before is not None and (at, token) >= before) or hidden(agent):
                continue
            entry = find(views, agent)
            if entry is not None and entry.view is view and (turn := turn_of(entry.record())) is not None:
                yield Waiting(at, token, agent, turn)
