"""The format version of all stored data. Every store, folder and database log records it.

A version reads all lower numbers, and refuses a higher one before it writes anything. Raise it when a release stores
anything that the one before would read wrongly, also if that is only a new field.
"""

from __future__ import annotations

from typing import Final

DATA_FORMAT: Final = 8
UNIFIED_FORMAT_MIN: Final = 4
"""The first number that covers all data. Earlier versions wrote 1, or 2 in an encrypted store."""


def too_new(where: object, found: int) -> str:
    """Return the error message for data in a newer format."""
    return (
        f"{where} has format {found}, and this version of Cleancut reads up to {DATA_FORMAT}: install the "
        "version that has "
        "written it, or a later one"
    )
