"""Deduplicates warnings that would otherwise be logged on every turn."""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import Final

from protocol.errors import ABOUT_PROGRAM

log: Final = logging.getLogger("cleancut.participant")


@lru_cache(1024)
def warn_once(text: str, about: object = None) -> None:
    """Log a warning, unless this process has logged it about the same thing, such as a class or a field."""
    log.warning("%s", text, extra=ABOUT_PROGRAM)
