"""Locks a program's data folder for this process, and initializes it if it is new."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.persistence.history import redactor_of
from participant.runtime.lifecycle.folder_mode.start_checks import check_folder
from protocol.errors import ConfigError
from protocol.restore.last_program import LastProgram, read_last_program, write_last_program
from protocol.system.folder import COORDINATOR_NAME, STORE_NAME, FolderLock, how_to_grow, initialize_folder
from protocol.system.fsync import sync

if TYPE_CHECKING:
    from pathlib import Path

    from participant.config import ParticipantConfig
    from participant.runtime.lifecycle.folder_mode.settings import NamedFolder
    from participant.runtime.shared.program import Program

_WEB_WORKERS: Final = "A process that only talks to the agents, as a web worker does, needs only Client(folder=...)"
_DYING_SECONDS: Final = 0.5
"""A process that was just killed keeps its lock until the system has freed its memory."""
_POLL_SECONDS: Final = 0.01


class FolderInUse(ConfigError):
    """Another process has the folder's lock."""


async def lock(folder: NamedFolder) -> FolderLock:
    """Take the folder's lock.

    Raises:
        FolderInUse: Another process has it.
        OSError: The folder cannot be used.
    """
    folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    wanted = FolderLock(folder.path)
    for _ in range(round(_DYING_SECONDS / _POLL_SECONDS)):
        if wanted.acquire():
            return wanted
        await asyncio.sleep(_POLL_SECONDS)
    advice = how_to_grow(folder.path) if folder.alone else "give each further participant a name of its own with id="
    raise FolderInUse("folder", f"{folder.path} is in use by {wanted.holder}: stop it first; {advice}. {_WEB_WORKERS}")


def set_up(folder: NamedFolder, config: ParticipantConfig, program: Program) -> frozenset[str]:
    """Create the files of a single-process program. Safe to repeat after a crash. Blocks.

    Returns:
        The kinds that earlier programs may have used.

    Raises:
        ConfigError: The folder is not this program's.
        OSError: The folder cannot be used.
    """
    path = folder.path
    described = folder.read()
    if "grown_into" in described:
        raise ConfigError(
            "folder",
            f"{path} was converted to a cluster; use folder={described['grown_into']!r}, or steps would run twice",
        )
    for setting, key, value in (("cluster", "cluster", config.cluster), ("id", "participant", config.id)):
        if described and described.get(key) != value:
            raise ConfigError(
                setting, f"{path} belongs to {key} {described.get(key)}, not {value}; {how_to_grow(path)}"
            )
    current = describe_program(program, config.id)
    check_folder(path, config, current)
    if not described:
        initialize_folder(path, config.cluster, config.id)
    for name in (STORE_NAME, COORDINATOR_NAME):
        (path / name).mkdir(mode=0o700, exist_ok=True)
    sync(path)
    used = (read_last_program(path) or current).used if described else frozenset()
    # A crash records nothing, so all of the program's kinds count as used until it stops.
    write_last_program(
        path, replace(current, allow_lost_input=config.allow_lost_input, used_kinds=tuple(sorted(used | current.kinds)))
    )
    return used


def record_used_kinds(path: Path, kinds: frozenset[str]) -> None:
    """Record which kinds were really used, so that the next program may replace the others. Blocks."""
    if (last := read_last_program(path)) is not None:
        with suppress(OSError):  # all kinds then count as used
            write_last_program(path, replace(last, used_kinds=tuple(sorted(kinds))))


def describe_program(program: Program, participant: str) -> LastProgram:
    """Describe the program's code and agents for CLI commands that run while it is stopped."""
    codes = tuple(cls.__cleancut_code__() for cls in program.classes)
    history = {cls.kind: True for cls in program.classes}
    for cls in program.classes:  # several classes may have one kind
        if redactor_of(cls) is not None:
            history.pop(cls.kind, None)
        elif cls.__cleancut_history__ is False:
            history[cls.kind] = False
    here = dict.fromkeys(program.declared, participant)
    return LastProgram(codes=codes, here=here, hosts=program.hosted, history=history)
