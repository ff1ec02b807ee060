"""Refuses to start a program on a folder in which its agents would lose their state or repeat their steps.

The checks run before the program is recorded in the folder, so a second start is refused too.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from participant.runtime.shared.program import RENAMED_KIND_REMEDY
from protocol import checks
from protocol.errors import ConfigError
from protocol.restore.last_program import LastProgram, read_last_program
from protocol.system.folder import DESCRIPTION_NAME, LOCAL_NAME, ORIGINAL_NAME, UNUSED_NAME, local_root
from protocol.system.original import is_proven_copy

if TYPE_CHECKING:
    from pathlib import Path

    from participant.config import ParticipantConfig


def check_folder(folder: Path, config: ParticipantConfig, program: LastProgram) -> None:
    """Raise `ConfigError` with the cause and the remedy. Blocks."""
    _refuse_forgotten_database(folder)
    _refuse_copy(folder, local_root(folder / LOCAL_NAME, config.cluster) / config.id)
    _refuse_renamed_kind(folder, config, program)


def _refuse_forgotten_database(folder: Path) -> None:
    marker = folder / UNUSED_NAME
    if marker.exists() and not (folder / DESCRIPTION_NAME).exists():
        raise ConfigError(
            "CLEANCUT_DATABASE",
            checks.FORGOTTEN_DATABASE.describe(
                f"is not in use, but was when this program last ran, so its agents would start empty in {folder}. "
                f"Set it again. To start empty, delete {marker}"
            ),
        )


def _refuse_copy(folder: Path, local: Path) -> None:
    if is_proven_copy(local):
        raise ConfigError(
            "folder",
            checks.COPIED_FOLDER.describe(
                f"{folder} is a copy, such as a backup, and would repeat the steps that its original has done since. "
                f"Run `cleancut recover --dir {shlex.quote(str(folder))}`, which holds unknown steps until you have "
                f"checked them. If the folder was only moved, or a script has run chown or chmod on it, delete "
                f"{local / ORIGINAL_NAME} before the start"
            ),
        )


def _refuse_renamed_kind(folder: Path, config: ParticipantConfig, program: LastProgram) -> None:
    last = read_last_program(folder)
    if last is None:
        return
    # The rule of `coordinator.leader.renamed_kinds`, for a program that always has the same id.
    removed = (last.kinds & last.used) - program.kinds
    added = program.kinds.difference(last.kinds, last.used, config.new_kinds)
    if removed and added:
        raise ConfigError(
            "folder",
            checks.RENAMED_KIND.describe(
                f"the last program in {folder} had the kind {min(removed)}. This one has {min(added)} instead, whose "
                f"agents would start empty. {RENAMED_KIND_REMEDY}"
            ),
        )
