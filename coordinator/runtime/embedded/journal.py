"""The embedded coordinator's ledger in one file: a dump, then the commands since.

The file has the format of Raft's journal, which survives a power loss and notices damage.
"""

from __future__ import annotations

import secrets
import shlex
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from coordinator.ledger import Ledger, MarkLostCommand, encode_command
from coordinator.ledger.results import understood
from coordinator.runtime.raft.journal import JOURNAL_NAME, CorruptJournal, DurableJournal, FilesToRead
from protocol.control.embedded import COORDINATOR_ID
from protocol.errors import ObjectCorrupt
from protocol.system.disk_space import DiskSpace
from protocol.system.files import FolderFiles
from protocol.system.folder import COORDINATOR_NAME, LOCAL_NAME

if TYPE_CHECKING:
    from pathlib import Path

COMMANDS_MAX: Final = 256
"""Compact the file after this many commands, to bound the replay at startup."""
_POLL_SECONDS: Final = 0.02


class LedgerJournal:
    """Loads and persists a folder's ledger. Sessions of the previous process are marked as lost. Blocks.

    Args:
        folder: The program's folder.
        cluster: The cluster's name.
        writable: False: the file stays as it is.
        compacts: False: commands are only added, which takes little room.
        space: Lets writes wait on a full disk; None: they fail.

    Raises:
        ObjectCorrupt: The file is damaged or gone.
        UnsupportedVersion: A newer build wrote it.
    """

    def __init__(
        self, folder: Path, cluster: str, *, writable: bool, compacts: bool = True, space: DiskSpace | None = None
    ) -> None:
        self._space = space or DiskSpace()
        self._thread = ThreadPoolExecutor(1, "cleancut-journal")
        self._compacts = compacts
        self._files = (FolderFiles if writable else FilesToRead)(folder / COORDINATOR_NAME, self._space)
        where = str(folder / COORDINATOR_NAME / JOURNAL_NAME)
        try:
            self._journal = DurableJournal(self._files, _identity(cluster), where)
        except CorruptJournal as error:
            raise ObjectCorrupt(
                "open", where, f"it is damaged at byte {error.offset}; {recovery_hint(folder)}"
            ) from None
        if self._journal.is_new and (folder / LOCAL_NAME).exists():
            raise ObjectCorrupt("open", where, f"it is missing, and a program has run here; {recovery_hint(folder)}")
        self.ledger = Ledger(cluster)
        if len(self._journal):
            self.ledger.load(self._journal[0][0].decode())
        for command, _, _ in self._journal[1:]:
            understood(self.ledger.apply(command.decode()))
        for record in self.ledger.participants.all():
            if record.live:
                self._end_session(record.session)

    def _end_session(self, session: int) -> None:
        client = f"{COORDINATOR_ID}.{secrets.token_hex(8)}"
        command = MarkLostCommand(
            id=(client, 1), term=self.ledger.state.term, session=session, cause="its process has ended"
        )
        entry = encode_command(command, at=time.time_ns())
        self._add(entry)  # written with the next command
        self.ledger.apply(entry)

    def keep(self, entry: str) -> Future[bool] | None:
        """Make a command durable that `ledger` is about to apply.

        Returns:
            None once it is durable. If the disk is full: the pending write, which must finish before the next call.

        Raises:
            StoreError: The disk has failed.
        """
        self._add(entry)
        write = self._thread.submit(self._journal.sync)
        while not wait([write], _POLL_SECONDS).done:
            if self._space.wait_reason:
                return write
        write.result()
        return None

    def _add(self, entry: str) -> None:
        if not len(self._journal) or (self._compacts and len(self._journal) > COMMANDS_MAX):
            self._journal.start_with([(self.ledger.dump().encode(), 1, 0)])
        self._journal.add(entry.encode(), len(self._journal) + 1, 0)

    def close(self) -> None:
        """Close the file."""
        self._space.may_wait = False
        self._thread.shutdown()
        self._files.close()


def replace_ledger(folder: Path, ledger: Ledger) -> None:
    """Replace the folder's ledger, keeping the old file beside it. The caller must hold the folder's lock."""
    with closing(FolderFiles.made(folder / COORDINATOR_NAME)) as files:
        with suppress(FileNotFoundError):
            path = folder / COORDINATOR_NAME / JOURNAL_NAME
            path.rename(path.with_suffix(f".before-{ledger.state.term}"))
        journal = DurableJournal(files, _identity(ledger.state.cluster))
        journal.start_with([(ledger.dump().encode(), 1, 0)])
        journal.sync()


def recovery_hint(folder: Path) -> str:
    """Return the hint for a ledger that is lost, damaged or outdated."""
    return f"rebuild the ledger from the store: cleancut recover --dir {shlex.quote(str(folder))}"


def _identity(cluster: str) -> dict[str, object]:
    return {"cluster": cluster, "coordinator": COORDINATOR_ID, "members": [COORDINATOR_ID]}
