"""A read-only view of a cut (the consistent global state in a committed epoch), for rules and tests.

`SumCache` caches each agent's contribution to a rule's sums across epochs, so only changed agents are read again.
"""

# ruff: noqa: SLF001 - the classes of this module share the members of a view

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from copy import copy
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from numbers import Number
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.agents.messaging.message_types import RESERVED_PREFIX, named
from participant.agents.messaging.messages import MessageRegistry
from participant.rules.quantity import Quantity, Total, checked_quantity, uncertain
from participant.state.encoding.serializers import PickleAllowed, unpickle
from protocol.calls import CALL, UNDO_FIELD, UNDO_PREFIX, decode_note
from protocol.epochs.contents import decode_value
from protocol.epochs.journal import SEND, FinishedStep
from protocol.epochs.manifest import AgentSnapshot, ChunkRef, FieldRef, Manifest
from protocol.errors import ConfigError
from protocol.offline.follower import FollowedEpoch, Follower
from protocol.offline.reader import EpochReader
from protocol.ports import ObjectStore
from protocol.values.arrays import with_arrays

if TYPE_CHECKING:
    from protocol.envelope import Envelope
    from protocol.offline.diff import Change

_NS_PER_SECOND: Final = 1_000_000_000
_AGENTS_AT_ONCE: Final = 256
"""Number of agents whose chunks are prefetched concurrently from a remote store."""

_CALLS_NAMED_MAX: Final = 3

_IMMUTABLE_TYPES: Final = (type(None), str, bytes, Number, date, timedelta, Enum, type, ModuleType)


@dataclass(frozen=True)
class Reads:
    """The part of a cut that a rule reads."""

    fields: dict[str, frozenset[str]] | None
    """Field names by agent kind, or None for all agents and fields."""
    registry: MessageRegistry
    """Types of messages that the rule has named."""
    only_known: bool = False
    """Messages of other types are left out."""

    def has(self, agent: str) -> bool:
        """Whether the agent is of a kind that is read."""
        return self.fields is None or agent.partition("/")[0] in self.fields

    def sees(self, change: Change) -> bool:
        """Whether a difference between two epochs is in this part."""
        fields = None if self.fields is None else self.fields.get(change.agent.partition("/")[0], ())
        return self.has(change.agent) and (fields is None or change.kind != "state" or change.path[0] in fields)

    def of(self, cut: EpochView) -> EpochView:
        """Return a view of `cut` that is restricted to this part."""
        part = copy(cut)
        part._reads = self
        return part


class AddressedMessage(NamedTuple):
    """A message of a cut, with its two ends.

    Attributes:
        source: The sending agent, or ``outside/ingest``.
        target: The receiving agent.
        message: The message itself.
    """

    source: str
    target: str
    message: Any


class Caveats:
    """What the totals of one check do not know. A rule's verdict says so."""

    def __init__(self) -> None:
        self.doubts: list[str] = []
        self.summed_cut: EpochView | None = None
        """Set by a sum over messages that has no `Quantity`, and so ignores what open turns have done."""

    def watch[View: EpochView](self, cut: View) -> View:
        """Return a view of `cut` whose totals report here."""
        view = copy(cut)
        view._caveats = self
        return view

    def with_open_calls(self, breach: str) -> str:
        """Add to the description of a breach the open calls that may be its only cause."""
        calls = [] if self.summed_cut is None else self.summed_cut._open_calls()
        if not calls:
            return breach
        more = f" and {len(calls) - _CALLS_NAMED_MAX} more" if len(calls) > _CALLS_NAMED_MAX else ""
        return (
            f"{breach or 'the rule is broken'}. Open turns have made calls or sends, which only the total of a "
            f"Quantity takes back: {', '.join(calls[:_CALLS_NAMED_MAX])}{more}"
        )


class EpochView:
    """A committed epoch, read back from the store. In a rule it has only what the rule `reads`.

    Attributes:
        number: The epoch number.
    """

    def __init__(
        self,
        store: ObjectStore,
        manifest: Manifest,
        registry: MessageRegistry,
        *,
        reader: EpochReader | None = None,
        sums: SumCache | None = None,
        whole: Callable[[], EpochView] | None = None,
        pickles: PickleAllowed | None = None,
    ) -> None:
        self._pickles = pickles
        """Only tests have it, for the epochs that their own process has written."""
        self.number = manifest.epoch
        self._reader = reader or EpochReader(store, manifest)
        self._registry = registry
        self._sums = sums
        self._reads = Reads(None, registry)
        self._whole = whole
        """Returns a view with all agents, if `reader` has only some."""
        self._caveats: Caveats | None = None

    @property
    def manifest(self) -> Manifest:
        """The epoch's manifest."""
        return self._reader.manifest

    def agents(self) -> tuple[str, ...]:
        """Ids of all agents, sorted."""
        return tuple(filter(self._reads.has, self._reader.agents()))

    def state(self, agent: str) -> dict[str, Any]:
        """Fields of an agent at the cut, as plain Python."""
        fields = self._fields(self._reader.agent_snapshot(self._named(agent)))
        return {field.name: self._value(agent, field) for field in fields}

    def _value(self, agent: str, field: FieldRef) -> Any:  # noqa: ANN401 - any value
        if self._pickles is None or field.serializer != "cloudpickle":
            return with_arrays(self._reader.field(agent, field))
        load = partial(unpickle, allowed=self._pickles, what=f"agent {agent}: {field.name}")
        return self._reader.pickled_field(agent, field, load)

    def mailbox(self, agent: str) -> list[Any]:
        """Messages that the agent had not handled, the next one first."""
        return self._decoded(self._reader.mailbox(self._named(agent)))

    def timers(self, agent: str) -> list[tuple[float, Any]]:
        """The agent's timers: seconds that were left at the cut, and the message that comes then."""
        timers = self._reader.timers(self._named(agent))
        return [(left / _NS_PER_SECOND, message) for left, envelope in timers for message in self._decoded([envelope])]

    def outputs(self, agent: str) -> list[tuple[str, Any]]:
        """Outputs that no sink had taken at the cut, in order: sink and payload."""
        return [
            (output.sink, decode_value(output.payload, f"output of {agent}"))
            for output in self._reader.outputs(self._named(agent))
        ]

    def steps(self, agent: str) -> list[FinishedStep]:
        """Finished steps of the agent's turn that was running at the cut."""
        return self._reader.journal(self._named(agent))

    def questions(self, agent: str) -> list[tuple[str, Any]]:
        """Questions that nobody had answered at the cut: token and question."""
        return [
            (asked.token, decode_value(asked.question, f"question of {agent}"))
            for asked in self._reader.questions(self._named(agent))
        ]

    def dead_letters(self, agent: str) -> list[Any]:
        """The messages that the agent kept as dead letters, oldest first."""
        return self._decoded([letter.message for letter in self._reader.dead_letters(self._named(agent))])

    def in_flight(self) -> list[Any]:
        """Messages on all channels, in a backlog, or addressed to agents that no participant hosts."""
        return self._decoded(self._in_flight())

    def _in_flight(self) -> list[Envelope]:
        reader = self._reader
        channels = [
            (incoming.source, name)
            for name in reader.members
            for incoming in reader.incoming(name)
            if incoming.messages
        ]
        envelopes = [envelope for channel in sorted(channels) for envelope in reader.channel(*channel)]
        return envelopes + [envelope for name in reader.members for envelope in reader.unrouted(name)]

    def messages(self) -> list[Any]:
        """All messages of the epoch: in flight, in mailboxes, in timers."""
        return [addressed.message for addressed in self.addressed_messages()]

    def addressed_messages(self) -> list[AddressedMessage]:
        """As `messages`, each with its source and its target."""
        envelopes = self._in_flight() + [envelope for agent in self.agents() for envelope in self._waiting(agent)]
        return [
            AddressedMessage(envelope.source, envelope.target, message)
            for envelope in envelopes
            for message in self._decoded([envelope])
        ]

    def total(
        self,
        state: Quantity | str | Callable[[str, dict[str, Any]], Any],
        message: Callable[[Any], Any] | None = None,
    ) -> Any:  # noqa: ANN401 - what is summed
        """A sum over the whole cut. That of a `Quantity` is the same in each epoch, if your agents only move it.

        If that total has doubts, a rule's verdict is ``unknown``, `simulate` skips the cut, and other callers get a
        warning. The other forms only add up what they see: during a call, its effect may count twice.

        Args:
            state: A `Quantity`. Or a function of (agent id, fields) that returns the agent's amount, or the name of a
                field to sum. For a keyed field, all values are summed.
            message: Without a `Quantity`: a function that returns a message's amount. If omitted, messages are not
                counted.
        """
        if isinstance(state, Quantity):
            if message is not None:
                raise ConfigError("total", "a Quantity declares its messages itself, so give no function for them")
            return self._certain(self.breakdown(state))
        if isinstance(state, str):
            return self._field_total(state, message)

        def part(agent: str) -> Any:  # noqa: ANN401 - what is summed
            return state(agent, self.state(agent))

        return stable_sum(self._parts((state,), part)) + self._carried(message)

    def breakdown[N: int | Decimal | float](self, quantity: Quantity[N]) -> Total[N]:
        """A quantity's total with its parts and doubts. Any agent may move it, so a rule's `reads` do not apply."""
        from participant.rules.tally import Tally
        from protocol.offline.totals import shares

        tally = Tally(checked_quantity(quantity))
        view = copy(self if self._whole is None else self._whole())
        view._reads = Reads(None, self._registry)
        reader = view._reader
        wanted = tally.wanted

        def share(agent: str) -> shares.Share:
            return shares.share_of(reader.agent_snapshot(agent), wanted, reader.read)

        def chunks(agent: str) -> list[ChunkRef]:
            return shares.chunks_of(reader.agent_snapshot(agent), wanted)

        tally.add(0, shares.work_in_flight(reader, wanted))
        for held, work in view._parts(shares.cache_key(wanted), share, chunks):
            tally.add(held, work)
        return tally.total(self.number)

    def _certain(self, total: Total) -> Any:  # noqa: ANN401 - what is summed
        """Return a total's value, and report its doubts."""
        if self._caveats is not None:
            self._caveats.doubts += total.doubts
        elif total.doubts:
            warnings.warn(str(uncertain(total, "cut.breakdown(...) accepts that, and lists the doubts")), stacklevel=3)
        return total.value

    def _open_calls(self) -> list[str]:
        """Describe what open turns have sent. They have changed other agents, but not yet their own."""
        view = self if self._whole is None else self._whole()
        reader = view._reader
        calls = []
        for agent in reader.agents():
            record = reader.agent_snapshot(agent)
            entries = reader.journal(agent) if record.journal else []
            entries += (
                entry for letter in (reader.dead_letters(agent) if record.letters else ()) for entry in letter.steps
            )
            for entry in entries:
                if entry.kind == SEND:
                    calls.append(f"{entry.name} from {agent} {entry.shown}")
                elif entry.kind == CALL and not (note := decode_note(entry.result)).read:
                    calls.append(f"{entry.name} from {agent} to {note.target}")
        return list(dict.fromkeys(calls))

    def _field_total(self, field: str, message: Callable[[Any], Any] | None) -> Any:  # noqa: ANN401 - what is summed
        def part(agent: str) -> Any:  # noqa: ANN401 - what is summed
            fields = self._fields(self._reader.agent_snapshot(agent), unset=True)
            field_ref = next((ref for ref in fields if ref.name == field), None)
            if field_ref is None:
                return None
            value = self._value(agent, field_ref) if field_ref.segments else 0
            return stable_sum(value.values()) if isinstance(value, dict) else value or 0

        parts = self._parts(field, part)
        amounts = [amount for amount in parts if amount is not None]
        if parts and not amounts:
            raise ConfigError("total", f"no agent that is read has a field {field!r}")
        return stable_sum(amounts) + self._carried(message)

    def _carried(self, message: Callable[[Any], Any] | None) -> Any:  # noqa: ANN401 - what is summed
        if message is None:
            return 0
        if self._caveats is not None:
            self._caveats.summed_cut = self
        waiting = self._parts([message], lambda agent: sum(map(message, self._decoded(self._waiting(agent)))))
        return stable_sum(waiting) + stable_sum([message(pending) for pending in self.in_flight()])

    def _parts(
        self, summand: object, part: Callable[[str], Any], chunks: Callable[[str], list[ChunkRef]] | None = None
    ) -> Collection[Any]:
        """Each agent's part of a sum. `chunks` returns what `part` will read of an agent."""

        def read(agents: list[str]) -> Iterator[Any]:
            for start in range(0, len(agents), _AGENTS_AT_ONCE):
                batch = agents[start : start + _AGENTS_AT_ONCE]
                self._reader.expect(ref for agent in batch for ref in (chunks or self._chunks)(agent))
                yield from map(part, batch)

        return [part(agent) for agent in self.agents()] if self._sums is None else self._sums.parts(summand, read)

    def _chunks(self, agent: str) -> list[ChunkRef]:
        record = self._reader.agent_snapshot(agent)
        fields = [ref for field in self._fields(record) for segment in field.segments for ref in segment]
        return [*fields, *record.mailbox, *record.timers]

    def _fields(self, record: AgentSnapshot, *, unset: bool = False) -> list[FieldRef]:
        names = None if self._reads.fields is None else self._reads.fields[record.id.partition("/")[0]]
        read = [
            field for field in record.fields if (field.name != UNDO_FIELD if names is None else field.name in names)
        ]
        return [field for field in read if unset or field.segments or field.shape == "keyed"]

    def _waiting(self, agent: str) -> list[Envelope]:
        record = self._reader.agent_snapshot(agent)
        timers = [envelope for _, envelope in self._reader.timers(agent)] if record.timers else []
        return (self._reader.mailbox(agent) if record.mailbox else []) + timers

    def _named(self, agent: str) -> str:
        if not self._reads.has(agent):
            raise ConfigError("reads", f"the rule reads agent {agent!a}, but its kind is not listed in reads=")
        return agent

    def _decoded(self, envelopes: Iterable[Envelope]) -> list[Any]:
        messages = []
        reads = self._reads
        for envelope in envelopes:
            name = envelope.type
            version = abs(envelope.version)
            # Unfinished lifecycle hooks and migrations are in the mailbox too, but are not user messages.
            if name.startswith((RESERVED_PREFIX, UNDO_PREFIX)) or not reads.has(envelope.target):
                continue
            if reads.registry.find(name, version) is not None:
                messages.append(reads.registry.decode(name, version, envelope.body))
            elif not reads.only_known or any(named(known_type)[0] == name for known_type in reads.registry.types()):
                messages.append(self._registry.decode(name, version, envelope.body))
        return messages


class CutSeries:
    """Provides one rule with the cuts of successive epochs, updating its sums incrementally. Not thread-safe."""

    def __init__(self, store: ObjectStore, registry: MessageRegistry, reads: Reads) -> None:
        self._store = store
        self._registry = registry
        self._reads = reads
        self._kept: tuple[Follower, SumCache] | None = None
        self._whole = None if reads.fields is None else CutSeries(store, registry, Reads(None, registry))
        """Follows all agents, but only once the rule asks for the total of a `Quantity`."""

    @property
    def slow(self) -> str:
        """Why a sum cannot be computed incrementally, or "" if all can."""
        return "" if self._kept is None else self._kept[1].not_kept

    def cut(self, outline: Manifest) -> EpochView:
        """Return the cut of an epoch. This invalidates all earlier cuts."""
        follower, sums = self._kept or (Follower(self._store, self._reads.has), SumCache())
        self._kept = None  # After an error, the next call starts with an empty cache.
        reader = follower.read(outline)
        sums.move_to(reader)
        self._kept = follower, sums
        whole = None if self._whole is None else cache(partial(self._whole.cut, outline))
        return EpochView(self._store, outline, self._registry, reader=reader, sums=sums, whole=whole)


class SumCache:
    """Caches each agent's contribution to the sums of one rule."""

    def __init__(self) -> None:
        self._kept: dict[Hashable, tuple[dict[str, Any], set[str]]] = {}
        """What is summed -> each agent's part, and the agents that have changed since."""
        self._used: set[Hashable] = set()
        self.not_kept = ""
        """Why a sum cannot be cached and must read all agents each time, or "" if all are cached."""

    def move_to(self, epoch: FollowedEpoch) -> None:
        """Advance to `epoch`, evicting the sums that the rule did not use in the previous one."""
        self._epoch = epoch
        self._kept = {key: kept for key, kept in self._kept.items() if key in self._used}
        self._used = set()
        for _, stale in self._kept.values():
            stale.update(epoch.changed)

    def parts(self, summand: object, read: Callable[[list[str]], Iterable[Any]]) -> Collection[Any]:
        """Return every agent's contribution to a sum.

        `read` computes the contributions of the given agents. It must depend only on them and on `summand`.
        """
        try:
            key = _cache_key(summand, ())
        except (TypeError, ValueError, RecursionError) as error:
            self.not_kept = str(error)
            return list(read(list(self._epoch.agents())))
        if key not in self._kept:
            self._kept[key] = {}, set(self._epoch.agents())
        self._used.add(key)
        parts, stale = self._kept[key]
        for agent in stale:
            parts.pop(agent, None)
        present = sorted(agent for agent in stale if agent in self._epoch)
        parts.update(zip(present, read(present), strict=True))
        stale.clear()
        return parts.values()


def stable_sum(parts: Collection[Any]) -> Any:  # noqa: ANN401 - what is summed
    """Return the sum. Floats are summed independently of their order, so tests and production agree."""
    total = sum(parts)
    return math.fsum(parts) if isinstance(total, float) else total


def _cache_key(value: object, ancestors: tuple[object, ...]) -> Hashable:
    """Return a cache key that is equal for functions with the same code and the same captured values.

    Identity would not work, because a rule creates its lambdas again for each epoch.

    Raises:
        TypeError: The function refers to an object that may change unnoticed, such as the cut.
    """
    if isinstance(value, _IMMUTABLE_TYPES) or (
        isinstance(value, BuiltinFunctionType) and isinstance(value.__self__, _IMMUTABLE_TYPES)
    ):
        return type(value), value
    if isinstance(value, tuple | list | set | frozenset | dict):
        return type(value), *(
            _cache_key(item, ancestors) for item in (value.items() if isinstance(value, dict) else value)
        )
    if not isinstance(value, FunctionType):
        raise TypeError(f"its function uses an object of the type {type(value).__name__}")
    if value in ancestors:
        return value.__code__
    cells = [cell.cell_contents for cell in value.__closure__ or ()]
    named = [value.__globals__.get(name) for name in _names(value.__code__)]
    return value.__code__, _cache_key((cells, named, value.__defaults__, value.__kwdefaults__), (*ancestors, value))


def _names(code: CodeType) -> list[str]:
    return [
        *code.co_names,
        *(name for const in code.co_consts if isinstance(const, CodeType) for name in _names(const)),
    ]
