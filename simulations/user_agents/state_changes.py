"""Describes what a turn has changed in its agent's state, for the report of a failed run."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from coordinator.cli.display.turns import value
from participant.agents.persistence.logged_state import committed_fields
from participant.state.long.split import joined
from protocol.calls import UNDO_FIELD
from protocol.epochs.contents import decode_segment, decode_value
from protocol.errors import ObjectCorrupt
from protocol.offline.reader import hashable, shown

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.hosting.host import AgentHost
    from participant.agents.persistence.migrations import SavedField

_BYTES_MAX: Final = 64 * 1024
"""A larger state is not compared, because each turn would encode all of it twice."""
_CHANGES_MAX: Final = 6
_UNSET: Final = object()

Fields = dict[str, "SavedField"]


def fields_of(host: AgentHost, *, recapture: bool = False) -> Fields | None:
    """Return an agent's committed state in encoded form, or None if it is too large.

    After a commit, pass `recapture`: the runtime calls the agent's ``capture`` only when it next needs the state.
    """
    fields = committed_fields(host.agent, _BYTES_MAX)
    cell = host.capture_cell
    if fields is not None and cell is not None and recapture:
        with suppress(Exception):  # the user's code; the runtime reports its errors
            captured = joined(cell.form.save(host.agent.capture(), host.id, cell.name))
            fields[cell.name] = fields[cell.name]._replace(segments=[captured])
    return fields


def describe_changes(before: Fields | None, after: Fields | None) -> list[str]:
    """Return a text such as ``price: 0 -> 13`` or ``bids["ann"]: unset -> 7`` for each change."""
    if before is None or after is None:
        return [f"(not compared: the state has more than {_BYTES_MAX // 1024} KiB)"]
    changes = []
    for name, new in after.items():
        old = before.get(name, new)
        if name == UNDO_FIELD or old.segments == new.segments:
            continue
        path = "state" if new.shape == "whole" else name
        if new.serializer != "msgpack":
            changes.append(f"{path} ({new.serializer})")
            continue
        try:
            changes += _differences(path, _decoded(old), _decoded(new))
        except ObjectCorrupt:
            changes.append(path)
    left_out = len(changes) - _CHANGES_MAX
    return changes if left_out <= 0 else [*changes[:_CHANGES_MAX], f"{left_out} more values"]


def _decoded(field: SavedField) -> Any:  # noqa: ANN401 - any value
    if not field.segments:
        return _UNSET
    (data,) = field.segments
    if field.shape == "keyed":
        return {hashable(key): item for key, item in decode_segment(data, "state")}
    return decode_value(data, "state")


def _differences(path: str, old: object, new: object) -> Iterator[str]:
    """Descend into containers, since two truncated texts of a long one would look the same."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _differences(f"{path}[{_text(key)}]", old.get(key, _UNSET), new.get(key, _UNSET))
    elif isinstance(old, list) and isinstance(new, list) and len(old) < len(new) and new[: len(old)] == old:
        yield f"{path}: appended {_text(new[len(old) :])}"
    elif old != new:
        yield f"{path}: {_text(old)} -> {_text(new)}"


def _text(item: object) -> str:
    return "unset" if item is _UNSET else value(shown(item))
