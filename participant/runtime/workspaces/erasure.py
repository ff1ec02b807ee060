"""Finds and deletes a forgotten agent's workspace folders, for ``cleancut agent erase``.

A path pattern alone proves nothing: it may lead to a person's folder, or to another agent's. A folder is deleted only
if its note says that this agent had it to itself, and found it empty.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import stat
from typing import TYPE_CHECKING

from participant.runtime.workspaces.claims import claim
from participant.runtime.workspaces.note import FORGOTTEN, read_any_note, remove_note
from protocol.errors import ConfigError
from protocol.system.fsync import sync
from protocol.trees.nodes import EMPTY

if TYPE_CHECKING:
    from pathlib import Path

    from participant.runtime.workspaces.service import WorkspaceService


async def erase_folders(service: WorkspaceService, agent: str, *, delete: bool) -> dict[str, str]:
    """Return the agent's folders on this disk, each with the reason why it is protected, or "".

    With `delete`, the unprotected ones are deleted. Raises `OSError`, or `ConfigError` if one is locked.
    """
    folders = {}
    for field in service.fields_of(agent):
        try:
            path = service.folder(agent, field)
        except ConfigError:
            folders[str(service.pattern(field))] = "its path has a symbolic link"
            continue
        trash = path.with_name(f".{path.name}.cleancut-erased")
        if trash.exists():  # from an interrupted deletion
            folders[str(trash)] = ""
            if delete:
                await asyncio.to_thread(_delete_tree, trash)
        if not path.exists():
            continue
        protection = "it is shared" if field.shared else _protection(service, agent, path)
        folders[str(path)] = protection
        if delete and not protection:
            # Nothing is awaited between the check and the rename, because a new agent of this name may start.
            held = claim(path, f"the erasure of {agent}", service.own)
            try:
                path.rename(trash)
                remove_note(path)
            finally:
                held.release()
            await asyncio.to_thread(_delete_tree, trash)
    return folders


def _protection(service: WorkspaceService, agent: str, path: Path) -> str:
    note = read_any_note(path)
    # On a former host's disk, the note does not say that the agent is forgotten.
    if note is None or (note.cluster.removeprefix(FORGOTTEN), note.agent) != (service.cluster(), agent):
        return "it is not marked as this agent's"
    if note.first != EMPTY:
        return "it had files before the agent used it"
    if service.is_here(agent):
        return "a new agent of that name uses it"
    return ""


def _delete_tree(root: Path) -> None:
    """Delete a folder durably, without following links."""
    # Some tools make their folders read-only, such as Go's module cache.
    for folder, _, _ in os.walk(root):
        if not os.access(folder, os.W_OK):
            os.chmod(folder, stat.S_IRWXU)
    shutil.rmtree(root)
    sync(root.parent)
