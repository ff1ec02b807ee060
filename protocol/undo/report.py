"""The report that undo, redo and copy return: what changed at each agent, or would change in a preview."""

# ruff: noqa: RUF012 - msgspec copies empty defaults

from collections.abc import Iterator
from typing import Any, Final, Literal, TypeAlias

import msgspec

from protocol.json_struct import JsonStruct

ConflictReason: TypeAlias = Literal["changed", "last-copy", "committed"]
_REASONS: Final = {
    "changed": "it may hold somebody else's work",
    "last-copy": "it may hold the last copy of content that cannot be restored",
    "committed": "it belongs to a commit that stays",
}


class TakenBack(JsonStruct):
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


class InTheWorld(JsonStruct):
    """An external effect, which an undo does not revert."""

    kind: str
    """``step``, ``question`` or ``output``."""
    name: str
    """The name of the step or sink."""
    detail: str
    """The beginning of its arguments; empty if the kind redacts anything or has no history."""
    origin: str
    """The token of its task."""
    ended: bool = True
    """False: the step has raised, was given up or still runs, so it may have happened."""


class FileConflict(JsonStruct):
    """A path that the agent has changed, and that is left alone."""

    workspace: str
    """The name of the field."""
    path: str
    """The path relative to the workspace."""
    reason: ConflictReason = "changed"
    """``changed``: it may hold somebody else's work. ``last-copy``: it may hold content from a file that cannot be
    restored. ``committed``: it belongs to a git commit that stays."""


class ChangedFile(JsonStruct):
    """A path that a command has written or deleted."""

    workspace: str
    path: str
    change: Literal["added", "changed", "removed"]


class FileReport(JsonStruct):
    """What a chat's edit has done to files. It goes to the browser, so it has no file content."""

    id: str = ""
    """Names the edit in a request to bring the files back."""
    files: list[ChangedFile] = []
    conflicts: list[FileConflict] = []
    skipped: list[str] = []
    """The workspaces that were left alone as a whole."""
    more: int = 0
    """Number of rows omitted from these lists."""


class AgentChange(JsonStruct):
    """What changes at one agent."""

    agent: str
    """Its id."""
    messages: list[TakenBack] = []
    """The oldest first."""
    world: list[InTheWorld] = []
    """The external effects of their turns."""
    state: list[dict[str, Any]] = []
    """Only in a preview: each difference with ``change``, ``path``, ``before`` (now) and ``after``."""
    timers: list[dict[str, str]] = []
    """In a preview, and the timers that a copy has duplicated: each with ``change``, ``key`` and ``type``."""
    files: dict[str, dict[str, Any]] = {}
    """Only in a preview: how the files of each workspace would change."""
    more: int = 0
    """Number of rows omitted from these lists."""
    busy: bool = False
    """Only in a preview: the agent has work that is not done."""
    conflicts: list[FileConflict] = []
    """Files that are not reverted. ``overwrite`` reverts them too, except for a ``.git`` that has changed since."""


class Tie(JsonStruct):
    """Why an agent cannot be included in an undo or redo."""

    agent: str
    """Its id."""
    message: str
    """The id of the message that ties it, in hex; empty in a redo."""
    type: str
    """That message's type."""
    why: str
    """The explanation, as a sentence."""
    passing: bool = False
    """The obstacle may clear by itself once a message has been handled."""


class UndoReport(JsonStruct):
    """The result or preview of `Participant.undo`, `Participant.redo` or `Participant.copy`. It prints as text."""

    done: bool
    """False: this is a preview."""
    agents: list[AgentChange]
    """What changes at each agent, the named one first."""
    ties: list[Tie] = []
    """Agents that cannot be included. If there are any, the command needs ``alone``."""

    def __str__(self) -> str:
        from protocol.trees.diff import as_text

        return "\n".join(line if line.isprintable() else as_text(line.encode()) for line in self._lines())

    def _lines(self) -> Iterator[str]:
        from protocol.trees.diff import difference_lines

        for change in self.agents:
            yield change.agent + " (busy)" * change.busy
            yield from (
                f"  message  {message.type} from {message.source}, of task {message.origin}"
                for message in change.messages
            )
            for row in change.state:
                path = row["path"][0] + "".join(f"[{_short(key)}]" for key in row["path"][1:])
                values = " -> ".join(_short(row[side]) for side in ("before", "after") if side in row)
                yield f"  {row['change']:8} {path}: {values}"
            yield from (f"  {timer['change']:8} timer for {timer['type']}" for timer in change.timers)
            yield from (f"  {line}" for diff in change.files.values() for line in difference_lines(diff))
            for conflict in change.conflicts:
                yield f"  conflict {conflict.path}: left alone, because {_REASONS[conflict.reason]}"
            if change.world:
                yield "  already done (any effects outside workspaces remain):"
            for effect in change.world:
                line = f"    {effect.kind} {effect.name} {effect.detail}".rstrip()
                yield line if effect.ended else f"{line}, if it has happened"
            if change.more:
                yield f"  and {change.more} more"
        yield from (f"tied: {tie.why}" for tie in self.ties)


def _short(value: object) -> str:
    text = msgspec.json.encode(value).decode()
    return text if len(text) <= 100 else text[:97] + "..."
