"""Records which agents of older epochs are erased, so that a search can leave them out.

Epochs are immutable. So an erasure stores the hashes of its agents' ids beside each of its *reminders*, whose key names
a range of epochs that hold their data. The collector deletes both when those epochs have expired.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from protocol.errors import ObjectCorrupt, Refused
from protocol.limits import CONTENT_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.ports import ObjectStore

REMINDERS_PREFIX: Final = "erasures/"
REMINDER_KEY: Final = re.compile(rf"{REMINDERS_PREFIX}(\d+)-(\d+)(?:-([0-9a-f]{{64}}))?")
"""Matches a reminder, and with the third group a list of hashes."""
_HASH_BYTES: Final = 16


def put_erased(store: ObjectStore, reminder: str, agents: Iterable[str]) -> None:
    """Store the list for the reminder with this key. Blocks."""
    hashes = b"".join(sorted(map(_hash_of, agents)))
    store.put(f"{reminder}-{blake3(hashes).hexdigest()}", hashes)


class ErasedAgents:
    """The erased agents of one epoch. The constructor blocks, and raises `StoreError` and `Refused`."""

    def __init__(self, store: ObjectStore, epoch: int) -> None:
        self._hashes: set[bytes] = set()
        listed = map(REMINDER_KEY.fullmatch, store.list(REMINDERS_PREFIX))
        keys = [key for key in listed if key and int(key[1]) <= epoch <= int(key[2])]
        lists = [key for key in keys if key[3]]
        if unlisted := {key.group(1, 2) for key in keys} - {key.group(1, 2) for key in lists}:
            problem = f"epoch {epoch} holds an agent that an earlier release has erased without recording which"
            raise Refused("refused", f"{problem}; search an epoch after {max(int(last) for _, last in unlisted)}")
        for key in lists:
            hashes = store.get(key[0], size_max=CONTENT_BYTES_MAX)
            if blake3(hashes).hexdigest() != key[3]:
                raise ObjectCorrupt(
                    "get", key[0], f"the list of erased agents is damaged; search an epoch after {key[2]}"
                )
            self._hashes.update(hashes[at : at + _HASH_BYTES] for at in range(0, len(hashes), _HASH_BYTES))

    def __contains__(self, agent: str) -> bool:
        return bool(self._hashes) and _hash_of(agent) in self._hashes


def _hash_of(agent: str) -> bytes:
    return blake3(f"cleancut erased {agent}".encode()).digest(length=_HASH_BYTES)
