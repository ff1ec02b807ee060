"""Persists the leader's event timestamps (`coordinator.leader.ages`) for the next process on this machine.

The timestamps are machine uptimes. A reboot invalidates them, so the file needs no fsync. A missing or corrupt file
counts as empty.
"""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.system.reading import SMALL_BYTES_MAX, read_small
from protocol.system.uptime import boot_id

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

log = logging.getLogger("cleancut.driver")

AGES_NAME: Final = "ages.json"


class _SavedAges(msgspec.Struct, kw_only=True):
    boot: str
    """The machine's boot id (`protocol.system.uptime`)."""
    since: dict[str, int]


class AgesFile:
    """The file in a coordinator's data folder."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / AGES_NAME

    def read(self) -> dict[str, int]:
        """Return the timestamps that earlier processes saved since the last reboot. Blocks."""
        try:
            saved = msgspec.json.decode(read_small(self._path), type=_SavedAges)
        except FileNotFoundError:
            return {}
        except (OSError, msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            log.warning(
                "%s cannot be read (%s): until the next epoch, the age of timers is taken from wall clocks",
                self._path,
                error,
            )
            return {}
        return saved.since if saved.boot and saved.boot == boot_id() else {}

    def write(self, since: Mapping[str, int]) -> None:
        """Replace the saved timestamps. Blocks."""
        data = msgspec.json.encode(_SavedAges(boot=boot_id(), since=dict(since)))
        try:
            # Overwrite in place: a rename or truncation makes ext4 flush the file, which delays the epoch's writes.
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb", buffering=0) as file:
                size = os.fstat(file.fileno()).st_size
                data = data.ljust(size if size <= SMALL_BYTES_MAX else file.truncate(0))
                while data:
                    data = data[file.write(data) :]
        except OSError as error:
            log.warning("%s cannot be written: %s", self._path, error)
