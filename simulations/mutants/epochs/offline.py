"""Mutants of the offline store tools, one for each check in `simulations.oracles.stored.offline`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.epochs.digests import PACKS_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


def _copy(patcher: Patcher) -> None:
    from protocol.offline import copy

    patcher.method(
        copy.Copier,
        "_copy_object",
        lambda one: lambda self, key, name, needed: 0 if key.startswith(PACKS_PREFIX) else one(self, key, name, needed),
    )


def _export(patcher: Patcher) -> None:
    from protocol.offline import archive

    patcher.method(archive, "repack", lambda repack: lambda data, name, chunks: repack(data, name, {min(chunks)}))


def _rows(patcher: Patcher) -> None:
    from protocol.offline import rows

    patcher.method(rows, "_keys", lambda _: lambda _data: [])


def _pages(patcher: Patcher) -> None:
    from protocol.offline import state_pages

    patcher.method(
        state_pages, "nsmallest", lambda first: lambda count, *args, **kwargs: first(count - 1, *args, **kwargs)
    )


def _diff(patcher: Patcher) -> None:
    from protocol.offline import diff

    patcher.method(diff, "_same", lambda _: lambda one, other: type(one) is type(other))


def _follow(patcher: Patcher) -> None:
    from protocol.offline import follower

    patcher.method(
        follower.Follower,
        "move_to",
        lambda move: lambda self, members: {*self.records} ^ (move(self, members) | {*self.records}),
    )


def _times(patcher: Patcher) -> None:
    from protocol.offline import times

    patcher.method(times, "committed_epochs", lambda listed: lambda store: listed(store)[::-1])


def _usage(patcher: Patcher) -> None:
    from protocol.offline import usage

    patcher.method(usage, "CONTENT_PREFIXES", lambda prefixes: tuple({*prefixes} - {PACKS_PREFIX}))


def _repair(patcher: Patcher) -> None:
    from protocol.offline import copy

    patcher.method(copy, "digest", lambda _: lambda _data: _Equal())


class _Equal(str):
    """A digest that compares equal to everything."""

    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        return True


def _find(patcher: Patcher) -> None:
    from protocol.offline import agent_scan

    patcher.method(agent_scan, "merge", lambda merge: lambda *sources, **how: merge(*sources[:2], **how))


def _recover(patcher: Patcher) -> None:
    from coordinator.ledger import recovery

    patcher.method(recovery, "_leap", lambda _: lambda number, _at: number + 1)


def _encrypt(patcher: Patcher) -> None:
    from protocol.storage import rotation

    patcher.method(
        rotation, "_rewrite", lambda rewrite: lambda store, key, done: store.key_id(key) or rewrite(store, key, done)
    )


BUGS: Final[dict[str, tuple[str, Callable[[Patcher], None]]]] = {
    "copy-without-packs": ("a copy of a store leaves the packs out", _copy),
    "export-drops-chunks": ("an archive has one chunk of each pack", _export),
    "rows-keep-removed": ("the rows of an epoch have keys that were removed", _rows),
    "pages-end-early": ("a page of a map does not say that more follows", _pages),
    "diff-only-types": ("a diff treats all values of one type as equal", _diff),
    "follow-only-new": ("a follower reports only new agents", _follow),
    "times-oldest-first": ("a lookup by time returns the oldest epoch before it", _times),
    "usage-no-orphan-packs": ("packs that no epoch names are not counted as orphans", _usage),
    "find-one-member": ("a search reads only the agents of the first participant", _find),
    "repair-believes-target": ("a repair treats corrupt local snapshots as intact", _repair),
    "recover-without-leap": ("a rebuilt ledger reuses numbers that never reached the store", _recover),
    "encrypt-keeps-old-key": ("a key rotation skips objects that have the old key", _encrypt),
}
"""Mutant name (prefixed with the tool's name) -> (description, patch)."""
