"""Finds the agents whose folders have changed since their last save, without waking the others. It blocks."""

from __future__ import annotations

import glob
from pathlib import Path
from typing import TYPE_CHECKING

from participant.runtime.workspaces.folder import last_change
from participant.runtime.workspaces.note import read_note
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from participant.runtime.workspaces.site import WorkspaceEnvironment
    from participant.state.workspace import WorkspaceField


def edited_agents(
    site: WorkspaceEnvironment, fields: Mapping[str, list[WorkspaceField]], awake: Iterable[str]
) -> Iterator[str]:
    """Yield the agents whose workspaces someone else may have edited.

    The candidates are the `awake` agents, and the owners recorded in workspace folders on this disk.

    Args:
        site: The participant's workspace environment.
        fields: The workspaces of each kind.
        awake: The agents in memory.
    """
    candidates = {*awake}
    for kind, declared in fields.items():
        for field in declared:
            pattern = glob.escape(str(site.pattern(field))).replace("{kind}", kind).replace("{name}", "*")
            notes = (read_note(Path(path)) for path in glob.glob(pattern))
            candidates.update(note.agent for note in notes if note and note.cluster == site.cluster())
    for agent in sorted(candidates):
        if any(_is_edited(site, agent, field) for field in fields.get(agent.partition("/")[0], ())):
            yield agent


def _is_edited(site: WorkspaceEnvironment, agent: str, field: WorkspaceField) -> bool:
    try:
        path = site.folder(agent, field)
        note = read_note(path)
        if note is None:
            return False  # only a turn adopts a folder
        saved_by_another = field.shared and note.agent != agent
        return saved_by_another or last_change(path, field.ignore) >= note.saved_at
    except ConfigError:
        return False
    except OSError:
        return True  # the attempt to save it reports the error
