"""Describes the program that ran last in a folder, so that a restore can be checked while it is stopped."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.restore.plan import AgentCode
from protocol.system.files import write_durably
from protocol.system.folder import COORDINATOR_NAME
from protocol.system.reading import read_large

if TYPE_CHECKING:
    from pathlib import Path

PROGRAM_NAME: Final = "program.json"
"""A worker of a database keeps it beside its log."""


class LastProgram(msgspec.Struct, frozen=True, kw_only=True):
    """What commands need to know of a program's code."""

    codes: tuple[AgentCode, ...]
    here: dict[str, str]
    """Agent -> participant."""
    hosts: tuple[str, ...] = ()
    """The kinds of on-demand agents that it hosts."""
    history: dict[str, bool] = {}
    """Kind -> whether it has a history. Kinds that redact theirs are missing, since only their code can do that."""
    allow_lost_input: bool = False
    """Recorded only in folder mode."""
    used_kinds: tuple[str, ...] | None = None
    """In folder mode: the kinds whose agents may have done anything, under this program or an earlier one."""

    @property
    def kinds(self) -> frozenset[str]:
        """The kinds that it hosts or has named agents of."""
        return frozenset({*self.hosts, *(agent.partition("/")[0] for agent in self.here)})

    @property
    def used(self) -> frozenset[str]:
        """`used_kinds`, or all kinds if they were not recorded."""
        return self.kinds if self.used_kinds is None else frozenset(self.used_kinds)


def read_last_program(folder: Path) -> LastProgram | None:
    """Read the description. Returns None if it is missing or unreadable; the next start rewrites it."""
    try:
        return msgspec.json.decode(read_large(folder / COORDINATOR_NAME / PROGRAM_NAME), type=LastProgram)
    except OSError, msgspec.MsgspecError, UnicodeError, RecursionError:
        return None


def write_last_program(folder: Path, program: LastProgram) -> None:
    """Keep the description, if it has changed. Raises `OSError`."""
    if program != read_last_program(folder):
        write_durably(folder / COORDINATOR_NAME / PROGRAM_NAME, msgspec.json.encode(program))
