"""Copies the folder of a program that runs alone, as a crash could have left it. The program may be running."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.exits import Exit, Failure
from protocol.system import folder as names

if TYPE_CHECKING:
    from coordinator.cli.sources.folder_mode import OneFolder

_COPIES_MAX: Final = 20
_OWN: Final = {names.DESCRIPTION_NAME, names.SECRET_NAME, names.KEYRING_NAME, names.LOCAL_NAME, names.COORDINATOR_NAME}
"""Beside the store. The folder may also have the program's own files."""


def copy_of(original: OneFolder) -> Path | None:
    """A copy that lasts until the command ends. None: a part lies elsewhere, so a start on the copy would write there.

    Raises:
        Failure: The program commits epochs faster than they are copied.
    """
    import tempfile

    from coordinator.runtime.disasters.backup_files import FileBackup, files_of

    folder = original.path
    root = Path(click.get_current_context().with_resource(tempfile.TemporaryDirectory(prefix="cleancut-check-")))
    copy, store, ledger = files_of(root, 1), root / names.STORE_NAME, folder / names.COORDINATOR_NAME
    others = [each for each in folder.iterdir() if each.name not in _OWN]

    def written() -> set[tuple[str, int, int]]:
        return {(each.name, each.inode(), each.stat().st_size) for each in os.scandir(ledger) if "journal" in each.name}

    def left_out(at: str, found: list[str]) -> list[str]:
        return [name for name in found if Path(at, name) in others or Path(at, name).is_socket()]

    if "local" in names.read_description("--dir", folder) or not (folder / names.STORE_NAME).is_dir():
        return None
    # Store, logs and ledger belong together if the ledger has had no entry while they were copied.
    for _ in range(_COPIES_MAX):
        before = written()
        try:
            shutil.copytree(folder / names.STORE_NAME, store, copy_function=_copy_once, dirs_exist_ok=True)
        except shutil.Error as error:
            # A file that is missing in the copy could make an older epoch look like the newest.
            for source, _, why in (each for each in error.args[0] if os.path.exists(each[0])):
                raise Failure(Exit.FAILED, f"{source} cannot be copied: {why}", "TMPDIR names another place") from None
        if original.runs:
            FileBackup(folder, root, None, others).copy()
        else:
            # A backup opens SQLite files, which would leave a write-ahead log in the folder.
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(folder, copy, ignore=left_out)
        if written() == before:
            store.rename(copy / names.STORE_NAME)
            return copy if copy in Path(names.read_description("--dir", copy)["store"]).parents else None
    raise Failure(Exit.FAILED, f"{folder} changes faster than it can be copied", "name an epoch, such as `latest`")


def _copy_once(source: str, target: str) -> None:
    with suppress(FileNotFoundError):  # retention has removed it
        if not os.path.exists(target) or os.stat(source).st_mtime_ns != os.stat(target).st_mtime_ns:
            shutil.copy2(source, target)
