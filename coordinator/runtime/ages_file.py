"""The leader's notes of when things happened (`coordinator.leader.ages`), for the next process on this machine.

They hold the machine's uptime. So they are worth nothing once it was started again, and nothing has to be synced to the disk. If the
file is lost or damaged, there are no notes.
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


class _Kept(msgspec.Struct, kw_only=True):
    boot: str
    """Of the machine (`protocol.system.uptime`)."""
    since: dict[str, int]


class AgesFile:
    """The file in a coordinator's data folder."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / AGES_NAME

    def read(self) -> dict[str, int]:
        """The notes of earlier processes since the machine's last start. Blocks."""
        try:
            kept = msgspec.json.decode(read_small(self._path), type=_Kept)
        except FileNotFoundError:
            return {}
        except (OSError, msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            log.warning(
                "%s cannot be read (%s): until the next epoch, the age of timers is taken from wall clocks",
                self._path,
                error,
            )
            return {}
        return kept.since if kept.boot and kept.boot == boot_id() else {}

    def write(self, since: Mapping[str, int]) -> None:
        """Keep these in place of what is there. Blocks."""
        data = msgspec.json.encode(_Kept(boot=boot_id(), since=dict(since)))
        try:
            # One write in place. A rename or a truncation makes ext4 flush the file, in the way of the epoch's own writes.
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb", buffering=0) as file:
                size = os.fstat(file.fileno()).st_size
                data = data.ljust(size if size <= SMALL_BYTES_MAX else file.truncate(0))
                while data:
                    data = data[file.write(data) :]
        except OSError as error:
            log.warning("%s cannot be written: %s", self._path, error)
