"""Deletes the logs of hosts that have left in order, once no kept epoch is from their time. Ids need not be stable.

Rules:
    * A process that has handed its agents over leaves a note in its log, and each start removes that before it reads anything.
      Deleting takes the note first, so a start finds the whole log or none.
    * A log goes only if every kept epoch has all its input. That of a lost host has no note, and stays until a stand-in has left.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from participant.runtime.persistence.postgres.database import LEFT_NAME, OF_CLUSTER

if TYPE_CHECKING:
    from participant.runtime.persistence.postgres.database import Database
    from protocol.restore.ancestry import Ancestry

# ruff: noqa: S608 - statements are made of constants

_NOTES: Final = (
    f"""SELECT log, data FROM cleancut_files WHERE name = '{LEFT_NAME}' AND {OF_CLUSTER} ORDER BY log COLLATE "C" """
)
_DELETE: Final = f"""
WITH noted AS (DELETE FROM cleancut_files WHERE (log, name, data) = (%(gone)s, '{LEFT_NAME}', %(note)b) RETURNING log),
head AS (
  DELETE FROM cleancut_logs WHERE log IN (SELECT log FROM noted) AND (incarnation, session) <= (%(incarnation)s, %(session)s)
  RETURNING log
), files AS (DELETE FROM cleancut_files WHERE log IN (SELECT log FROM head) AND name <> '{LEFT_NAME}')
DELETE FROM cleancut_records WHERE log IN (SELECT log FROM head)"""
"""A process that had started before the note was written may have taken the log over since. Then only the note goes."""


class Left(msgspec.Struct, frozen=True):
    """The note."""

    incarnation: int
    session: int
    epoch: int
    """No later one has the process as a member, and those from this one on have all its input."""

    def is_spent(self, horizon: int, ancestry: Ancestry) -> bool:
        """Whether all kept epochs come from a later one, in which other hosts had its agents, and no rollback has undone that."""
        counts_until = {**dict(ancestry.through), ancestry.incarnation: horizon}.get(self.incarnation, 0)
        return self.epoch < horizon and self.epoch <= counts_until


def delete_spent(database: Database, horizon: int, ancestry: Ancestry) -> None:
    """Look at all logs of the cluster. Blocks, and raises `StoreError`."""
    for name, note in database.run(_NOTES):
        try:
            left = msgspec.json.decode(note, type=Left)
        except (msgspec.MsgspecError, UnicodeError):
            continue
        if left.is_spent(horizon, ancestry):
            database.run(_DELETE, gone=name, note=note, incarnation=left.incarnation, session=left.session)
