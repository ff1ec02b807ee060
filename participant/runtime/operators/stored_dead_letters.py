"""Reads the dead letters of a program that does not run: those of an epoch, and what its log of turns says since."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.logs.turns.records import DecidedRecord, EndedRecord, ForgottenRecord, Record, UndeliveredRecord
from participant.runtime.operators.failure_answers import letters_page
from participant.runtime.operators.folder_reader import records_after
from participant.runtime.turn_log.base import BASE_NAME, decode_base
from protocol.offline.reader import EpochReader
from protocol.system.reading import read_large

if TYPE_CHECKING:
    from pathlib import Path

    from protocol.epochs.dead_letters import Letter
    from protocol.ports import ObjectStore


def logged_since_base(local: Path, incarnation: int) -> list[Record]:
    """The records, but for turns, that the next process in this incarnation would replay."""
    file = local / BASE_NAME
    base = decode_base(read_large(file), str(file)) if file.exists() else None
    return [] if base is None or base.left or base.incarnation != incarnation else records_after(local, base.position)


def stored_letters(
    local: Path, store: ObjectStore, *, epoch: int, incarnation: int, agent: str, before: str, limit: int
) -> dict[str, Any]:
    """A page of dead letters in the form of the API.

    Args:
        local: The participant's own folder.
        store: The cluster's store.
        epoch: The newest epoch of this incarnation, or the one that it began from; 0: none.
        incarnation: Logs of other incarnations do not count.
        agent: Only this agent's; "": all.
        before: Only those before this cursor.
        limit: At most so many.
    """
    found: dict[tuple[str, bytes], Letter] = {}
    if epoch:
        reader = EpochReader.open(store, epoch)
        found = {(each, letter.message.id): letter for each in reader.agents() for letter in reader.dead_letters(each)}
    # The log may begin before the epoch. That does no harm: the last record of each letter decides.
    for record in logged_since_base(local, incarnation):
        if isinstance(record, DecidedRecord):
            found.pop((record.agent, record.message), None)
        elif isinstance(record, ForgottenRecord):
            found = {key: letter for key, letter in found.items() if key[0] != record.agent}
        elif isinstance(record, EndedRecord | UndeliveredRecord) and record.letter is not None:
            found[record.agent, record.letter.message.id] = record.letter
    page = letters_page(((owner, each) for (owner, _), each in found.items() if agent in {"", owner}), before, limit)
    rows = [{"host": local.name, **row} for row in page["dead_letters"]]
    return {**page, "dead_letters": rows, "before": rows[-1]["cursor"] if page["more"] else None, "unanswered": []}
