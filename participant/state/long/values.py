"""The cell of a `value` field that is, or contains, a long list or dict. Turns encode and log only the changed regions.

`participant.state.long.runs` tracks changes to one list or dict. `participant.state.long.routes` finds nested ones, and
the value is then stored as a `Split`: these *parts*, plus a *shell* in which they are empty. A short value is handled
as in `ObjectCell`, which encodes the turn's working copy in full.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.state.cells import ObjectCell
from participant.state.changes import DICT_EDITS, LIST_EDITS, NOTHING, SPLIT_EDITS
from participant.state.encoding.schema import check_size, depth_is_legal
from participant.state.history import MISSING, RELEASED
from participant.state.long import split
from participant.state.long.blocks import NO_BLOCKS, Blocks
from participant.state.long.routes import PART_BYTES_MIN, PARTS_MAX, Route, routes_in
from participant.state.long.runs import Runs
from participant.state.long.split import Path, Split, as_blocks, container_of, joined, split_at
from protocol.errors import Unsavable

if TYPE_CHECKING:
    import msgspec

    from participant.state.changes import Change
    from participant.state.encoding.serializers import PickleAllowed
    from participant.state.fields import AgentState, Value
    from participant.state.forms import Form

LONG_BLOCKS: Final = 8
"""With fewer blocks it is faster to encode all items."""


class _Long(NamedTuple):
    stored: Any = None
    """A committed form."""
    parts: dict[Path, tuple[Route, Runs]] = {}  # noqa: RUF012 - never changed
    """The long parts. Empty for a short value."""
    coarse_max: int = 2 * PART_BYTES_MIN
    """The size at which an unsplit piece is searched for long parts. Doubles, since a search reads the whole value."""


_SHORT: Final = _Long()


class LongCell(ObjectCell):
    """A mutable `value` that msgpack saves."""

    __slots__ = ("_long", "_next", "whole")

    def __init__(self, spec: Value[Any], state: AgentState, form: Form) -> None:
        self._long = self._next = _SHORT
        """The layouts of `stored` and `prepared`, respectively."""
        self.whole = False
        """See `keep_whole`."""
        super().__init__(spec, state, form)

    @property
    def current(self) -> Any:  # noqa: ANN401 - of the declared type
        stored = self.stored
        parts = self._long.parts
        if not parts or not self.state.in_turn():
            if type(stored) is Split:
                return self.state.copied(self, self.spec.schema.decode(joined(stored)))
            return super().current
        if not self.touched:
            empty: Any = {} if self.form.is_map else []
            value = self.spec.schema.decode(stored.shell) if type(stored) is Split else empty
            for route, runs in parts.values():
                runs.fill(route.follow(value))
            if not self.touched:  # a blocking handler's thread may have created its own copy meanwhile
                self.live = value
                self.touch()
        return self._handed_out()

    def set(self, value: Any) -> None:  # noqa: ANN401 - of the declared type
        """Write inside a turn. An assignment such as ``self.log = self.log[-1000:]`` still reuses unchanged blocks."""
        if not self._long.parts or not self.state.in_turn():
            super().set(value)
            return
        self.state.check_write(self)
        if value is not self.live or not self.touched:
            self._saved(value)  # raises if the value cannot be saved
            if not self.touched:
                self.touch()
            self.live = value

    def prepare(self) -> None:
        if self._long.parts:
            saved = self._saved(self.live)
        else:
            super().prepare()
            if _is_small(self.prepared):
                self._next = _SHORT
                return
            saved = _Long(self.prepared, {}, self._long.coarse_max)
        self._next = self._arranged(saved)
        self.prepared = self._next.stored

    def change(self) -> Change | None:
        prepared = self.prepared
        stored = self.stored
        if prepared is stored or prepared == stored:
            return None
        if type(prepared) is Split:
            return self.name, split.logged(prepared, stored), SPLIT_EDITS
        payload_kind = NOTHING
        if type(prepared) is Blocks:
            payload_kind = DICT_EDITS if self.form.is_map else LIST_EDITS
        return self.name, self.form.logged(prepared, stored if type(stored) is Blocks else ()), payload_kind

    def apply(self) -> None:
        if self._long.parts or self._next.parts:
            self._discard_if_retained(items=False)
            self.live = MISSING
        super().apply()
        self._long = self._next
        self._next = _SHORT

    def continue_with(self, value: Any) -> None:  # noqa: ANN401 - of the declared type
        """Keep using the working copy that ``ctx.commit()`` has just committed."""
        for route, runs in self._long.parts.values():
            runs.borrow(route.follow(value))

    def replay(self, payload: msgspec.Raw, removed: msgspec.Raw, allowed: PickleAllowed | None) -> None:
        self._long = _SHORT
        if removed == SPLIT_EDITS:
            self.note(None, RELEASED)
            self.stored = split.replayed(payload, NO_BLOCKS if self.stored is MISSING else self.stored)
            self.live = MISSING
            self.replayed = True
        else:
            self.stored = self._unsplit(self.stored)
            super().replay(payload, removed, allowed)

    def check_replayed(self) -> None:
        if self.replayed:
            self.stored = self._unsplit(self.stored)
            super().check_replayed()
            self._arrange()

    def load(self, segments: list[bytes], removed: bytes, allowed: PickleAllowed | None) -> None:
        super().load(segments, removed, allowed)
        if segments:
            self._arrange()

    def clear(self) -> None:
        super().clear()
        self._arrange()

    def keep_whole(self) -> None:
        """From now on, decode and encode the value only through `form`, never in parts. Call it between turns."""
        self.whole = True
        self.stored = self._unsplit(self.stored)
        self._long = _SHORT

    def _arrange(self) -> None:
        self._long = _SHORT
        if self.stored is not MISSING and not _is_small(self.stored):
            layout = self._arranged(_Long(self.stored))
            self.stored = layout.stored
            self._long = layout if layout.parts else _SHORT

    def _arranged(self, saved: _Long) -> _Long:
        """Find the long parts of a value, if it may have new ones."""
        if self.whole:
            return saved
        stored, parts, coarse_max = saved
        if _coarse(stored) >= coarse_max:
            data = joined(stored)
            routes = routes_in(data, self.spec.schema.info)
            known = {path: runs.blocks for path, (_, runs) in parts.items()}
            if routes and () not in routes and self._loads(candidate := split_at(data, routes, known), routes):
                stored = candidate
                parts = {
                    path: parts.get(path) or (route, Runs(route.schema, stored.parts[path]))
                    for path, route in routes.items()
                }
            elif type(stored) is Split:
                stored = self._unsplit(stored)
                parts = {}
            coarse_max = max(_SHORT.coarse_max, 2 * _coarse(stored))
        if not parts and type(stored) is Blocks and len(stored) >= LONG_BLOCKS:
            parts = {(): (Route((), self.spec.schema), Runs(self.spec.schema, stored))}
        return _Long(stored, parts, coarse_max)

    def _loads(self, stored: Split, routes: dict[Path, Route]) -> bool:
        """Whether the shell round-trips on its own. Older data may need model validation of the complete value."""
        try:
            shell = self.spec.schema.decode(stored.shell)
            same = len(self.spec.schema.encode(shell, "", "")) == len(stored.shell)
        except Exception:  # noqa: BLE001 - a model's own code may raise anything
            return False
        return same and all(route.follow(shell) in ([], {}) for route in routes.values())

    def _unsplit(self, stored: Any) -> Any:  # noqa: ANN401 - a committed form
        if type(stored) is not Split:
            return stored
        return as_blocks(joined(stored)) if self.form.is_map else joined(stored)

    def _saved(self, value: Any) -> _Long:  # noqa: ANN401 - of the declared type
        """The form of a value that was long before the turn. Raises `Unsavable`."""
        schema = self.spec.schema
        agent = self.state.agent_id
        parts: dict[Path, tuple[Route, Runs]] = {}
        shell = value
        try:
            for path, (route, runs) in self._long.parts.items():
                if part := route.follow(value):
                    parts[path] = route, runs.changed_to(part, partial(self._encode, route))
                    shell = route.emptied(shell)
            data = schema.encode(shell, agent, self.name) if parts and () not in parts else b""
        except Unsavable:
            schema.encode(value, agent, self.name)  # raises with a path relative to the whole value
            raise
        if not parts:
            return _Long(self.form.save(value, agent, self.name))
        check_size(value, len(data) + sum(runs.size for _, runs in parts.values()), agent, self.name)
        blocks = {path: runs.blocks for path, (_, runs) in parts.items()}
        return _Long(Split(data, blocks) if data else blocks[()], parts, self._long.coarse_max)

    def _encode(self, route: Route, items: object) -> bytes:
        data = route.schema.encode(items, self.state.agent_id, self.name)
        for _ in route.steps:
            items = [items]
        if route.steps and not depth_is_legal(items):
            raise Unsavable(self.state.agent_id, self.name, route.schema.shown, "it is nested too deeply")
        return data


def _is_small(stored: bytes | Blocks) -> bool:
    if isinstance(stored, bytes):
        return len(stored) < _SHORT.coarse_max
    return len(stored) < LONG_BLOCKS and sum(map(len, stored)) < _SHORT.coarse_max


def _coarse(stored: bytes | Blocks | Split) -> int:
    """Bytes of the largest piece that is encoded as a whole, and may have a long list inside."""
    if isinstance(stored, Split):
        return max(len(stored.shell), *map(_coarse, stored.parts.values()))
    if isinstance(stored, bytes):
        return len(stored) if container_of(stored) is dict else 0
    few = 0 < len(stored) <= PARTS_MAX and container_of(stored[0]) is dict and sum(stored.counts) <= PARTS_MAX
    return max(map(len, stored)) if few else 0
