"""Words the commands that messages suggest, so that users can paste them: with ``--dir``, or an extra's packages."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from typing import Final

EXTRAS: Final = {
    "redis": ("redis>=6",),
    "postgres": ("psycopg[binary]>=3.3.6",),
    "parquet": ("pyarrow>=26",),
    "s3": ("obstore>=0.12",),
    "gcs": ("obstore>=0.12",),
    "azure": ("obstore>=0.12",),
    "hdfs": ("hdfs-native>=0.14.7",),
    "kafka": ("confluent-kafka>=2.16.2",),
    "avro": ("fastavro>=1.15",),
    "dask": ("distributed>=2026.3",),
    "opentelemetry": ("opentelemetry-api>=1.30,<2",),
    "langgraph": ("langgraph>=1.2.4,<2",),
    "pydantic-ai": ("pydantic-ai-slim>=2.68,<3",),
    "openai-agents": ("openai-agents>=0.24,<0.33",),
    "a2a": ("a2a-sdk[http-server]>=1.4.1,<2",),
    "ag-ui": ("ag-ui-protocol>=1,<2", "starlette>=0.46"),
    "ai-sdk": ("starlette>=0.46",),
}
"""The requirements of each extra. A test compares them with pyproject.toml."""
LOCATION_COMMANDS: Final = (
    *("agent", "audit", "dead-letters", "doctor", "epoch", "events", "keys list", "participants", "policy"),
    *("questions", "rules", "status", "store check", "store gc", "store usage", "task", "turns", "timers", "ui"),
    "files list",
    "steps",
)
"""The commands that accept ``--dir`` and the other location options."""
_WORD: Final = r"""(?:'[^']*'|"[^"]*"|[^`'" ])+"""
_COMMAND: Final = rf"`(cleancut (?:{'|'.join(LOCATION_COMMANDS)})(?: (?!-- ){_WORD})*+)((?: {_WORD})*)`"
_FREE_TEXT: Final = frozenset(("--label", "--prefix", "--search", "--task"))
"""Options whose values are never connection strings, even if they look like one."""
_COMPLETE: Final = frozenset(("--dir", "--database", "--coordinators", "--local", "--store", "--help"))


def shell_words(words: Sequence[str]) -> str:
    """Quote and join arguments for a shell.

    A database URL with a password is replaced by an environment variable that holds it. If there is none, the password
    is removed.
    """
    from protocol.postgres_url import has_secrets, names_table, without_secrets

    def quoted(previous: str, word: str) -> str:
        if previous in _FREE_TEXT:
            return shlex.quote(word)
        bare = word.strip().strip("'\"")
        if not (names_table(bare) and has_secrets(bare)):
            return shlex.quote(word)
        name = min((name for name, value in os.environ.items() if value == word and name.isidentifier()), default="")
        return f'"${name}"' if name else shlex.quote(without_secrets(bare))

    return " ".join(map(quoted, ("", *words), words, strict=False))


def with_location(text: str, options: Sequence[str]) -> str:
    """Insert the location options into every backticked command in the text that needs them."""

    def placed(command: re.Match[str]) -> str:
        if not _COMPLETE.isdisjoint(command[1].split()):
            return command[0]
        return f"`{command[1]} {shell_words(options)}{command[2]}`"

    return re.sub(_COMMAND, placed, text) if options and "`cleancut " in text else text


def install_command(extra: str) -> str:
    """Return the command that installs what an extra needs.

    It names the extra's packages and never Cleancut itself, because that name on PyPI is not ours.
    """
    return shlex.join(["pip", "install", *EXTRAS[extra]])
