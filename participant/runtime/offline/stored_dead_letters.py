"""Lists the dead letters of a stopped program, from its last epoch and the later records of its turn log."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from participant.logs.turns.records import DecidedRecord, EndedRecord, ForgottenRecord, Record, UndeliveredRecord
from participant.runtime.cluster.operators.failure_answers import letters_page
from participant.runtime.offline.folder_reader import Logs, participants_in, records_after
from participant.runtime.persistence.disk.turn_base import BASE_NAME, TurnBase, decode_base
from protocol.epochs.contents import decode_letters
from protocol.epochs.packs import ChunkReader
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.limits import CONTENT_BYTES_MAX
from protocol.system.reading import read_large

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.epochs.dead_letters import Letter
    from protocol.ports import ObjectStore


def base_of(own: Logs, incarnation: int) -> TurnBase | None:
    """Return the point from which a restart in this incarnation would replay the log, or None if it would not."""
    if isinstance(own, Path):
        data = read_large(own / BASE_NAME) if (own / BASE_NAME).exists() else None
    else:
        data = own.get(BASE_NAME)
    base = None if data is None else decode_base(data, f"{own}/{BASE_NAME}")
    return base if base is not None and not base.left and base.incarnation == incarnation else None


def logged_since_base(local: Logs, incarnation: int) -> Iterator[tuple[str, Record]]:
    """Yield (participant, record) for each record that a restart would replay, except the turns themselves."""
    if not local.is_dir():
        return
    for own in participants_in(local):
        if (base := base_of(own, incarnation)) is not None:
            yield from ((own.name, record) for record in records_after(own, base.position))


def stored_letters(
    local: Logs, store: ObjectStore, *, epoch: int, incarnation: int, agent: str, before: str, limit: int
) -> dict[str, Any]:
    """A page of dead letters in the form of the API.

    Args:
        local: Has the participants' own folders.
        store: The cluster's store.
        epoch: The newest epoch of this incarnation, or the one that it began from; 0: none.
        incarnation: Logs of other incarnations do not count.
        agent: Only this agent's; "": all.
        before: Only those before this cursor.
        limit: The page size.
    """
    letters: dict[tuple[str, bytes], Letter] = {}
    hosts: dict[str, str] = {}
    if epoch:
        stored = StoredEpoch(store, read_outline(store, epoch))
        chunks = ChunkReader(store)
        owners = [
            (name, snapshot) for name in stored.rows for snapshot in stored.unfiled(name) if snapshot.letters_count
        ]
        hosts = {snapshot.id: name for name, snapshot in owners}
        letters = {
            (snapshot.id, letter.message.id): letter
            for _, snapshot in owners
            for letter in decode_letters(chunks.join(snapshot.letters, size_max=CONTENT_BYTES_MAX), snapshot.id)
        }
    # The log may begin before the epoch. That does no harm: the last record of each letter decides.
    for name, record in logged_since_base(local, incarnation):
        if isinstance(record, DecidedRecord):
            letters.pop((record.agent, record.message), None)
        elif isinstance(record, ForgottenRecord):
            letters = {key: letter for key, letter in letters.items() if key[0] != record.agent}
        elif isinstance(record, EndedRecord | UndeliveredRecord) and record.letter is not None:
            letters[record.agent, record.letter.message.id] = record.letter
            hosts[record.agent] = name
    page = letters_page(
        ((owner, letter) for (owner, _), letter in letters.items() if agent in {"", owner}), before, limit
    )
    rows = [{"host": hosts[row["agent"]], **row} for row in page["dead_letters"]]
    return {**page, "dead_letters": rows, "before": rows[-1]["cursor"] if page["more"] else None, "unanswered": []}
