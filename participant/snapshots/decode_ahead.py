"""Decodes an agent's large `keyed` fields in slices, so that loading the agent does not block the event loop."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.snapshots.reuse import keys_encode_as_stored
from participant.state.keyed_state import DecodedSegments, KeyedState
from protocol.system.python_gc import collector_off

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.agents.hosting.host import AgentHost
    from participant.snapshots.loading import SavedAgent
    from participant.state.encoding.serializers import PickleAllowed

_SEGMENTS_AT_ONCE_MAX: Final = 8
"""A field of this size loads within some tens of milliseconds."""


async def decode_ahead(
    host: AgentHost,
    saved: SavedAgent,
    state_version: int,
    allowed: PickleAllowed | None,
    sleep: Callable[[float], Awaitable[object]],
) -> None:
    """Replace the segments of large fields in `saved` with `DecodedSegments`. The agent does not change."""
    if state_version != host.agent.state_version:
        return  # a migration reads the old fields
    for name, field in saved.fields.items():
        cell = host.state.cells.get(name)
        if len(field.segments) <= _SEGMENTS_AT_ONCE_MAX or not isinstance(cell, KeyedState):
            continue
        if (field.shape, field.serializer) != (cell.shape, cell.serializer):
            continue
        decoded = DecodedSegments(field.segments, cell)
        # The load meets the same error, and reports it with the agent and the field.
        with suppress(Exception), collector_off():
            for segment in field.segments:
                cell.decode_into(decoded.entries, segment, allowed)
                decoded.keys_encode_as_stored &= keys_encode_as_stored(cell, [segment])
                await sleep(0)
            saved.fields[name] = field._replace(segments=decoded)
