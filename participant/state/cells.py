"""The values of one field of one agent: committed form, and the buffers of a turn. See `participant.state`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant.state.changes import NOTHING, Change
from participant.state.encoding.schema import ENCODER, INT_MAX, INT_MIN
from participant.state.encoding.serializers import PickleAllowed, Serializer
from participant.state.forms import Form
from participant.state.history import MISSING, RELEASED, Cell
from participant.state.in_step import STEP_WATCH
from protocol.errors import RecoveryError, Unsavable, describe
from protocol.limits import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from participant.state.fields import AgentState, Field, Value
    from participant.state.owner import StateOwner

log = logging.getLogger("cleancut.participant")


IS_JUST: Final[dict[type | None, Callable[[Any], bool]]] = {
    int: lambda value: type(value) is int and INT_MIN <= value <= INT_MAX,
    str: lambda value: type(value) is str and value.isascii() and len(value) <= VALUE_BYTES_MAX,
    bytes: lambda value: type(value) is bytes and len(value) <= VALUE_BYTES_MAX,
    float: lambda value: type(value) is float,
    bool: lambda value: type(value) is bool,
    None: lambda _: False,
}
"""By `Schema.plain`: whether `Schema.check_plain` has nothing to say. Asked first, because that takes much longer."""


class PlainCell(Cell):
    """A `value` of int, str, bool, float or bytes: kept as it is."""

    __slots__ = ("_is_just", "committed", "current", "schema")

    shape = "value"
    serializer: Serializer = "msgpack"

    def __init__(self, spec: Value[Any], state: AgentState) -> None:
        super().__init__(spec, state)
        self.schema = spec.schema
        self._is_just = IS_JUST[spec.schema.plain]
        self.current = self.committed = spec.default

    def set(self, value: Any) -> None:  # noqa: ANN401 - of the declared type
        """Write inside a turn."""
        state, is_just = self.state, self._is_just
        state.check_write(self)
        if not is_just(value):
            value = self.schema.check_plain(value, state.agent_id, self.name)
        self.current = value
        if not self.touched:
            self.touched = True
            state.touched.append(self)

    def change(self) -> Change | None:
        if self.current is self.committed:
            return None
        return (self.name, msgspec.Raw(ENCODER.encode(self.current)), NOTHING)

    def replay(self, payload: msgspec.Raw, removed: msgspec.Raw, allowed: PickleAllowed | None) -> None:
        self.note(None, RELEASED)
        self.current = self.committed = self.schema.decode(payload)

    def apply(self) -> None:
        self.touched = False
        if self.current is not self.committed:
            if self.generation != self.clock.generation or (self.generation and not self.changes):
                self.note(None, self.committed)  # only the first change after a cut counts
            self.committed = self.current

    def drop(self) -> None:
        self.touched = False
        self.current = self.committed

    def stored_at(self, generation: int) -> Any:  # noqa: ANN401 - a committed form
        """The committed form at a cut."""
        past = self.past(generation, None)
        return self.committed if past is RELEASED else past

    def load(self, segments: list[bytes], removed: bytes, allowed: PickleAllowed | None) -> None:
        """Take saved bytes as the committed state; see `load_cell`."""
        value = self.schema.decode(_only(segments)) if segments else cast("Value[Any]", self.spec).default
        self.note(None, RELEASED)
        self.current = self.committed = value

    def clear(self) -> None:
        """Back to the default."""
        self.current = self.committed = cast("Value[Any]", self.spec).default


class ObjectCell(Cell):
    """A `value` of any other type: kept encoded."""

    __slots__ = ("form", "live", "mutable", "prepared", "replayed", "stored", "written")

    shape = "value"

    def __init__(self, spec: Value[Any], state: AgentState, form: Form) -> None:
        super().__init__(spec, state)
        self.form = form
        self.mutable = form.mutable
        self.live: Any = MISSING
        """The working copy, or MISSING: not decoded yet."""
        self.written: Any = MISSING
        """Committed form of what the turn set, or MISSING."""
        self.prepared: Any = MISSING
        self.stored: Any = MISSING
        self.replayed = False
        """A replay has set it, and it was not checked yet."""
        self.clear()

    @property
    def serializer(self) -> Serializer:
        """Format of the stored form."""
        return self.form.serializer

    @property
    def current(self) -> Any:  # noqa: ANN401 - of the declared type
        """The turn's working copy; outside of a turn a copy of the committed value."""
        if self.mutable and not self.state.in_turn():
            return MISSING if self.stored is MISSING else self.state.copied(self, self.form.load(self.stored))
        if self.live is MISSING:
            if self.stored is MISSING:
                return MISSING
            self._renew()
        elif self.mutable and not self.touched and not self.form.is_form_of(self.stored, self.live):
            # Somebody outside of any turn has a reference to the working copy, and changed it.
            self._renew()
        if not self.mutable:
            return self.live
        if not self.touched:
            self.touch()
        return self._handed_out()

    def _handed_out(self) -> Any:  # noqa: ANN401 - of the declared type
        if (watch := STEP_WATCH.get()) is not None:
            watch.read(self, self.live)
        return self.live

    def working_copies(self) -> list[Any]:
        return [self.live] if self.mutable else []

    def committed_form(self, key: object) -> object:
        return self.stored

    def _let_go_if_kept(self, *, items: bool = True) -> None:
        if self.mutable and self.live is not MISSING:
            self.turns += 1
            if self.state.kept.note(self, None, [self.live], own=1, items=items):
                self.live = MISSING

    def _renew(self) -> None:
        loaded = self.form.load(self.stored)
        # The program may read on the event loop while a blocking handler runs. It must not replace that handler's copy.
        if not self.touched:
            self.live = loaded

    def set(self, value: Any) -> None:  # noqa: ANN401 - of the declared type
        """Write inside a turn."""
        state = self.state
        state.check_write(self)
        if value is self.live and self.touched and self.mutable:
            return  # `self.items += [x]` reads, grows in place and sets the same object: turn commit checks it
        self.written = self.form.save(value, state.agent_id, self.name)
        if not self.touched:
            self.touch()
        self.live = value

    def prepare(self) -> None:
        base = self.stored if self.written is MISSING else self.written
        self.prepared = self.form.again(self.live, base, self.state.agent_id, self.name) if self.mutable else base

    def change(self) -> Change | None:
        prepared, stored = self.prepared, self.stored
        if prepared is stored or prepared == stored:
            return None
        return (self.name, self.form.logged(prepared, () if stored is MISSING else stored), NOTHING)

    def replay(self, payload: msgspec.Raw, removed: msgspec.Raw, allowed: PickleAllowed | None) -> None:
        self.note(None, RELEASED)
        before = () if self.stored is MISSING else self.stored
        self.live = MISSING
        self.stored = self.form.replayed(payload, before, allowed, self.state.agent_id, self.name)
        self.replayed = True

    def check_replayed(self) -> None:
        if self.replayed:
            self.form.check(self.stored)
            self.replayed = False

    def apply(self) -> None:
        self._let_go_if_kept()
        if self.prepared != self.stored:
            self.note(None, self.stored)
            if self.written is not MISSING or not self._detached():
                self.live = MISSING
            self.stored = self.prepared
        elif self.written is not MISSING:
            self.live = MISSING
        self.written = self.prepared = MISSING
        self.touched = False

    def _detached(self) -> bool:
        """Whether nothing that came into the working copy in this turn is known to anybody else now."""
        try:
            return self.stored is not MISSING and self.form.detach(self.live, self.prepared, self.stored)
        except Exception:  # noqa: BLE001 - a model's own validation may raise anything
            return False

    def drop(self) -> None:
        self.live = self.written = self.prepared = MISSING
        self.touched = False

    def stored_at(self, generation: int) -> Any:  # noqa: ANN401 - a committed form
        """The committed form at a cut."""
        past = self.past(generation, None)
        return self.stored if past is RELEASED else past

    def load(self, segments: list[bytes], removed: bytes, allowed: PickleAllowed | None) -> None:
        """Take saved bytes as the committed state; see `load_cell`."""
        self.note(None, RELEASED)
        self.clear()
        if segments:
            self.stored = self.form.restore(_only(segments), allowed, self.state.agent_id, self.name)

    def clear(self) -> None:
        """Back to the default."""
        self.replayed = False  # An undo can unset a replayed value, which leaves nothing to check.
        default = cast("Value[Any]", self.spec).fresh_default()
        self.live, self.turns = MISSING, 0
        self.stored = MISSING if default is MISSING else self.form.save(default, self.state.agent_id, self.name)


class WholeCell(Cell):
    """The state of an agent with `capture` and `restore` of its own.

    It is captured before each turn: a turn that raises is rolled back to that, and a cut that meets the turn running holds
    it. So each turn of such an agent costs one `capture()`; what is large or busy belongs into `keyed` and `value`. Between
    turns it is captured only when a cut is being encoded, since nothing but turns changes an agent.
    """

    __slots__ = ("agent", "form", "fresh", "gives", "stored")

    shape = "whole"

    def __init__(self, spec: Field[Any], state: AgentState, form: Form, agent: StateOwner) -> None:
        super().__init__(spec, state)
        self.agent = agent
        self.form = form
        self.stored: Any = MISSING
        """MISSING: a turn has committed since the last capture."""
        self.fresh: Any = MISSING
        """Captured for the log, at the end of the turn that commits now."""
        self.gives = True
        """What is loaded is given to the agent; else it is only looked at."""

    @property
    def serializer(self) -> Serializer:
        """Format of the captured state."""
        return self.form.serializer

    def capture_now(self) -> Any:  # noqa: ANN401 - a committed form
        """The committed form, captured now unless it is known; between turns only. Raises `Unsavable`."""
        if self.stored is MISSING or isinstance(self.stored, Unsavable):
            try:
                state = self.agent.capture()
            except Exception as error:
                problem = f"capture() raised {describe(error)}"
                raise Unsavable(self.state.agent_id, self.name, type(self.agent).__qualname__, problem) from error
            self.stored = self.form.save(state, self.state.agent_id, self.name)
        return self.stored

    def capture_before_turn(self) -> None:
        """Capture, for a rollback and for a cut that meets the turn.

        A state that cannot be saved does not keep the agent from working: it fails the epochs that need it, and a rollback.
        """
        try:
            self.capture_now()
        except Unsavable as error:
            self.stored = error
        self.touch()

    def change(self) -> Change | None:
        """See `Cell`: turn commit has it captured. Raises `Unsavable`: such a turn cannot be logged, so it fails."""
        before, self.stored = self.stored, MISSING
        try:
            self.fresh = self.capture_now()
        finally:
            self.stored = before
        if self.fresh == before:
            return None
        return (self.name, self.form.logged(self.fresh, ()), NOTHING)

    def replay(self, payload: msgspec.Raw, removed: msgspec.Raw, allowed: PickleAllowed | None) -> None:
        """See `Cell`. The agent gets it when the replay is through: `restored`."""
        self.note(None, RELEASED)
        self.stored = self.form.replayed(payload, (), allowed, self.state.agent_id, self.name)

    def give_to_agent(self) -> None:
        """After a replay: let the agent have what it came to."""
        if self.stored is not MISSING and not isinstance(self.stored, Unsavable):
            self.give(self.stored)

    def give(self, stored: Any, *, own: bool = False) -> None:  # noqa: ANN401 - a committed form
        """Let the agent take its state; `own`: this very object gave it, before a turn that failed.

        Raises:
            RecoveryError: It did not, or only a part: the next epoch would make the loss final. Not for `own` state: an agent that
                keeps a count of its failures, say, must not stop at the first.
        """
        before = self._plain_state()
        state = self.form.load(stored)
        self.agent.restore(state)
        after = self._plain_state()
        state = self.form.load(stored)  # `restore` may have kept and changed the other one
        lost, other = _left(before, state, after)
        hint = "that its capture() gave; set it there, or leave it out of capture()"
        if lost and not own:
            raise RecoveryError(f"agent {self.state.agent_id}: its restore() does not take back {lost} {hint}")
        if lost or other:
            left = " and ".join(filter(None, (lost, other)))
            log.warning("agent %s: its restore() does not take back %s %s", self.state.agent_id, left, hint)

    def _plain_state(self) -> Any:  # noqa: ANN401 - any value
        """What the agent would save now; MISSING: it cannot tell."""
        try:
            return self.form.load(self.form.save(self.agent.capture(), "", ""))
        except Exception:  # noqa: BLE001 - an agent that has neither started nor come back may have nothing to capture
            return MISSING

    def apply(self) -> None:
        self.note(None, self.stored)
        self.stored, self.fresh = self.fresh, MISSING
        self.touched = False

    def drop(self) -> None:
        self.touched = False
        if isinstance(self.stored, Unsavable):
            raise self.stored
        self.give(self.stored, own=True)

    def stored_at(self, generation: int) -> Any:  # noqa: ANN401 - a committed form
        """The committed form at a cut; raises `Unsavable`."""
        past = self.past(generation, None)
        stored = self.stored if past is RELEASED and self.state.open else past
        if stored is RELEASED:
            stored = self.capture_now()
        if isinstance(stored, Unsavable):
            raise stored
        return stored

    def load(self, segments: list[bytes], removed: bytes, allowed: PickleAllowed | None) -> None:
        """Give saved bytes to the agent's `restore`; see `load_cell`."""
        self.stored = self.form.restore(_only(segments), allowed, self.state.agent_id, self.name)
        if self.gives:
            self.give(self.stored)
        self.note(None, RELEASED)


def _left(before: Any, given: Any, after: Any) -> tuple[str, str]:  # noqa: ANN401 - any values
    """What an agent did not take of its state: what is lost for certain, and what may be none of its state.

    A capture may also say where or by what code it was made: a host's name, a version. Such a part is another one elsewhere, but never
    empty.
    """
    if not (isinstance(before, dict) and isinstance(given, dict) and isinstance(after, dict)):
        return ("the state" if _is_left(before, given, after) else ""), ""
    left = [key for key in given if key in before and key in after and _is_left(before[key], given[key], after[key])]
    lost = left if len(left) == len(given) else [key for key in left if not before[key]]
    return " and ".join(map(repr, lost)), " and ".join(repr(key) for key in left if key not in lost)


def _is_left(before: Any, given: Any, after: Any) -> bool:  # noqa: ANN401 - any values
    """Whether a part is as it was, and not what was to be taken; False where that cannot be told."""
    if before is MISSING or after is MISSING:
        return False
    try:
        return bool(after == before) and not after == given  # noqa: SIM201 - arrays have an `==` of their own
    except Exception:  # noqa: BLE001 - so have other classes of users
        return False


def _only(segments: list[bytes]) -> bytes:
    if len(segments) != 1:
        raise msgspec.DecodeError(f"{len(segments)} segments where one value is declared")
    return segments[0]
