"""The transactional mapping behind an agent's `keyed` field.

Each entry has a *committed form* (a scalar or encoded bytes), which snapshots read. A turn's writes, and its decoded
*working copies* of mutable values, are buffered until it commits. `participant.state.fields` describes the design.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, MutableMapping
from itertools import islice, repeat
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import msgspec

from participant.state.cells import FAST_CHECKS, LARGE_CHANGE_BYTES, warn_of_large_change
from participant.state.changes import NOTHING, Change
from participant.state.encoding.ambiguity import Naming
from participant.state.encoding.exact import step_into
from participant.state.encoding.schema import ENCODER
from participant.state.encoding.serializers import PickleAllowed, Serializer
from participant.state.encoding.untyped_enums import refusing_enums
from participant.state.forms import Form, container_header
from participant.state.history import DELETED, MISSING, RELEASED, Cell
from participant.state.in_step import STEP_WATCH
from participant.state.key_changes import KeyChanges
from participant.state.key_order import KeyOrder, prefix_type
from participant.state.long.watch import NEAR_MAX

if TYPE_CHECKING:
    from participant.state.fields import AgentState, Keyed

K = TypeVar("K")
V = TypeVar("V")

LIVE_KEPT: Final = 64
"""Decoded values cached per field between turns. Avoids decoding hot keys repeatedly, with bounded memory."""
LIVE_KEPT_IN_TURN: Final = 1_024
"""The cache limit within a turn, which may iterate over all keys."""
_MISSED_MAX: Final = 16
"""Every turn notes these, in case it commits. A job looks for its position before it works through its rows."""


class Loan:
    """Held by the reads that use a keyed field's committed entries while turns may commit."""

    __slots__ = ("__weakref__",)


class KeyedState(Cell, MutableMapping[K, V]):
    """The value of a `keyed` field: a mapping that is saved key by key.

    Iteration follows insertion order, but a restore may change that order, so do not rely on it.
    """

    __slots__ = (
        "data",
        "encodings",
        "form",
        "key_changes",
        "key_schema",
        "live",
        "loan",
        "mutable",
        "naming",
        "order",
        "popped_absent",
        "prepared",
        "replayed",
        "was_cleared",
        "writes",
    )

    shape = "keyed"

    def __init__(self, spec: Keyed[K, V], state: AgentState, form: Form | None) -> None:
        super().__init__(spec, state)
        self.key_schema = spec.key_schema
        self.form = form
        """The codec of the values, or None for scalars."""
        self.mutable = form is not None and form.mutable
        self.naming = Naming.UNKNOWN
        self.data: dict[Any, Any] = {}
        """Committed forms."""
        self.loan: weakref.ref[Loan] | None = None
        self.writes: dict[Any, Any] = {}
        """What the turn set, and the working copies of mutable values that it read."""
        self.key_changes: KeyChanges | None = None
        """Kept only once the turn has asked for the length or an iterator, since most turns never do."""
        self.encodings: dict[Any, Any] = {}
        """Committed forms of what the turn set."""
        self.prepared: dict[Any, Any] = {}
        """Committed forms of all `writes`, while the turn commits."""
        self.live: dict[Any, Any] = {}
        """Decoded copies of committed values."""
        self.replayed: set[Any] = set()
        """Keys that a replay has set, until it is checked."""
        self.order: KeyOrder | None = None
        self.was_cleared = False
        """Internal: the program has called `clear` (`participant.agents.endings.overtaken`)."""
        self.popped_absent: list[Any] = []
        """Internal: the keys that `pop` has not found in this turn. A job may reset its position like that."""

    @property
    def serializer(self) -> Serializer:
        """Format of the values."""
        return "msgpack" if self.form is None else self.form.serializer

    def __getitem__(self, key: K) -> V:
        writes = self.writes
        value: V
        if (
            writes
            and (value := writes.get(key, MISSING)) is not MISSING
            # A working copy is for its turn alone, not for a task of an earlier one.
            and (not self.mutable or self.state.in_turn())
        ):
            if value is DELETED:
                raise KeyError(key)
            if self.mutable and (watch := STEP_WATCH.get()) is not None:
                watch.read(self, value)
            return value
        try:
            stored: V = self.data[key]
        except KeyError:
            self._note_missed(key)
            raise
        if self.form is None:
            return stored
        if self.mutable and not self.state.in_turn():
            return cast("V", self.state.copied(self, self.form.load(stored)))
        value = self.live.get(key, MISSING)
        # Decode again if the cached copy was modified through a reference held outside a turn.
        if value is MISSING or (self.mutable and not self.form.is_form_of(stored, value)):
            if len(self.live) >= LIVE_KEPT_IN_TURN:
                self.live.clear()
            value = self.live[key] = self.form.load(stored)
        if self.mutable:
            # `setdefault`, because a blocking handler's thread may have written the key meanwhile.
            value = writes.setdefault(key if type(key) is self.key_schema.plain else self._normalized(key), value)
            if not self.touched:
                self.touch()
            if (watch := STEP_WATCH.get()) is not None:
                watch.read(self, value)
        return value

    def working_copies(self) -> list[Any]:
        if not self.mutable:
            return []
        newest = list(islice(reversed(self.writes.values()), self._entries_checked()))
        return [value for value in newest if value is not DELETED]

    def committed_form(self, key: object) -> object:
        return self.data.get(key)

    def lend(self) -> Loan:
        """Internal: leave the dict that is `data` now unchanged for as long as the result exists."""
        loan = None if self.loan is None else self.loan()
        if loan is None:
            loan = Loan()
            self.loan = weakref.ref(loan)
        return loan

    def _end_loan(self) -> None:
        """Call before changing `data`. It is copied only if a read still uses it, which few do across a commit."""
        if self.loan is not None and self.loan() is not None:
            self.data = dict(self.data)
        self.loan = None

    def _entries_checked(self) -> int | None:
        return None if self.is_fully_checked else NEAR_MAX

    def note_retained(self) -> None:
        if not self.mutable:
            return
        self.turns += 1
        writes = self.writes
        live = self.live
        kept = self.state.kept
        for key in list(islice(writes, self._entries_checked())):
            if writes[key] is not DELETED and kept.note(
                self, key, [writes[key]], own=1 + (live.get(key) is writes[key])
            ):
                live.pop(key, None)

    def _normalized(self, key: object) -> Any:  # noqa: ANN401 - a key
        """Normalize a key to its saved type. Equal keys such as True and 1 have different encodings."""
        with contextlib.suppress(Exception):  # a key's own code may raise anything
            copy = self.key_schema.decode(self.key_schema.write(key))
            if copy == key and hash(copy) == hash(key):
                return copy
        return next((own for own in (*self.data, *self.writes) if own == key), key)

    def __setitem__(self, key: K, value: V) -> None:
        state = self.state
        state.check_write(self)
        schema = self.key_schema
        checked = key
        if not FAST_CHECKS[schema.plain](key):
            if schema.plain:
                checked = schema.check_plain(key, state.agent_id, f"key {step_into(self.name, key)}")
            else:
                schema.encode(key, state.agent_id, f"key {step_into(self.name, key)}")
                checked = key if schema.passes_fast_check(key) else self._normalized(key)
        if self.form is None:
            plain = self.spec.schema
            if not FAST_CHECKS[plain.plain](value):
                value = plain.check_plain(value, state.agent_id, step_into(self.name, key))
        elif not (self.mutable and self.writes.get(checked, MISSING) is value):
            path = step_into(self.name, key)
            if self.spec.checks_enums:
                with refusing_enums():
                    self.encodings[checked] = self.form.save(value, state.agent_id, path)
            else:
                self.encodings[checked] = self.form.save(value, state.agent_id, path)
        # `stage` is inlined, because this runs on every write.
        if self.key_changes is not None and checked not in self:
            self.key_changes.add(checked)
        self.writes[checked] = value
        if not self.touched:
            self.touched = True
            state.touched.append(self)

    def stage(self, key: object, value: object) -> None:
        """Internal: add a checked value, or `DELETED`, to the turn's writes."""
        if self.key_changes is not None:
            if value is DELETED and key in self:
                self.key_changes.delete(key)
            elif value is not DELETED and key not in self:
                self.key_changes.add(key)
        self.writes[key] = value
        if not self.touched:
            self.touch()

    def _key_changes(self) -> KeyChanges:
        if (known := self.key_changes) is not None:
            return known
        changes = KeyChanges(self.data)
        for key, value in self.writes.copy().items():
            if key not in self.data:
                changes.add(key)
            if value is DELETED:
                changes.delete(key)
        if self.state.in_handler():  # another reader could miss a write of a blocking handler's thread
            self.key_changes = changes
        return changes

    def __delitem__(self, key: K) -> None:
        state = self.state
        state.check_write(self)
        if key not in self:
            raise KeyError(key)
        saved_key = key if type(key) is self.key_schema.plain else self._normalized(key)
        self.stage(saved_key, DELETED)
        self.encodings.pop(saved_key, None)

    def pop(self, key: K, default: Any = MISSING) -> Any:  # noqa: ANN401 - a value, or any default
        """Remove a key and return its value, as `dict.pop` does."""
        if default is MISSING or key in self:
            value = self[key]
            del self[key]
            return value
        if self.state.in_handler() and self._is_valid_key(key):
            self.popped_absent.append(key)
            self.touch()
        return default

    def _is_valid_key(self, key: object) -> bool:
        return type(key) is self.key_schema.plain or self.key_schema.passes_fast_check(key)

    def __contains__(self, key: object) -> bool:
        if self.writes and (value := self.writes.get(key, MISSING)) is not MISSING:
            return value is not DELETED
        if key in self.data:
            return True
        self._note_missed(key)
        return False

    def _note_missed(self, key: Any) -> None:  # noqa: ANN401 - any key
        state = self.state
        if len(state.missed) < _MISSED_MAX and state.in_handler() and self._is_valid_key(key):
            state.missed += ((self.name, key),)

    def __iter__(self) -> Iterator[K]:
        if not self.writes:
            return iter(self.data)
        if self.state.in_handler():
            return iter(self._key_changes())
        # Other readers need a copy, because the turn may commit while they iterate.
        writes = self.writes.copy()  # a blocking handler's thread may add to it during iteration
        data = self.data
        kept = [key for key in data if writes.get(key) is not DELETED]
        kept.extend(key for key, value in writes.items() if value is not DELETED and key not in data)
        return iter(kept)

    def scan(self, prefix: str | bytes | tuple[Any, ...]) -> Iterator[tuple[K, V]]:
        """Iterate in key order over the items whose keys start with the prefix. The field may change meanwhile.

        Raises:
            TypeError: The keys are not sortable strings, bytes or tuples, or the prefix has a different type.
        """
        self.check_prefix(prefix)
        return ((key, self[key]) for key in self.key_order().with_prefix(prefix, self.writes) if key in self)

    def check_prefix(self, prefix: object) -> None:
        """Internal: raise `TypeError` unless this is a valid prefix for the key type."""
        if not isinstance(prefix, prefix_type(self.key_schema.info)):
            raise TypeError(
                f"{self.name}.scan({prefix!r}): keys and prefix must both be str, bytes or tuple, and the keys are "
                f"{self.key_schema.shown}"
            )

    def key_order(self) -> KeyOrder:
        """Internal: return the sorted index of the committed keys."""
        order = self.order = KeyOrder(self.data) if self.order is None else self.order.renewed(self.data)
        return order

    def __len__(self) -> int:
        return len(self.data) + (self._key_changes().growth if self.writes else 0)

    def __repr__(self) -> str:
        return f"<keyed {self.name} of {self.state.agent_id}: {len(self)} keys>"

    def prepare(self) -> None:
        if self.form is None:
            return
        agent = self.state.agent_id
        prepared: dict[Any, Any] = {}
        for key, value in self.writes.items():
            if value is DELETED:
                prepared[key] = DELETED
                continue
            base = self.encodings.get(key, MISSING)
            if base is MISSING:
                base = self.data[key]
            prepared[key] = self.form.again(value, base, agent, step_into(self.name, key)) if self.mutable else base
        self.prepared = prepared

    def change(self) -> Change | None:
        data = self.data
        source = self.writes if self.form is None else self.prepared
        pairs: list[bytes] = []
        deleted: list[bytes] = []
        for key, written in self.writes.items():
            old = data.get(key, MISSING)
            if written is DELETED:
                if old is not MISSING:
                    deleted.append(self.key_schema.write(key))
                continue
            new = source[key]
            if new is old or (new == old and type(new) is type(old)):
                continue
            encoded = ENCODER.encode(new) if self.form is None else bytes(self.form.logged(new, ()))
            if len(encoded) >= LARGE_CHANGE_BYTES:
                warn_of_large_change(self, old)
            pairs += (b"\x92", self.key_schema.write(key), encoded)
        if not pairs and not deleted:
            return None
        payload = b"".join((container_header(len(pairs) // 3, is_map=False), *pairs))
        removed = (
            msgspec.Raw(b"".join((container_header(len(deleted), is_map=False), *deleted))) if deleted else NOTHING
        )
        return (self.name, msgspec.Raw(payload), removed)

    def replay(self, payload: msgspec.Raw, removed: msgspec.Raw, allowed: PickleAllowed | None) -> None:
        spec = cast("Keyed[K, V]", self.spec)
        self.order = None
        self._end_loan()
        data = self.data
        form = self.form
        if form is None:
            pairs = spec.decode_plain(payload)
            data.update(pairs)
        else:
            agent = self.state.agent_id
            pairs = [
                (key, form.replayed(item, (), allowed, agent, step_into(self.name, key)))
                for key, item in spec.decode_raw(payload)
            ]
            data.update(pairs)
            self.live.clear()
            self.replayed.update(key for key, _ in pairs)
        deleted = spec.decode_keys(removed) if removed != NOTHING else ()
        for key in deleted:
            data.pop(key, None)
        if self.clock.generation:
            for key in (*(key for key, _ in pairs), *deleted):
                self.note(key, RELEASED)

    def check_replayed(self) -> None:
        for key in self.replayed & self.data.keys():
            assert self.form is not None, "plain values are not noted"
            self.form.check(self.data[key])
        self.replayed = set()

    def apply(self) -> None:
        self.key_changes = None
        if self.popped_absent:
            self.popped_absent = []
        if self.loan is not None:
            self._end_loan()
        data = self.data
        new_forms = self.writes
        if self.order is not None:
            self.order.changed.update(key for key, new in self.writes.items() if new is DELETED or key not in data)
            if self.order.outdated:
                self.order = None
        if self.form is not None:
            self._drop_outdated_copies()
            new_forms = self.prepared
        # As `Cell.note`, for many keys at once.
        clock = self.clock
        changes = self.changes if self.generation == clock.generation else self.interval()
        keep_old_values = clock.newest_open > self.read_through
        if keep_old_values:
            self.holds_old = True
        for key, new in new_forms.items():
            old = data.get(key, MISSING)
            if new is DELETED:
                if old is MISSING:
                    continue
                del data[key]
            elif new is old or (new == old and type(new) is type(old)):
                continue
            else:
                data[key] = new
            if clock.generation and key not in changes:
                changes[key] = old if keep_old_values else RELEASED
        new_forms.clear()
        self.touched = False

    def _drop_outdated_copies(self) -> None:
        """Evict changed values from the cache, since user code may still reference objects inside them."""
        self.note_retained()
        live = self.live
        for key, new in self.prepared.items():
            old = self.data.get(key, MISSING)
            if key in self.encodings or not (new is old or (new == old and type(new) is type(old))):
                live.pop(key, None)
        if len(live) > LIVE_KEPT:
            live.clear()
        self.writes.clear()
        self.encodings.clear()

    def drop(self) -> None:
        self.key_changes = None
        self.popped_absent = []
        for key in list(self.writes):  # a blocking handler may still be adding to it
            self.live.pop(key, None)
        self.writes.clear()
        self.encodings.clear()
        self.prepared = {}
        self.touched = False

    def stored_at(self, generation: int, key: object) -> Any:  # noqa: ANN401 - a committed form
        """The committed form of `key` at a cut; MISSING if it was not there."""
        past = self.past(generation, key)
        return self.data.get(key, MISSING) if past is RELEASED else past

    def stored_many(self, generation: int, keys: list[Any]) -> list[Any]:
        """`stored_at` for each of these keys."""
        data = self.data
        if self.generation < generation:
            # The field has not changed since the cut, so the history is not needed.
            return list(map(data.get, keys, repeat(MISSING)))
        if any(interval[0] >= generation for interval in self.history):
            return [self.stored_at(generation, key) for key in keys]
        current = list(map(data.get, keys, repeat(MISSING)))
        before = list(map(self.changes.get, keys, repeat(RELEASED)))
        return [now if old is RELEASED else old for now, old in zip(current, before, strict=True)]

    def keys_at(self, generation: int) -> list[Any]:
        """All keys at a cut, and maybe some that came later: their value at the cut is MISSING.

        This cannot be interrupted, so it is a bulk copy. The caller filters out the later keys incrementally.
        """
        data = self.data
        keys = list(data)
        keys.extend(key for key in self.changed(generation, self.clock.generation + 1) if key not in data)
        return keys

    def load(self, segments: list[bytes], removed: bytes, allowed: PickleAllowed | None) -> None:
        """Load the committed state from a snapshot."""
        spec = cast("Keyed[K, V]", self.spec)
        self._empty()
        if isinstance(segments, DecodedSegments) and segments.fits(self):
            self.data = segments.take()
        else:
            for segment in segments:
                self.decode_into(self.data, segment, allowed)
        data = self.data
        if removed:
            for key in spec.decode_keys(removed):
                data.pop(key, None)
        self._note_all_keys()

    def _note_all_keys(self) -> None:
        """As `Cell.note` for each key, several times as fast."""
        if self.clock.generation and self.data:
            earlier = self.interval()
            self.changes = dict.fromkeys(self.data, RELEASED)
            self.changes.update(earlier)

    def decode_into(self, entries: dict[Any, Any], segment: bytes, allowed: PickleAllowed | None) -> None:
        """Internal: check one segment of a snapshot, and add its committed forms."""
        spec = cast("Keyed[K, V]", self.spec)
        if self.form is None:
            entries.update(spec.decode_plain(segment))
        elif self.form.serializer == "msgpack" and _decodes(spec, segment):
            entries.update({key: bytes(item) for key, item in spec.decode_raw(segment)})
        else:
            self._load_each(entries, segment, allowed)

    def _load_each(self, entries: dict[Any, Any], segment: bytes, allowed: PickleAllowed | None) -> None:
        """Load entries one at a time. Used for pickles, and for invalid segments so that the error names the entry."""
        spec = cast("Keyed[K, V]", self.spec)
        assert self.form is not None, "plain values are decoded as they are"
        for key, item in spec.decode_raw(segment):
            raw = bytes(item)
            if self.form.serializer == "cloudpickle":
                raw = msgspec.msgpack.decode(item, type=bytes)
            entries[key] = self.form.restore(raw, allowed, self.state.agent_id, step_into(self.name, key))

    # The names `keys`, `items`, `values`, `get`, ... come from MutableMapping.
    def clear(self) -> None:
        """Remove every key, as part of the turn."""
        self.was_cleared = True
        for key in list(self):
            del self[key]

    def _empty(self) -> None:
        self._note_all_keys()
        self.data = {}
        self.loan = None
        self.order = None
        self.live = {}
        self.turns = 0


class DecodedSegments(list[bytes]):
    """A saved field's segments, together with what one cell has decoded from them before it loads them."""

    def __init__(self, segments: list[bytes], cell: KeyedState[Any, Any]) -> None:
        super().__init__(segments)
        self._cell: KeyedState[Any, Any] | None = cell
        self._form = cell.form
        self.entries: dict[Any, Any] = {}
        self.keys_encode_as_stored = True

    def fits(self, cell: KeyedState[Any, Any]) -> bool:
        """Whether this cell would decode the same. Its form changes if another field has records of newer code."""
        return cell is self._cell and cell.form is self._form

    def take(self) -> dict[Any, Any]:
        """Hand over the entries. The cell changes them, so another load must decode the segments."""
        self._cell = None
        return self.entries


def _decodes(spec: Keyed[Any, Any], segment: bytes) -> bool:
    """Whether all values of a segment match the declared type, checked in one call."""
    try:
        spec.pairs.load(segment)
    except Exception:  # noqa: BLE001 - a model's validation may raise anything; `_load_each` reports it
        return False
    return True
