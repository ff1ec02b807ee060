"""Remembers the command line, so that commands suggested in hints can be pasted and run."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

from protocol.advice import shell_words, with_location

ARGUMENTS: Final[ContextVar[tuple[str, ...]]] = ContextVar("arguments", default=())
CONNECTION_FLAGS: Final[ContextVar[tuple[str, ...]]] = ContextVar("place", default=())
"""The flags that locate the cluster. Environment variables are omitted, because the next command inherits them."""


def with_connection_flags(text: object) -> str:
    """Add this invocation's connection flags to each command quoted in `text`."""
    return with_location(str(text), CONNECTION_FLAGS.get())


def without_passwords(text: str) -> str:
    """Remove passwords from database URLs that were given as arguments and are quoted in `text`."""
    from protocol.postgres_url import has_secrets, names_table, without_secrets

    values = (argument.partition("=")[2] if argument.startswith("--") else argument for argument in ARGUMENTS.get())
    for url in filter(has_secrets, filter(names_table, values)):
        text = text.replace(url, without_secrets(url))
    return text


def command_with(**options: object) -> str:
    """Return the current command line with the given options added or replaced."""
    words = iter(ARGUMENTS.get())
    flags = {f"--{name}": str(value) for name, value in options.items()}
    kept = []
    rest = []
    for word in words:
        if word == "--":
            rest = [word, *words]
        elif word in flags:
            next(words, None)
        elif word.partition("=")[0] not in flags:
            kept += word.split("=", 1) if word.startswith("--database=") else [word]
    return shell_words(["cleancut", *kept, *(part for pair in flags.items() for part in pair), *rest])
