"""Makes the commands in a message run as they stand. Messages write them in backticks, without saying where the program is."""

from __future__ import annotations

import os
import re
import shlex
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

PLACED: Final = (
    *("agent", "audit", "dead-letters", "doctor", "effects", "epoch", "events", "keys list", "participants", "policy"),
    *("questions", "rules", "status", "store check", "store gc", "store usage", "task", "timers", "ui"),
    "files list",
    "steps",
)
"""The commands that take ``--dir`` and its like."""
_WORD: Final = r"""(?:'[^']*'|"[^"]*"|[^`'" ])+"""
_COMMAND: Final = rf"`(cleancut (?:{'|'.join(PLACED)})(?: (?!-- ){_WORD})*+)((?: {_WORD})*)`"
_COMPLETE: Final = frozenset(("--dir", "--database", "--coordinators", "--local", "--store", "--help"))


def shell_words(words: Sequence[str]) -> str:
    """The words for a shell. A database's URL with a password becomes a variable that has it, or else loses the password."""
    from protocol.postgres_url import names_table, without_secrets

    def quoted(word: str) -> str:
        if not names_table(bare := word.strip().strip("'\"")) or without_secrets(bare) == bare:
            return shlex.quote(word)
        name = min((name for name, value in os.environ.items() if value == word and name.isidentifier()), default="")
        return f'"${name}"' if name else shlex.quote(without_secrets(bare))

    return " ".join(map(quoted, words))


def with_place(text: str, options: Sequence[str]) -> str:
    """The text with these options in each of its commands that needs them."""

    def placed(command: re.Match[str]) -> str:
        if not _COMPLETE.isdisjoint(command[1].split()):
            return command[0]
        return f"`{command[1]} {shell_words(options)}{command[2]}`"

    return re.sub(_COMMAND, placed, text) if options and "`cleancut " in text else text
