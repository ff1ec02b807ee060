"""What the user has typed, so that the commands which are printed run as they stand."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

from protocol.advice import shell_words, with_place

ARGUMENTS: Final[ContextVar[tuple[str, ...]]] = ContextVar("arguments", default=())
PLACE: Final[ContextVar[tuple[str, ...]]] = ContextVar("place", default=())
"""The options that say where the program or cluster is. What the environment says holds for the next command, too."""


def runnable(text: object) -> str:
    """A message whose commands lead to the same place as this one."""
    return with_place(str(text), PLACE.get())


def without_passwords(text: str) -> str:
    """A message may quote a database's URL that was typed in the wrong place."""
    from protocol.postgres_url import names_table, without_secrets

    values = (each.partition("=")[2] if each.startswith("--") else each for each in ARGUMENTS.get())
    for url in filter(names_table, values):
        text = text.replace(url, without_secrets(url))
    return text


def again(**options: object) -> str:
    """This command, with other values for some options."""
    words, flags = iter(ARGUMENTS.get()), {f"--{name}": str(value) for name, value in options.items()}
    kept, rest = [], []
    for word in words:
        if word == "--":
            rest = [word, *words]
        elif word in flags:
            next(words, None)
        elif word.partition("=")[0] not in flags:
            kept += word.split("=", 1) if word.startswith("--database=") else [word]
    return shell_words(["cleancut", *kept, *(each for pair in flags.items() for each in pair), *rest])
