"""Lets an agent that was just loaded keep its stored chunks, after a restart, a rollback, a move or a sleep.

Most chunks are found again by their digest. That fails for `keyed` fields and long lists and dicts, whose chunks depend
on the order of past changes (`participant.snapshots.segments`). So their layout is rebuilt while their bytes are at
hand, and kept until an epoch with the agent commits. Until then retention keeps the epoch that it was loaded from
(`coordinator.leader.needed_epochs`).
"""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from participant.snapshots.packing import Chunk
from participant.snapshots.segments import BlocksPlan, KeyedPlan, SavedCell
from participant.state.encoding.serializers import pickler
from participant.state.keyed_state import DecodedSegments, KeyedState
from participant.state.long.blocks import Blocks, container_header, into_blocks, size_of, split_items
from participant.state.long.split import Path, Split, container_of, joined
from participant.state.long.values import LongCell
from protocol.limits import SEGMENT_TARGET_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.hosting.host import AgentHost
    from participant.agents.persistence.migrations import SavedField
    from protocol.epochs.manifest import AgentSnapshot, FieldRef

_raw_entries: Final = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, msgspec.Raw]]).decode
_ROOT: Final[Path] = ()


class _KeyedLayout(NamedTuple):
    """A `KeyedPlan` with positions in place of chunks, because a full epoch may move those."""

    entries: dict[Any, Any]
    base: slice
    base_keys: int
    overlays: list[tuple[slice, tuple[Any, ...]]]
    removed: dict[Any, None]

    def saved_cell(self, field: FieldRef) -> SavedCell:
        segments = tuple(tuple(map(Chunk.of, segment)) for segment in field.segments)
        overlays = tuple((segments[where], keys) for where, keys in self.overlays)
        plan = KeyedPlan(segments[self.base], self.base_keys, overlays, self.removed, self.entries)
        return SavedCell(segments, tuple(map(Chunk.of, field.removed)), plan)


class _Group(NamedTuple):
    """Consecutive blocks, and the positions of the chunks that hold exactly their items."""

    blocks: tuple[bytes, ...]
    chunks: slice


class _BlocksLayout(NamedTuple):
    parts: dict[Path, list[_Group]]

    def saved_cell(self, field: FieldRef) -> SavedCell:
        chunks = tuple(map(Chunk.of, field.segments[0]))
        parts = {}
        for path, groups in self.parts.items():
            # The first segment is for the header, which is found by its digest.
            segments = ((), *(chunks[group.chunks] for group in groups))
            parts[path] = SavedCell(segments, plan=BlocksPlan(tuple(group.blocks for group in groups)))
        return parts.get(_ROOT) or SavedCell((), plan=parts)


class LoadedAgent(NamedTuple):
    """What the store has of an agent that no epoch has saved since it was loaded."""

    record: AgentSnapshot
    layouts: dict[str, _KeyedLayout | _BlocksLayout]

    def saved_cells(self, damaged: set[str]) -> dict[str, SavedCell]:
        """Return the fields that have a layout, and no chunk in a damaged pack."""
        cells = {}
        for field in self.record.fields:
            packs = (ref.pack for refs in (*field.segments, field.removed) for ref in refs)
            if field.name in self.layouts and damaged.isdisjoint(packs):
                cells[field.name] = self.layouts[field.name].saved_cell(field)
        return cells


def note_loaded(host: AgentHost, record: AgentSnapshot, fields: Mapping[str, SavedField]) -> None:
    """Set `AgentHost.loaded`. Call this right after the host has loaded these fields of a committed epoch."""
    host.loaded = LoadedAgent(record, {})
    is_migrated = record.state_version != host.agent.state_version or host.migrating
    if is_migrated or host.carried_state is not None:
        return
    for field in record.fields:
        cell: Any = host.state.cells.get(field.name)
        layout: _KeyedLayout | _BlocksLayout | None = None
        if sum(map(len, field.segments)) <= 1 and not field.removed:
            continue  # its digest finds a single chunk
        if isinstance(cell, KeyedState) and _has_same_format(cell, field):
            layout = _keyed_layout(cell, fields[field.name])
        elif isinstance(cell, LongCell) and field.serializer == "msgpack" and not host.state.as_json:
            layout = _blocks_layout(cell, field, fields[field.name].segments[0])
        if layout is not None:
            host.loaded.layouts[field.name] = layout


def _has_same_format(cell: KeyedState[Any, Any], field: FieldRef) -> bool:
    if cell.is_pickled:
        return field.written_by == pickler()
    return cell.state.as_json == (field.serializer == "json")


def _keyed_layout(cell: KeyedState[Any, Any], field: SavedField) -> _KeyedLayout | None:
    """Return None if the field has to be written again."""
    spec: Any = cell.spec
    segments = field.segments
    counts = [size_of(segment)[0] for segment in segments]
    is_mostly_outdated = sum(counts) > 2 * len(cell.data)
    if not segments or is_mostly_outdated or not keys_encode_as_stored(cell, segments):
        return None
    # A record does not say where the base and each overlay end, but only their last segments are short.
    # A wrong boundary changes no content, only the time of the next merge.
    short_bytes = min(len(segments[0]), SEGMENT_TARGET_BYTES) // 2
    after_short = (number for number, segment in enumerate(segments, 1) if len(segment) < short_bytes)
    ends = sorted({*after_short, len(segments)})
    base_end = ends[0]
    overlays = []
    for start, end in pairwise(ends):
        keys = tuple(key for segment in segments[start:end] for key, _ in spec.decode_raw(segment))
        overlays.append((slice(start, end), keys))
    removed = dict.fromkeys(spec.decode_keys(field.removed) if field.removed else ())
    return _KeyedLayout(cell.data.copy(), slice(base_end), sum(counts[:base_end]), overlays, removed)


def keys_encode_as_stored(cell: KeyedState[Any, Any], segments: list[bytes]) -> bool:
    """False if a deploy has changed the type of the keys. A reader without that type would then see a key twice."""
    if cell.key_schema.plain in {str, int, bytes}:
        return True
    if isinstance(segments, DecodedSegments):
        return segments.keys_encode_as_stored
    spec: Any = cell.spec
    stored = [bytes(key) for segment in segments for key, _ in _raw_entries(segment)]
    return stored == [cell.key_schema.write(key) for segment in segments for key, _ in spec.decode_raw(segment)]


def _blocks_layout(cell: LongCell, field: FieldRef, data: bytes) -> _BlocksLayout | None:
    """Divide the cell's lists and dicts where their stored chunks end. Return None if it has other bytes now."""
    stored = cell.stored
    if not isinstance(stored, Blocks | Split) or joined(stored) != data:
        return None
    parts = dict(stored.parts) if isinstance(stored, Split) else {_ROOT: stored}
    paths = {id(blocks): path for path, blocks in parts.items()}
    offsets = accumulate((ref.bytes for ref in field.segments[0]), initial=0)
    chunk_at = {offset: number for number, offset in enumerate(offsets)}
    layout = _BlocksLayout({})
    offset = 0
    for piece in stored.pieces() if isinstance(stored, Split) else (stored,):
        if not isinstance(piece, Blocks):
            offset += len(piece)
            continue
        start = offset + len(container_header(sum(piece.counts), is_map=False))
        offset = start + sum(len(block) - size_of(block)[1] for block in piece)
        if piece and start in chunk_at and offset in chunk_at:
            path = paths[id(piece)]
            layout.parts[path] = _groups(piece, start, chunk_at)
            parts[path] = Blocks(block for group in layout.parts[path] for block in group.blocks)
    cell.replace_blocks(parts)
    return layout


def _groups(blocks: Blocks, start: int, chunk_at: Mapping[int, int]) -> list[_Group]:
    """Regroup items that begin at the byte `start`. `chunk_at` has the number of the chunk that begins at a byte."""
    is_map = container_of(blocks[0]) is dict
    groups = []
    items: list[bytes] = []
    end = start
    for block in blocks:
        block_end = end + len(block) - size_of(block)[1]
        is_one_chunk = not items and chunk_at.get(block_end) == chunk_at[start] + 1
        if is_one_chunk:
            groups.append(_Group((block,), slice(chunk_at[start], chunk_at[block_end])))
            start = end = block_end
            continue
        for item in split_items(block, is_map=is_map):
            items.append(item)
            end += len(item)
            if end in chunk_at:
                groups.append(_Group(tuple(into_blocks(items, is_map=is_map)), slice(chunk_at[start], chunk_at[end])))
                items = []
                start = end
    return groups
