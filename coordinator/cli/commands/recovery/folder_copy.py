"""Takes a crash-consistent copy of a program's folder for ``cleancut check``. The program may be running."""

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
    from coordinator.cli.sources.folder_mode import FolderSource

_COPIES_MAX: Final = 20
_OWN: Final = {names.DESCRIPTION_NAME, names.SECRET_NAME, names.KEYRING_NAME, names.LOCAL_NAME, names.COORDINATOR_NAME}
"""Cleancut's entries other than the store. The rest are the user's files, which are not copied."""


def copy_of(original: FolderSource) -> Path | None:
    """Return a temporary copy that lasts until the command exits.

    Returns None if the store or logs are outside the folder, because starting the copy would write to them.

    Raises:
        Failure: The program commits epochs faster than they are copied.
    """
    import tempfile

    from coordinator.runtime.disasters.backup_files import FileBackup, files_of

    folder = original.path
    root = Path(click.get_current_context().with_resource(tempfile.TemporaryDirectory(prefix="cleancut-check-")))
    copy = files_of(root, 1)
    store = root / names.STORE_NAME
    ledger = folder / names.COORDINATOR_NAME
    others = [path for path in folder.iterdir() if path.name not in _OWN]

    def written() -> set[tuple[str, int, int]]:
        return {
            (entry.name, entry.inode(), entry.stat().st_size) for entry in os.scandir(ledger) if "journal" in entry.name
        }

    def left_out(directory: str, entries: list[str]) -> list[str]:
        return [name for name in entries if Path(directory, name) in others or Path(directory, name).is_socket()]

    if "local" in names.read_description("--dir", folder) or not (folder / names.STORE_NAME).is_dir():
        return None
    # The copy is consistent if nothing was appended to the coordinator's ledger while it was taken.
    for _ in range(_COPIES_MAX):
        before = written()
        try:
            shutil.copytree(folder / names.STORE_NAME, store, copy_function=_copy_once, dirs_exist_ok=True)
        except shutil.Error as error:
            # A file that is missing in the copy could make an older epoch look like the newest.
            for source, _, why in (failure for failure in error.args[0] if os.path.exists(failure[0])):
                raise Failure(
                    Exit.FAILED, f"{source} cannot be copied: {why}", "set TMPDIR to copy elsewhere"
                ) from None
        if original.runs:
            FileBackup(folder, root, None, others).copy()
        else:
            # A backup opens SQLite files, which would leave a write-ahead log in the folder.
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(folder, copy, ignore=left_out)
        if written() == before:
            store.rename(copy / names.STORE_NAME)
            return copy if copy in Path(names.read_description("--dir", copy)["store"]).parents else None
    raise Failure(Exit.FAILED, f"{folder} changes faster than it can be copied", "specify an epoch, such as `latest`")


def _copy_once(source: str, target: str) -> None:
    with suppress(FileNotFoundError):  # retention has removed it
        if not os.path.exists(target) or os.stat(source).st_mtime_ns != os.stat(target).st_mtime_ns:
            shutil.copy2(source, target)
