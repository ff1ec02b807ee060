"""Deletes the logs of hosts that shut down gracefully, once no retained epoch needs them.

Without this, logs would accumulate wherever participant ids change between deployments.

Rules:
    * A process that has handed its agents over writes a marker to its log. Each start removes the marker before reading
      anything, and deletion consumes it first, so a starting process finds either the complete log or none.
    * A log is deleted only if every retained epoch includes all its input. A crashed host's log has no marker, and
      stays until another worker has recovered it and handed its agents over.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from participant.runtime.persistence.postgres.database import LEFT_NAME, OF_CLUSTER, Database

if TYPE_CHECKING:
    from protocol.restore.ancestry import Ancestry

# ruff: noqa: S608 - statements are made of constants

_NOTES: Final = (
    f"""SELECT log, data FROM cleancut_files WHERE name = '{LEFT_NAME}' AND {OF_CLUSTER} ORDER BY log COLLATE "C" """
)
_DELETE: Final = f"""
WITH noted AS (DELETE FROM cleancut_files WHERE (log, name, data) = (%(gone)s, '{LEFT_NAME}', %(note)b) RETURNING log),
head AS (
  DELETE FROM cleancut_logs WHERE log IN (SELECT log FROM noted) AND (incarnation, session) <= (%(incarnation)s, \
%(session)s)
  RETURNING log
), files AS (DELETE FROM cleancut_files WHERE log IN (SELECT log FROM head) AND name <> '{LEFT_NAME}')
DELETE FROM cleancut_records WHERE log IN (SELECT log FROM head)"""
"""A process that started before the marker was written may have taken the log over. Then only the marker is deleted."""


class ShutdownMarker(msgspec.Struct, frozen=True):
    """The marker of a graceful shutdown."""

    incarnation: int
    session: int
    epoch: int
    """No later epoch has the process as a member, and this and later epochs include all its input."""

    def is_obsolete(self, horizon: int, ancestry: Ancestry) -> bool:
        """Whether all retained epochs (from `horizon` on) follow the handover, and no rollback has undone it."""
        counts_until = {**dict(ancestry.through), ancestry.incarnation: horizon}.get(self.incarnation, 0)
        return self.epoch < horizon and self.epoch <= counts_until


def delete_obsolete(database: Database, horizon: int, ancestry: Ancestry) -> None:
    """Delete all of the cluster's obsolete logs. Blocking; raises `StoreError`."""
    for name, note in database.run(_NOTES):
        try:
            left = msgspec.json.decode(note, type=ShutdownMarker)
        except msgspec.MsgspecError, UnicodeError:
            continue
        if left.is_obsolete(horizon, ancestry):
            database.run(_DELETE, gone=name, note=note, incarnation=left.incarnation, session=left.session)
