"""One number for all that a version of Cleancut stores. Each store, folder and log in a database has it.

A version reads all lower numbers, and refuses a higher one before it writes anything. Raise it when a release stores anything that the
one before would read wrongly, also if that is only a new field.
"""

from __future__ import annotations

from typing import Final

DATA_FORMAT: Final = 5
UNIFIED_FORMAT_MIN: Final = 4
"""The first number that covers all data. Earlier versions wrote 1, or 2 in an encrypted store."""


def too_new(where: object, found: int) -> str:
    """The sentence with which data of a higher number is refused."""
    return (
        f"{where} has format {found}, and this version of Cleancut reads up to {DATA_FORMAT}: install the version that has "
        "written it, or a later one"
    )
