"""Leads the back ends of deepagents to the workspace of the conversation whose turn calls them.

One graph serves all conversations, and its back end has one root. If that root is the workspace's pattern, or the folder that the
pattern gives, it stands for the agent's folder here. So a fork never writes to the original's.
"""

# ruff: noqa: ANN401 - deepagents need not be installed

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from participant.state.workspace import STARTED_BY

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


def _in_workspace(backend: Any) -> Path | None:
    host, root = getattr(TURN_CONTEXT.get(), "host", None), vars(backend).get("cwd")
    if host is None or host.files is None:
        return None
    found: Path | None = root and host.files.manager.stands_for(root)
    if found is None:
        warn_once(
            f"the files of the {type(backend).__name__} of an agent {host.id.partition('/')[0]} are not in its workspace. "
            "Give deepagents a FilesystemBackend or a LocalShellBackend whose root_dir= is the same text as workspace="
        )
    return found


def is_saved(backend: Any) -> bool:
    """Whether all that the file tools write through this back end is state of the running turn's agent."""
    if type(backend).__name__ == "CompositeBackend":
        parts = backend.default, *backend.routes.values()
        return all(type(each).__name__ == "StateBackend" or is_saved(each) for each in parts)
    folder = _in_workspace(backend) if hasattr(backend, "__dict__") else None
    host: Any = getattr(TURN_CONTEXT.get(), "host", None)
    # In a shared folder an interrupted edit is not reverted, so it must not be repeated.
    confined = folder is not None and backend.virtual_mode and not host.files.manager.is_shared(folder)
    return bool(confined) or type(backend).__name__ == "StateBackend"


def _environment(backend: Any) -> dict[str, str] | None:
    """A shell gets the mark by which it is found if it outlives this process."""
    marked = STARTED_BY in os.environ and _in_workspace(backend) is not None
    return vars(backend)["_env"] | {STARTED_BY: os.environ[STARTED_BY]} if marked else None


def _attribute(name: str, in_turn: Callable[[Any], object]) -> property:
    return property(
        lambda self: in_turn(self) or vars(self)[name], lambda self, given: vars(self).update({name: given})
    )


def lead_back_ends() -> None:
    """From now on, if the program uses deepagents. Outside of the turns of agents with workspaces, nothing changes."""
    if (backends := sys.modules.get("deepagents.backends")) is not None:
        backends.FilesystemBackend.cwd = _attribute("cwd", _in_workspace)
        backends.LocalShellBackend._env = _attribute("_env", _environment)  # noqa: SLF001 - nothing public sets it for one call
