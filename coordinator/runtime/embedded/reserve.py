"""A ballast file that reserves disk space for a few ledger entries.

The store shares its disk with the ledger, and deleting epochs to free a full disk first requires a ledger entry.
"""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Final

from protocol.limits import KIB

if TYPE_CHECKING:
    from pathlib import Path

log = logging.getLogger("cleancut.service")

_NAME: Final = "reserve"
_BYTES: Final = 128 * KIB
_BLOCK: Final = 4 * KIB


def make(data_dir: Path) -> None:
    """Create or refill the reserve. Blocks."""
    path = data_dir / _NAME
    try:
        if not path.exists() or path.stat().st_size < _BYTES:
            path.touch(mode=0o600)
            with path.open("ab") as file:
                file.write(os.urandom(_BYTES - file.tell()))  # a file system may compress zeros
    except OSError as error:
        log.warning("%s cannot be written, so `cleancut store gc` may fail on a full disk: %s", path, error)


def release_block(data_dir: Path) -> None:
    """Free just one block, since blocked logs would consume any surplus. Half is kept for `release`. Blocks."""
    path = data_dir / _NAME
    if path.exists() and (size := path.stat().st_size) > _BYTES // 2:
        os.truncate(path, size - _BLOCK)


def release(data_dir: Path) -> None:
    """Free the entire reserve. Blocks."""
    (data_dir / _NAME).unlink(missing_ok=True)
