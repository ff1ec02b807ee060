"""An agent's saved state: `value` and `keyed` fields, turns over them, and the past that cuts need.

Theory of operation:
    * Between turns each field holds its *committed* form: plain objects (int, str, ...) as they are, everything else as
      encoded bytes. Nothing that a handler can reach is ever in it, so a cut has nothing to copy.
    * A turn works on buffers: what it writes, and the working copies of mutable values that it read. At turn commit the
      touched mutable values are encoded again and compared; then all fields change together. A rollback drops the
      buffers. So an `await` in the middle of a turn hides nothing from a cut: it sees the committed form, the state
      before the turn.
    * The past that open cuts need is kept by `participant.state.history`: copy-on-write per key.
    * After a turn that set or changed a mutable value, the next turn gets a decoded copy of what came in: what an agent
      sees is what a restore would give it, two fields never share an object, and an object kept elsewhere (by a task that
      outlives its turn, in a plain attribute) has no way back into the state, and
      `participant.state.kept` warns of writes to it. A working copy that is kept from turn to turn
      is compared with the committed form when it is read.

A handler that reads a mutable value pays for its encoding when it is read and at turn commit, also if it did not change it.
Long lists and dicts are the exception (`participant.state.long.values`).
"""

from __future__ import annotations

from collections.abc import Callable, Container
from contextvars import ContextVar
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar, cast, overload

import msgspec

from participant.state.cells import ObjectCell, PlainCell, WholeCell
from participant.state.encoding.lenient import CapturedForm
from participant.state.encoding.schema import Kind, Schema
from participant.state.encoding.serializers import Serializer, unpickle_own
from participant.state.forms import BlocksForm, Form, PickleForm, RedactedForm, whole_form
from participant.state.history import MISSING, Cell, CutClock
from participant.state.in_step import STEP_WATCH
from participant.state.kept import Kept
from participant.state.keyed_state import KeyedState
from participant.state.long.values import LongCell
from protocol.errors import LocalProtocolError, Unsavable

if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Self

    from participant.state.changes import Change
    from participant.state.owner import StateOwner

T = TypeVar("T")
K = TypeVar("K")
V = TypeVar("V")


class TurnContext(Protocol):
    """What says whether a turn has ended."""

    closed: bool

    @property
    def outlived(self) -> bool:
        """It has committed, and has started tasks that may still run."""
        ...


TURN_CONTEXT: Final[ContextVar[TurnContext | None]] = ContextVar("cleancut turn", default=None)
"""The turn in which the code that runs now was started; a driver sets it. Tasks inherit it: so a task that outlives its turn
is told from the next turn, which may be open by then."""


_step_watch: Final = STEP_WATCH.get


class RecordExtras(Protocol):
    """Keeps the unknown fields of an agent's records (`participant.state.preserving`)."""

    def clear(self) -> None:
        """Forget the records that the last turn has decoded."""

    def check_commit(self) -> None:
        """Raise `Unsavable` if the prepared changes may lose an unknown field."""


class AgentState:
    """The fields of one agent and whether a turn is open."""

    __slots__ = (
        "adopted",
        "agent_id",
        "as_json",
        "cells",
        "changes",
        "clock",
        "kept",
        "known_defaults",
        "logged",
        "open",
        "record_extras",
        "touched",
        "unknown",
        "would_lose_fields",
    )

    def __init__(self, agent_id: str, specs: Iterable[tuple[Field[Any], Serializer]]) -> None:
        self.agent_id = agent_id
        self.clock = CutClock()
        self.open = True
        """A turn runs. Also True until a participant adopts the agent: ``__init__`` may set first values."""
        self.adopted = False
        self.as_json = False
        """Epochs hold the fields as JSON."""
        self.touched: list[Cell] = []
        self.kept = Kept()
        self.logged = False
        """Turn commits go into a write-ahead log."""
        self.changes: list[Change] = []
        """What the last turn commit changed, if turn commits are logged."""
        self.cells: dict[str, Any] = {spec.name: spec.make_cell(self, serializer) for spec, serializer in specs}
        self.unknown: tuple[tuple[str, Any], ...] = ()
        """The name and `SavedField` of each saved field that the class lacks. They are written back unchanged."""
        self.record_extras: RecordExtras | None = None
        """None unless the agent has loaded a record with an unknown field."""
        self.known_defaults: Container[bytes] = ()
        """The `default_key` of the record fields that other versions of the code have."""
        self.would_lose_fields = False
        """The last turn could not commit without losing an unknown field, so it has to wait for other code."""

    def adopt(self, clock: CutClock) -> None:
        """Make what ``__init__`` set the first committed state, on the participant's clock.

        Raises:
            Unsavable: A value grew in place into something that cannot be saved.
            LocalProtocolError: The agent already belongs to a participant.
        """
        if self.adopted:
            raise LocalProtocolError(f"agent {self.agent_id} already belongs to a participant")
        self.commit()
        self.adopted = True
        self.clock = clock
        for cell in self.cells.values():
            cell.start(clock)

    def field_names(self) -> set[str]:
        """The names of all fields that are saved, including the preserved ones."""
        return {*self.cells, *(name for name, _ in self.unknown)}

    def in_turn(self) -> bool:
        """Whether a turn is open, and it is not a task of an earlier one that asks."""
        if not self.open:
            return False
        context = TURN_CONTEXT.get()
        return context is None or not context.closed or not self.adopted

    def copied(self, cell: Cell, value: T) -> T:
        """A mutable value was read outside of a turn, which gives a copy. A task of an earlier turn may mean to change it."""
        if (context := TURN_CONTEXT.get()) is not None and context.outlived:
            self.kept.given_late(cell, value)
        return value

    def begin(self) -> None:
        """Open a turn."""
        assert not self.open, "one turn at a time per agent"
        self.open = True
        if self.record_extras is not None:
            self.record_extras.clear()
            self.would_lose_fields = False
        if self.kept.references:
            self.kept.begin()

    def commit(self) -> None:
        """Make the turn's changes the committed state, all or none.

        Raises:
            Unsavable: A value grew in place into something that cannot be saved; the turn is still open, nothing changed.
        """
        touched = self.touched
        if len(touched) == 1 and not self.logged and self.record_extras is None:
            # Most turns write one field, and the loops below would cost more than its change.
            cell = touched[0]
            cell.prepare()
            cell.apply()
            touched.clear()
        elif touched:
            for cell in touched:
                cell.prepare()
            if self.record_extras is not None:
                self.record_extras.check_commit()
            if self.logged:
                self.changes = [change for cell in touched if (change := cell.change()) is not None]
            for cell in touched:
                cell.apply()
            touched.clear()
        elif self.logged:
            self.changes = []
        if self.kept.references:
            self.kept.committed()
        self.open = False

    def rollback(self) -> None:
        """Drop the turn's changes."""
        for cell in self.touched:
            cell.drop()
        self.touched.clear()
        self.kept.rolled_back()
        self.open = False

    def abandon(self) -> None:
        """Drop the turn's changes without asking the agent's own `restore`."""
        for cell in tuple(self.touched):  # a blocking handler may still be adding to it
            if isinstance(cell, WholeCell):
                cell.touched = False
            else:
                cell.drop()
        self.touched.clear()
        self.open = False

    def reset(self) -> None:
        """Return to the committed state, whatever the thread of an abandoned turn has done since. Between turns only."""
        for cell in self.cells.values():
            if isinstance(cell, WholeCell):
                cell.give_to_agent()
                continue
            cell.drop()
            if isinstance(cell, KeyedState):
                cell.live.clear()
        self.touched.clear()

    def check_write(self, cell: Cell) -> None:
        """Refuse a write outside of a turn, and warn of one inside a step."""
        context = TURN_CONTEXT.get()
        # As `in_turn`, without its call: each write comes here.
        if not self.open or (context is not None and context.closed and self.adopted):
            raise LocalProtocolError(
                f"agent {self.agent_id}: {cell.name} was written outside of a turn. State changes only inside a handler, where "
                f"they take effect together with its sends or not at all; send the agent a message instead"
            )
        if (watch := _step_watch()) is not None:
            watch.wrote(cell)


def list_schema(item: Any) -> Schema:  # noqa: ANN401 - a type form
    """Of lists of such items."""
    return Schema(GenericAlias(list, (item,)))


def _raw_decoder(keys: Schema) -> Callable[[Any], list[tuple[Any, msgspec.Raw]]]:
    """The decoder of a keyed field's segment, ``[[key, value], ...]``, that leaves values as they are."""
    if keys.plain is not None:
        pair = tuple[keys.plain, msgspec.Raw]  # type: ignore[name-defined]
        return msgspec.msgpack.Decoder(list[pair]).decode
    return lambda data: [(keys.decode(key), item) for key, item in _decode_raws(data)]


_decode_raws: Final = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, msgspec.Raw]]).decode


class Field(Generic[T]):
    """Base of the two descriptors."""

    __slots__ = ("declared", "name", "problem", "redact", "schema")

    def __init__(self, declared: Any, redact: Callable[[Any], Any] | None = None) -> None:  # noqa: ANN401 - a type form
        if redact is not None and not callable(redact):
            raise TypeError("redact is a function that takes the value and returns what is saved")
        self.declared = declared
        self.redact = redact
        self.problem = ""
        """Why msgpack cannot save values of this type; such a field is refused unless its agent uses cloudpickle."""
        try:
            self.schema = Schema(declared)
        except TypeError as error:
            self.problem = str(error)
            self.schema = Schema(Any)
        self.name = ""

    def __set_name__(self, owner: type, name: str) -> None:
        if name.startswith("_cc_"):
            raise TypeError(f"{owner.__qualname__}.{name}: names that begin with _cc_ are taken")
        self.name = name

    def make_cell(self, state: AgentState, serializer: Serializer) -> Any:  # noqa: ANN401 - a cell
        """This field's values for one agent."""
        raise NotImplementedError

    def _whole_form(self, serializer: Serializer) -> Form:
        form: Form = PickleForm(self.declared) if serializer == "cloudpickle" else whole_form(self.schema)
        return form if self.redact is None else cast("Form", RedactedForm(form, self.redact))


class Value(Field[T]):
    """A field with one value; made by `value`."""

    __slots__ = ("_pickled", "default")

    def __init__(self, declared: Any, default: Any, redact: Callable[[Any], Any] | None = None) -> None:  # noqa: ANN401 - a type form and its value
        super().__init__(declared, redact)
        self.default: Any = MISSING
        self._pickled = b""
        """A default that only cloudpickle can save."""
        if default is not MISSING:
            try:
                # Kept encoded, so that no two agents share a mutable default.
                plain = self.schema.kind is Kind.PLAIN
                self.default = (self.schema.check_plain if plain else self.schema.encode)(default, "", "default")
            except Unsavable as error:
                self._pickled = self._only_pickled(default, error)
                self.problem = self.problem or str(error)

    def _only_pickled(self, default: object, refusal: Unsavable) -> bytes:
        """The agent's class is not made yet, so its serializer is not known. A default that suits none is refused at once."""
        try:
            return PickleForm(self.declared).save(default, "", "default")
        except Unsavable as error:
            raise TypeError(str(error if self.problem else refusal)) from None

    def fresh_default(self) -> Any:  # noqa: ANN401 - of the declared type
        """The default, never the same mutable object twice; or MISSING."""
        if self._pickled:
            return unpickle_own(self._pickled)
        if self.default is MISSING or self.schema.kind is Kind.PLAIN:
            return self.default
        return self.schema.decode(self.default)

    @overload
    def __get__(self, agent: None, owner: type) -> Self: ...
    @overload
    def __get__(self, agent: StateOwner, owner: type) -> T: ...
    def __get__(self, agent: StateOwner | None, owner: type) -> Self | T:
        if agent is None:
            return self
        current = agent._cc_cells[self.name].current  # noqa: SLF001 - the agent's state is ours
        if current is MISSING:
            raise AttributeError(f"agent {agent.id}: {self.name} has no default and was never set")
        return current  # type: ignore[no-any-return]  # `cast` is a call, and this is read in every turn

    def __set__(self, agent: StateOwner, value: T) -> None:
        agent._cc_cells[self.name].set(value)  # noqa: SLF001 - the agent's state is ours

    def make_cell(self, state: AgentState, serializer: Serializer) -> PlainCell | ObjectCell:
        if serializer == "cloudpickle" or self.redact is not None:
            return ObjectCell(self, state, self._whole_form(serializer))
        if self.schema.kind is Kind.PLAIN:
            return PlainCell(self, state)
        if BlocksForm.fits(self.schema):
            return LongCell(self, state, BlocksForm(self.schema))
        return (LongCell if self.schema.kind is Kind.MUTABLE else ObjectCell)(self, state, whole_form(self.schema))


class Keyed(Field[V], Generic[K, V]):
    """A field with many values by key; made by `keyed`."""

    __slots__ = ("decode_keys", "decode_plain", "decode_raw", "key_schema", "pairs")

    def __init__(self, key_type: Any, value_type: Any, redact: Callable[[Any], Any] | None = None) -> None:  # noqa: ANN401 - type forms
        super().__init__(value_type, redact)
        self.key_schema = Schema(key_type)
        if self.key_schema.kind is Kind.MUTABLE:
            raise TypeError(f"keys of type {self.key_schema.shown} can change: use str, int, bytes or tuples of them")
        key, item = self.key_schema.declared, self.schema.declared
        self.decode_keys = list_schema(key).decode
        self.pairs = list_schema(GenericAlias(tuple, (key, item)))
        """Of a segment, ``[[key, value], ...]``."""
        self.decode_plain = self.pairs.decode
        self.decode_raw = _raw_decoder(self.key_schema)

    @overload
    def __get__(self, agent: None, owner: type) -> Self: ...
    @overload
    def __get__(self, agent: StateOwner, owner: type) -> KeyedState[K, V]: ...
    def __get__(self, agent: StateOwner | None, owner: type) -> Self | KeyedState[K, V]:
        if agent is None:
            return self
        cell: KeyedState[K, V] = agent._cc_cells[self.name]  # noqa: SLF001 - the agent's state is ours
        return cell

    def __set__(self, agent: StateOwner, value: KeyedState[K, V]) -> None:
        if value is agent._cc_cells[self.name]:  # noqa: SLF001 - `self.orders |= {...}` sets what it got
            return
        raise AttributeError(f"{self.name} is a keyed field: change it by key, or use .clear() and .update(...)")

    def make_cell(self, state: AgentState, serializer: Serializer) -> KeyedState[K, V]:
        if serializer == "cloudpickle" or self.redact is not None:
            return KeyedState(self, state, self._whole_form(serializer))
        return KeyedState(self, state, None if self.schema.kind is Kind.PLAIN else whole_form(self.schema))


_WHOLE_FIELD: Final = Field[Any](Any)
_WHOLE_FIELD.name = "capture"


def whole_cell(agent: StateOwner, state: AgentState, serializer: Serializer) -> WholeCell:
    """The one cell of what an agent captures by itself."""
    schema = _WHOLE_FIELD.schema
    form: Form = PickleForm(Any) if serializer == "cloudpickle" else CapturedForm(schema)
    return WholeCell(_WHOLE_FIELD, state, form, agent)


@overload
def value(declared: type[T], *, default: T = ..., redact: Callable[[T], T] | None = None) -> Value[T]: ...
@overload
def value(declared: object, *, default: Any = ..., redact: Callable[[Any], Any] | None = None) -> Value[Any]: ...  # noqa: ANN401 - of the declared type
def value(declared: object, *, default: Any = MISSING, redact: Callable[[Any], Any] | None = None) -> Value[Any]:
    """One saved value of an agent.

    Args:
        declared: Its type: int, str, list[str], a dataclass, a msgspec Struct, ... What is set is checked against it.
        default: First value; each agent gets its own copy. Without one, reading before the first write raises
            AttributeError.
        redact: Gets a copy of each new value, and returns it without secrets. Only that is saved, and later turns see it.

    Raises:
        TypeError: The default is not of the type. A type or a default that needs cloudpickle is refused when the agent's
            class is made, unless that is its serializer.
    """
    return Value(declared, default, redact)


@overload
def keyed(key_type: type[K], value_type: type[V], *, redact: Callable[[V], V] | None = None) -> Keyed[K, V]: ...
@overload
def keyed(key_type: type[K], value_type: object, *, redact: Callable[[Any], Any] | None = None) -> Keyed[K, Any]: ...
def keyed(key_type: Any, value_type: Any, *, redact: Callable[[Any], Any] | None = None) -> Keyed[Any, Any]:
    """Many saved values of an agent by key; only what changed is written in an epoch. `redact` is as in `value`.

    Raises:
        TypeError: Keys of the type can change or have no schema. A value type without schema is refused when the agent's
            class is made.
    """
    return Keyed(key_type, value_type, redact)


__all__ = [
    "AgentState",
    "CutClock",
    "Field",
    "Keyed",
    "KeyedState",
    "Serializer",
    "Value",
    "keyed",
    "value",
    "whole_cell",
]
