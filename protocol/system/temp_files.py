"""Cleans up the temporary files that killed processes have left in a folder."""

from __future__ import annotations

import logging
import time  # noqa: TID251 - the file system's times are those of the wall clock
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

log = logging.getLogger("cleancut.disk")

_OLD_SECONDS: Final = 24 * 3_600
"""A younger one may belong to a process that runs, perhaps on a host with another clock."""


def remove_old(drafts: Iterable[Path]) -> None:
    """Delete stale temporary files. A failure is only logged, since it must not prevent startup."""
    for draft in drafts:
        try:
            if draft.stat().st_mtime < time.time() - _OLD_SECONDS:
                draft.unlink()
        except FileNotFoundError:
            continue  # its writer has finished
        except OSError as error:
            log.warning("cannot delete a temporary file: %s", error)
