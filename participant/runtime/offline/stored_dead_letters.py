"""Reads the dead letters of a program that does not run: those of an epoch, and what its log of turns says since."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from participant.logs.turns.records import DecidedRecord, EndedRecord, ForgottenRecord, Record, UndeliveredRecord
from participant.runtime.cluster.operators.failure_answers import letters_page
from participant.runtime.offline.folder_reader import participants_in, records_after
from participant.runtime.persistence.disk.turn_base import BASE_NAME, TurnBase, decode_base
from protocol.epochs.contents import decode_letters
from protocol.epochs.packs import ChunkReader
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.limits import CONTENT_BYTES_MAX
from protocol.system.reading import read_large

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.runtime.offline.folder_reader import Logs
    from protocol.epochs.dead_letters import Letter
    from protocol.ports import ObjectStore


def base_of(own: Logs, incarnation: int) -> TurnBase | None:
    """Where the next process in this incarnation would begin to replay a participant's log; None: it would replay none."""
    if isinstance(own, Path):
        data = read_large(own / BASE_NAME) if (own / BASE_NAME).exists() else None
    else:
        data = own.get(BASE_NAME)
    base = None if data is None else decode_base(data, f"{own}/{BASE_NAME}")
    return base if base is not None and not base.left and base.incarnation == incarnation else None


def logged_since_base(local: Logs, incarnation: int) -> Iterator[tuple[str, Record]]:
    """The records, but for turns, that the next processes in this incarnation would replay; each behind its participant."""
    for own in participants_in(local) if local.is_dir() else ():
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
        limit: At most so many.
    """
    found: dict[tuple[str, bytes], Letter] = {}
    hosts: dict[str, str] = {}
    if epoch:
        stored, chunks = StoredEpoch(store, read_outline(store, epoch)), ChunkReader(store)
        keepers = [(name, each) for name in stored.rows for each in stored.unfiled(name) if each.letters_count]
        hosts = {each.id: name for name, each in keepers}
        found = {
            (each.id, letter.message.id): letter
            for _, each in keepers
            for letter in decode_letters(chunks.join(each.letters, size_max=CONTENT_BYTES_MAX), each.id)
        }
    # The log may begin before the epoch. That does no harm: the last record of each letter decides.
    for name, record in logged_since_base(local, incarnation):
        if isinstance(record, DecidedRecord):
            found.pop((record.agent, record.message), None)
        elif isinstance(record, ForgottenRecord):
            found = {key: letter for key, letter in found.items() if key[0] != record.agent}
        elif isinstance(record, EndedRecord | UndeliveredRecord) and record.letter is not None:
            found[record.agent, record.letter.message.id] = record.letter
            hosts[record.agent] = name
    page = letters_page(((owner, each) for (owner, _), each in found.items() if agent in {"", owner}), before, limit)
    rows = [{"host": hosts[row["agent"]], **row} for row in page["dead_letters"]]
    return {**page, "dead_letters": rows, "before": rows[-1]["cursor"] if page["more"] else None, "unanswered": []}
