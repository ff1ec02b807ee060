"""What the user has typed, so that the commands which are printed run as they stand."""

from __future__ import annotations

import shlex
from contextvars import ContextVar
from typing import Final

from protocol.advice import with_place

ARGUMENTS: Final[ContextVar[tuple[str, ...]]] = ContextVar("arguments", default=())
PLACE: Final[ContextVar[tuple[str, ...]]] = ContextVar("place", default=())
"""The options that say where the program or cluster is. What the environment says holds for the next command, too."""


def runnable(text: object) -> str:
    """A message whose commands lead to the same place as this one."""
    return with_place(str(text), PLACE.get())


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
            kept.append(word)
    return shlex.join(["cleancut", *kept, *(each for pair in flags.items() for each in pair), *rest])
