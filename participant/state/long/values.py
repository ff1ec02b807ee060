"""The cell of a mutable `value` field. If it holds a long list or dict, turns encode and log only what they change.

`ObjectCell` encodes a turn's whole working copy, so each line that is appended to a conversation would cost more than
the last. `LongCell` behaves like it while the value is short. Once the value has long lists or dicts (*parts*, see
`participant.state.long.layout`), a turn goes like this:
    1. `current` builds the working copy, and fills its parts from cached items instead of decoding them.
    2. `prepare` encodes the changed regions into a new layout. The committed one stays valid, because another field
       may still fail and roll the turn back.
    3. `change` describes the difference as edits, if turns are logged.
    4. `apply` makes the new layout the committed one.

A layout is never saved. It is rebuilt after a snapshot is loaded or the log is replayed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.state.cells import LARGE_CHANGE_BYTES, ObjectCell, warn_of_large_change
from participant.state.changes import DICT_EDITS, LIST_EDITS, NOTHING, SPLIT_EDITS, Change
from participant.state.history import MISSING, RELEASED
from participant.state.long import split
from participant.state.long.blocks import NO_BLOCKS, Blocks
from participant.state.long.layout import SHORT, Layout, is_short, unsplit
from participant.state.long.runs import Runs
from participant.state.long.split import Path, Split, joined
from participant.state.reachable import reachable_from

if TYPE_CHECKING:
    import msgspec

    from participant.state.encoding.serializers import PickleAllowed
    from participant.state.fields import AgentState, Value
    from participant.state.forms import Form


class LongCell(ObjectCell):
    """A mutable `value` that msgpack saves."""

    __slots__ = ("_layout", "_prepared_layout", "whole")

    def __init__(self, spec: Value[Any], state: AgentState, form: Form) -> None:
        self._layout = SHORT
        """The layout of `stored`."""
        self._prepared_layout = SHORT
        """The layout of `prepared`."""
        self.whole = False
        """See `keep_whole`."""
        super().__init__(spec, state, form)  # last, because it calls `clear`

    @property
    def current(self) -> Any:  # noqa: ANN401 - of the declared type
        stored = self.stored
        parts = self._layout.parts
        if not parts or not self.state.in_turn():
            # A reader outside a turn gets a private copy, so that it cannot change the cached items.
            if type(stored) is Split:
                return self.state.copied(self, self.spec.schema.decode_loaded(joined(stored)))
            return super().current
        if not self.touched:
            value = self._shell(stored)
            for route, runs in parts.values():
                runs.fill(route.follow(value), counts_references=self.is_fully_checked)
            if not self.touched:  # a blocking handler's thread may have created its own copy meanwhile
                self.live = value
                self.touch()
        return self._handed_out()

    def _shell(self, stored: object) -> Any:  # noqa: ANN401 - of the declared type
        """Decode a value that has parts, and leave them empty."""
        if type(stored) is Split:
            return self.spec.schema.decode_loaded(stored.shell)
        return {} if self.form.is_map else []  # the value itself is the only part

    def copy_from_cache(self, stored: object) -> tuple[Any, Layout] | None:
        """Build a read's copy of `stored` from cached items, and return it with its layout.

        Returns None if a turn has replaced `stored`, or if an item can change: a running turn may be changing it.
        """
        layout = self._layout
        if not layout.parts or layout.stored is not stored:
            return None
        value = self._shell(stored)
        for route, runs in layout.parts.values():
            if not runs.fill_if_immutable(route.follow(value), counts_references=self.is_fully_checked):
                return None
        return value, layout

    def set(self, value: Any) -> None:  # noqa: ANN401 - of the declared type
        """Write inside a turn. An assignment such as ``self.log = self.log[-1000:]`` still reuses unchanged blocks."""
        if not self._layout.parts or not self.state.in_turn():
            super().set(value)
            return
        self.state.check_write(self)
        if value is self.live and self.touched:
            return  # as in ``self.log += [line]``; the commit checks it
        self._layout.changed_to(value, self)  # only so that an unsavable value raises at the assignment
        if not self.touched:
            self.touch()
        self.live = value

    def prepare(self) -> None:
        if self._layout.parts:
            layout = self._layout.changed_to(self.live, self)
        else:
            super().prepare()
            if is_short(self.prepared):
                self._prepared_layout = SHORT
                return
            layout = Layout(self.prepared, {}, self._layout.search_at_bytes)
        if not self.whole:
            layout = layout.with_new_parts(self)
        self._prepared_layout = layout
        self.prepared = layout.stored

    def change(self) -> Change | None:
        prepared = self.prepared
        stored = self.stored
        if prepared is stored or prepared == stored:
            return None
        if type(prepared) is Split:
            logged = split.logged(prepared, stored)
            payload_kind = SPLIT_EDITS
        else:
            logged = self.form.logged(prepared, stored if type(stored) is Blocks else ())
            payload_kind = NOTHING
        if type(prepared) is Blocks:
            payload_kind = DICT_EDITS if self.form.is_map else LIST_EDITS
        if len(logged) >= LARGE_CHANGE_BYTES and stored is not MISSING:
            warn_of_large_change(self, split.joined(stored))
        return self.name, logged, payload_kind

    def apply(self) -> None:
        has_parts = bool(self._layout.parts or self._prepared_layout.parts)
        self._layout = self._prepared_layout  # first, so that the old layout's references to items are gone
        self._prepared_layout = SHORT
        if has_parts:
            # The parts cache the items, so the next turn builds a new working copy from them.
            self.note_retained()
            self.live = MISSING
        super().apply()

    def note_retained(self) -> None:
        if not self.is_fully_checked or self.live is MISSING:
            self._discard_if_retained(items=False)
            return
        parts = [runs for _, runs in self._layout.parts.values()]
        cached = set[int]().union(*(runs.evict_held() for runs in parts))
        held = self.state.kept.note_all(self, None, [self.live], own=1, skipped=cached)
        if cached and not cached.isdisjoint(map(id, reachable_from(held))):
            # User code holds the list or dict itself, and later turns must not share its items.
            self.stop_sharing()

    def stop_sharing(self) -> None:
        for _, runs in self._layout.parts.values():
            runs.evict_mutable()

    def drop(self) -> None:
        super().drop()
        self._prepared_layout = SHORT

    def continue_with(self, value: Any) -> None:  # noqa: ANN401 - of the declared type
        """Keep using the working copy that ``ctx.commit()`` has just committed."""
        for route, runs in self._layout.parts.values():
            runs.borrow(route.follow(value))

    def replay(self, payload: msgspec.Raw, removed: msgspec.Raw, allowed: PickleAllowed | None) -> None:
        self._layout = SHORT  # `check_replayed` rebuilds it once, after the last record
        if removed == SPLIT_EDITS:  # a `value` field has no keys to remove, so this slot holds the kind of payload
            self.note(None, RELEASED)
            self.stored = split.replayed(payload, NO_BLOCKS if self.stored is MISSING else self.stored)
            self.live = MISSING
            self.replayed = True
        else:
            self.stored = unsplit(self.stored, self.form)
            super().replay(payload, removed, allowed)

    def check_replayed(self) -> None:
        if self.replayed:
            replayed = self.stored
            self.stored = unsplit(self.stored, self.form)
            super().check_replayed()
            self._rebuild_layout()
            if isinstance(replayed, Split) and isinstance(self.stored, Split):
                # The store has most of the replayed blocks, so the next epoch need not write them.
                self.replace_blocks({path: replayed.parts.get(path, new) for path, new in self.stored.parts.items()})

    def load(self, segments: list[bytes], removed: bytes, allowed: PickleAllowed | None) -> None:
        super().load(segments, removed, allowed)
        if segments:
            self._rebuild_layout()

    def clear(self) -> None:
        super().clear()
        self._rebuild_layout()

    def keep_whole(self) -> None:
        """From now on, decode and encode the value only through `form`, never in parts. Call it between turns."""
        self.whole = True
        self.stored = unsplit(self.stored, self.form)
        self._layout = SHORT

    def replace_blocks(self, parts: dict[Path, Blocks]) -> None:
        """Before the first turn, divide the same items into other blocks. The empty path is the value itself."""
        self.stored = self.stored._replace(parts=parts) if isinstance(self.stored, Split) else parts[()]
        if self._layout.parts:
            runs = {path: (route, Runs(route.schema, parts[path])) for path, (route, _) in self._layout.parts.items()}
            self._layout = self._layout._replace(stored=self.stored, parts=runs)

    def _rebuild_layout(self) -> None:
        """Lay out a committed form that no turn has produced: a default, or one from a snapshot or the log."""
        self._layout = SHORT
        if self.stored is MISSING or self.whole or is_short(self.stored):
            return
        layout = Layout(self.stored).with_new_parts(self)
        self.stored = layout.stored
        if layout.parts:
            self._layout = layout
