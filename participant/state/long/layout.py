"""Decides how a value is divided for encoding, and encodes a working copy along that division. No I/O.

A *part* is a long list or dict. It is stored as *blocks* (small msgpack arrays or maps), of which a turn replaces only
those that it changes. A value has one of three layouts:
    * No parts: it is encoded as a whole.
    * One part at the empty path: the value is itself the long list or dict, and is stored as `Blocks`.
    * Nested parts: it is stored as a `Split`, which is the parts plus a *shell* in which they are empty. For example,
      ``{"title": "Hi", "lines": [...]}`` has the shell ``{"title": "Hi", "lines": []}`` and one part.

A search for parts reads the whole value. So it is repeated only when the largest piece that is encoded as a whole has
doubled, which keeps its cost proportional to the value's growth.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.state.encoding.schema import Schema, check_size, depth_is_legal
from participant.state.long.blocks import Blocks
from participant.state.long.routes import PART_BYTES_MIN, PARTS_MAX, Route, routes_in
from participant.state.long.runs import Runs
from participant.state.long.split import Path, Split, as_blocks, container_of, joined, split_at
from protocol.errors import Unsavable

if TYPE_CHECKING:
    from participant.state.cells import ObjectCell
    from participant.state.forms import Form

LONG_BLOCKS: Final = 8
"""With fewer blocks it is faster to encode all items."""
_SEARCH_BYTES_MIN: Final = 2 * PART_BYTES_MIN
_ROOT: Final[Path] = ()
"""The path of the value itself."""


class Layout(NamedTuple):
    """A value's committed form, and its parts. The methods take the value's cell for its type and its name."""

    stored: Any = None
    """Bytes, `Blocks` or a `Split`. None in `SHORT`."""
    parts: dict[Path, tuple[Route, Runs]] = {}  # noqa: RUF012 - never changed
    """For each part: how to reach it in a working copy, and its blocks with their cached items."""
    search_at_bytes: int = _SEARCH_BYTES_MIN
    """The size of an undivided piece at which the value is next searched for parts."""

    def changed_to(self, value: object, cell: ObjectCell) -> Layout:
        """Encode a working copy, and reuse the unchanged blocks of this layout's parts. Raises `Unsavable`."""
        schema = cell.spec.schema
        agent = cell.state.agent_id
        parts: dict[Path, tuple[Route, Runs]] = {}
        shell = value
        encoded_shell = b""
        try:
            for path, (route, runs) in self.parts.items():
                if items := route.follow(value):  # a part that the turn has emptied or removed is a part no more
                    parts[path] = route, runs.changed_to(items, partial(_encode_items, cell, route))
                    shell = route.emptied(shell)
            if parts and _ROOT not in parts:
                encoded_shell = schema.encode(shell, agent, cell.name)
        except Unsavable:
            schema.encode(value, agent, cell.name)  # raises with a path relative to the whole value
            raise
        if not parts:
            return Layout(cell.form.save(value, agent, cell.name))
        check_size(value, len(encoded_shell) + sum(runs.size for _, runs in parts.values()), agent, cell.name)
        blocks = {path: runs.blocks for path, (_, runs) in parts.items()}
        stored = Split(encoded_shell, blocks) if encoded_shell else blocks[_ROOT]
        return Layout(stored, parts, self.search_at_bytes)

    def with_new_parts(self, cell: ObjectCell) -> Layout:
        """Return a layout of the same value in which the lists and dicts that have grown long are parts."""
        stored, parts, search_at_bytes = self
        if _largest_undivided(stored) >= search_at_bytes:
            stored, parts, _ = self._search(cell)
            search_at_bytes = max(_SEARCH_BYTES_MIN, 2 * _largest_undivided(stored))
        if not parts and type(stored) is Blocks and len(stored) >= LONG_BLOCKS:
            parts = {_ROOT: (Route((), cell.spec.schema), Runs(cell.spec.schema, stored))}
        return Layout(stored, parts, search_at_bytes)

    def _search(self, cell: ObjectCell) -> Layout:
        """Split the value at its nested parts. If that is not possible, undo an earlier split."""
        data = joined(self.stored)
        routes = routes_in(data, cell.spec.schema.info)
        if routes and _ROOT not in routes:
            # Existing parts keep their blocks, so that no epoch writes them again.
            candidate = split_at(data, routes, {path: runs.blocks for path, (_, runs) in self.parts.items()})
            if _shell_round_trips(candidate, routes, cell.spec.schema):
                parts = {
                    path: self.parts.get(path) or (route, Runs(route.schema, candidate.parts[path]))
                    for path, route in routes.items()
                }
                return Layout(candidate, parts)
        if type(self.stored) is Split:
            return Layout(unsplit(self.stored, cell.form))
        return self


SHORT: Final = Layout()
"""The layout that all short values share."""


def is_short(stored: bytes | Blocks) -> bool:
    """Whether a value is too small to be searched for parts."""
    if isinstance(stored, bytes):
        return len(stored) < _SEARCH_BYTES_MIN
    return len(stored) < LONG_BLOCKS and sum(map(len, stored)) < _SEARCH_BYTES_MIN


def unsplit(stored: object, form: Form) -> object:
    """Return a committed form that `form` can read, which a `Split` is not."""
    if type(stored) is not Split:
        return stored
    data = joined(stored)
    return as_blocks(data) if form.is_map else data


def _shell_round_trips(stored: Split, routes: dict[Path, Route], schema: Schema) -> bool:
    """Whether the shell can be decoded on its own. Older data may need model validation of the complete value."""
    try:
        shell = schema.decode_loaded(stored.shell)
        has_same_size = len(schema.encode(shell, "", "")) == len(stored.shell)
    except Exception:  # noqa: BLE001 - a model's own code may raise anything
        return False
    return has_same_size and all(route.follow(shell) in ([], {}) for route in routes.values())


def _encode_items(cell: ObjectCell, route: Route, items: object) -> bytes:
    data = route.schema.encode(items, cell.state.agent_id, cell.name)
    # The limit on nesting applies to the whole value, so check the items at their real depth.
    for _ in route.steps:
        items = [items]
    if route.steps and not depth_is_legal(items):
        raise Unsavable(cell.state.agent_id, cell.name, route.schema.shown, "it is nested too deeply")
    return data


def _largest_undivided(stored: bytes | Blocks | Split) -> int:
    """Return the bytes of the largest piece that is encoded as a whole, and may have a part inside."""
    if isinstance(stored, Split):
        return max(len(stored.shell), *map(_largest_undivided, stored.parts.values()))
    # Routes lead only through maps. One with many entries is a part itself, and is not searched further.
    if isinstance(stored, bytes):
        return len(stored) if container_of(stored) is dict else 0
    is_small_map = 0 < len(stored) <= PARTS_MAX and container_of(stored[0]) is dict and sum(stored.counts) <= PARTS_MAX
    return max(map(len, stored)) if is_small_map else 0
