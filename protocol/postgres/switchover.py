"""Finds evidence of a planned switchover in a promoted server's write-ahead log (WAL).

The last record that a primary writes in a graceful shutdown is a *shutdown checkpoint*. A standby whose stream ended
with that record has every commit. One that lagged or was detached ends with another record, and a restore from an
archive has no stream. No SQL function reports this, so two record headers are read from the WAL file. Their layout has
been the same since PostgreSQL 9.5. Anything unexpected counts as no evidence.
"""

from __future__ import annotations

import logging
import struct
from typing import TYPE_CHECKING, Final

from protocol.errors import StoreError
from protocol.system.disk_space import SERVER_UNAVAILABLE

if TYPE_CHECKING:
    from protocol.postgres.pool import Pool

log = logging.getLogger("cleancut.service")

AROUND_PROMOTION: Final = """
SELECT pg_read_binary_file('pg_wal/' || file_name, file_offset - before, 512, true),
  (lsn - '0/0')::bigint - before, (lsn - '0/0')::bigint, current_setting('wal_block_size')::integer
FROM pg_last_wal_replay_lsn() AS lsn, pg_walfile_name_offset(lsn), least(file_offset, 256) AS before
WHERE lsn = pg_last_wal_receive_lsn()"""
"""The arguments of `follows_shutdown`, if this server process has replayed a stream to its end."""
RECORD_HEADER: Final = struct.Struct("<8xQBB6x")
"""The position of the previous record, the record's type, and its resource manager."""
SHUTDOWN_CHECKPOINT: Final = (0x00, 0)
END_OF_RECOVERY: Final = (0x90, 0)
_PAGE_HEADER_BYTES: Final = 24


def was_switched_over(pool: Pool) -> bool:
    """Whether this server was promoted directly after it had received its primary's shutdown. Blocks."""
    try:
        rows = pool.run(AROUND_PROMOTION)
    except StoreError as error:
        if error.errno_name == SERVER_UNAVAILABLE:
            raise
        log.warning("cannot read the WAL, which may show that the promotion lost nothing: %s", error)
        return False
    return bool(rows) and follows_shutdown(*rows[0])


def follows_shutdown(wal: bytes | None, start: int, promoted_at: int, page_bytes: int) -> bool:
    """Whether the record before a promotion is a shutdown checkpoint. `wal` begins at the position `start`."""
    if wal is None:
        return False  # The server has recycled the file.
    position = promoted_at
    for expected in (END_OF_RECOVERY, SHUTDOWN_CHECKPOINT):
        if position < start:
            return False
        # A page header may interrupt a record.
        record = bytes(
            wal[at - start] for at in range(position, start + len(wal)) if at % page_bytes >= _PAGE_HEADER_BYTES
        )
        if len(record) < RECORD_HEADER.size:
            return False
        position, record_type, manager = RECORD_HEADER.unpack_from(record)
        if (record_type, manager) != expected:
            return False
    return True
