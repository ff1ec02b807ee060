"""Lists the processes that have used a participant's folder, to notice an older copy of it, such as a restored backup.

Each process writes its boot id here before it registers. The coordinators know the last process that has registered. If
that one is not in the list, it used another folder, and the logs here do not have what it did.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from participant.runtime.persistence.disk.folder import LocalFolder

FILE: Final = "processes.json"
KEPT: Final = 1_000
"""So many processes are kept. If one starts every second while no coordinator answers, that is enough for a quarter of
an hour."""
NOTED: Final = ".noted"
"""Ends the boot ids of processes that write this list. Older versions do not write it, so it need not have their
processes."""


class FolderProcesses:
    """The list of one folder."""

    def __init__(self, folder: LocalFolder, boot_id: str) -> None:
        self._folder = folder
        self._boot_id = boot_id
        self._known: list[str] | None = None
        """None: the folder has no list. It is new, or only older versions have used it."""

    def begin(self) -> None:
        """Add this process to the list. Blocks.

        Raises:
            StoreError: The disk does not work.
        """
        data = self._folder.get(FILE)
        if data is not None:
            try:
                self._known = msgspec.json.decode(data, type=list[str])
            except (msgspec.MsgspecError, UnicodeDecodeError):
                self._known = None
        self.add(self._boot_id)

    def add(self, boot_id: str) -> None:
        """Add a process: the logs here have what it did, or their gap was dealt with. Blocks, and raises as `begin`."""
        known = [*(self._known or ()), boot_id][-KEPT:]
        self._folder.replace(FILE, msgspec.json.encode(known))
        if self._known is not None:
            self._known = known

    def has(self, boot_id: str) -> bool:
        """Whether an earlier process has used this folder, or the one that it is a copy of."""
        return boot_id in (self._known or ())

    def missed(self, boot_id: str) -> bool:
        """Whether the process that had registered before this one has used another folder, as far as the list can tell."""
        known = self._known
        return boot_id.endswith(NOTED) and known is not None and len(known) < KEPT and boot_id not in known
