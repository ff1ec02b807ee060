"""What an undo, a redo or a copy has done or would do."""

from collections.abc import Iterator
from typing import Any

import msgspec


class TakenBack(msgspec.Struct):
    """A message whose work is undone or redone."""

    id: str
    """In hex."""
    source: str
    """The agent that sent it; ``outside/ingest`` for outside input."""
    type: str
    """Its registered name."""
    origin: str
    """The token of its task."""
    at_ms: int
    """When it was handled."""


class InTheWorld(msgspec.Struct):
    """Something that has happened outside, and stays."""

    kind: str
    """``step``, ``question`` or ``output``."""
    name: str
    """Of the step or the sink."""
    detail: str
    """The beginning of its arguments; empty if the kind redacts anything or has no history."""
    origin: str
    """The token of its task."""
    ended: bool = True
    """False: the step has raised, was given up or still runs, so it may have happened."""


class FileConflict(msgspec.Struct):
    """A path that is left alone, because somebody else has changed it since the agent did."""

    workspace: str
    """The name of the field."""
    path: str
    """Within the workspace."""


class AgentChange(msgspec.Struct):
    """What changes at one agent."""

    agent: str
    """Its id."""
    messages: list[TakenBack] = []
    """The oldest first."""
    world: list[InTheWorld] = []
    """What their turns have done outside."""
    state: list[dict[str, Any]] = []
    """Only in a preview: each difference with ``change``, ``path``, ``before`` (now) and ``after``."""
    timers: list[dict[str, str]] = []
    """In a preview, and the timers that a copy has duplicated: each with ``change``, ``key`` and ``type``."""
    files: dict[str, dict[str, Any]] = {}
    """Only in a preview: how the files of each workspace would change."""
    more: int = 0
    """Rows that these lists have no room for."""
    busy: bool = False
    """Only in a preview: the agent has work that is not done."""
    conflicts: list[FileConflict] = []
    """Files that are not reverted. ``overwrite`` reverts them too, except for a ``.git`` that has changed since."""


class Tie(msgspec.Struct):
    """Why an agent cannot go along."""

    agent: str
    """Its id."""
    message: str
    """The id of the message that ties it, in hex; empty in a redo."""
    type: str
    """Of that message."""
    why: str
    """A whole sentence."""
    passing: bool = False
    """It may end by itself, when a message has been handled."""


class UndoReport(msgspec.Struct):
    """What `Participant.undo`, `Participant.redo` or `Participant.copy` has done, or would do. It prints as text."""

    done: bool
    """False: this is a preview."""
    agents: list[AgentChange]
    """What changes at each agent, the named one first."""
    ties: list[Tie] = []
    """Agents that cannot go along. With any of these, the order needs ``alone``."""

    def __str__(self) -> str:
        from protocol.trees.diff import as_text

        return "\n".join(each if each.isprintable() else as_text(each.encode()) for each in self._lines())

    def _lines(self) -> Iterator[str]:
        from protocol.trees.diff import difference_lines

        for one in self.agents:
            yield one.agent + " (busy)" * one.busy
            yield from (f"  message  {each.type} from {each.source}, of task {each.origin}" for each in one.messages)
            for row in one.state:
                path = row["path"][0] + "".join(f"[{_short(each)}]" for each in row["path"][1:])
                values = " -> ".join(_short(row[side]) for side in ("before", "after") if side in row)
                yield f"  {row['change']:8} {path}: {values}"
            yield from (f"  {each['change']:8} timer for {each['type']}" for each in one.timers)
            yield from (f"  {line}" for found in one.files.values() for line in difference_lines(found))
            for conflict in one.conflicts:
                reason = "somebody else has changed it"
                if conflict.path.rpartition("/")[2] == ".git":
                    reason = "it may hold somebody else's work"
                yield f"  conflict {conflict.path}: left alone, because {reason}"
            if one.world:
                yield "  already done (any effects outside workspaces remain):"
            for effect in one.world:
                line = f"    {effect.kind} {effect.name} {effect.detail}".rstrip()
                yield line if effect.ended else f"{line}, if it has happened"
            if one.more:
                yield f"  and {one.more} more"
        yield from (f"tied: {each.why}" for each in self.ties)


def _short(value: object) -> str:
    text = msgspec.json.encode(value).decode()
    return text if len(text) <= 100 else text[:97] + "..."
