"""Redirects the file backends of deepagents to the workspace of the current conversation.

One graph serves all conversations, and its backend has a single root. If that root is the workspace's pattern, or the
folder that the pattern expands to, it is replaced by the current agent's folder. So a fork never writes to the
original's files.
"""

# ruff: noqa: ANN401 - deepagents need not be installed

from __future__ import annotations

import functools
import os
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

from cleancut.adapters.patches import add_property
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from participant.state.workspace import STARTED_BY

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


def _in_workspace(backend: Any) -> Path | None:
    host = getattr(TURN_CONTEXT.get(), "host", None)
    root = vars(backend).get("cwd")
    if host is None or host.files is None:
        return None
    folder: Path | None = root and host.files.manager.translate_path(root)
    if folder is None:
        warn_once(
            f"the files of the {type(backend).__name__} of an agent {host.id.partition('/')[0]} are not in its "
            "workspace. Give deepagents a FilesystemBackend or a LocalShellBackend whose root_dir= equals workspace="
        )
    return folder


def is_saved(backend: Any, *, may_be_shared: bool = False) -> bool:
    """Whether everything that file tools write through this backend is saved as the current agent's state."""
    if type(backend).__name__ == "CompositeBackend":
        parts = backend.default, *backend.routes.values()
        return all(is_saved(part, may_be_shared=may_be_shared) for part in parts)
    folder = _in_workspace(backend) if hasattr(backend, "__dict__") else None
    host: Any = getattr(TURN_CONTEXT.get(), "host", None)
    # In a shared folder an interrupted edit is not reverted, so it must not be repeated.
    confined = (
        folder is not None and backend.virtual_mode and (may_be_shared or not host.files.manager.is_shared(folder))
    )
    return bool(confined) or type(backend).__name__ == "StateBackend"


def _environment(backend: Any) -> dict[str, str] | None:
    """Add the environment variable that identifies a shell if it outlives this process."""
    marked = STARTED_BY in os.environ and _in_workspace(backend) is not None
    return vars(backend)["_env"] | {STARTED_BY: os.environ[STARTED_BY]} if marked else None


def _attribute(name: str, in_turn: Callable[[Any], object]) -> property:
    return property(
        lambda self: in_turn(self) or vars(self)[name], lambda self, given: vars(self).update({name: given})
    )


def redirect_backends() -> None:
    """Patch deepagents, if it is imported. This affects only the turns of agents that have a workspace."""
    if (backends := sys.modules.get("deepagents.backends")) is not None:
        _redirect(backends)


@functools.cache
def _redirect(backends: ModuleType) -> None:
    add_property(backends.FilesystemBackend, "cwd", _attribute("cwd", _in_workspace))
    # Nothing public sets the environment for one call.
    add_property(backends.LocalShellBackend, "_env", _attribute("_env", _environment))
