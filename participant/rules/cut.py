"""A read-only view of a cut (the consistent global state in a committed epoch), for rules and tests.

`SumCache` caches each agent's contribution to a rule's sums across epochs, so only changed agents are read again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from copy import copy
from dataclasses import dataclass
from datetime import date, timedelta
from enum import Enum
from numbers import Number
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from participant.agents.messaging.message_types import RESERVED_PREFIX, named
from participant.agents.messaging.messages import MessageRegistry
from protocol.calls import UNDO_FIELD, UNDO_PREFIX
from protocol.epochs.contents import decode_value
from protocol.epochs.journal import FinishedStep
from protocol.epochs.manifest import Manifest
from protocol.errors import ConfigError
from protocol.offline.follower import Follower
from protocol.offline.reader import EpochReader
from protocol.ports import ObjectStore
from protocol.values.arrays import with_arrays

if TYPE_CHECKING:
    from collections.abc import Hashable

    from protocol.envelope import Envelope
    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, FieldRef
    from protocol.offline.diff import Change
    from protocol.offline.follower import FollowedEpoch

_NS_PER_SECOND: Final = 1_000_000_000
_AGENTS_AT_ONCE: Final = 256
"""Number of agents whose chunks are prefetched concurrently from a remote store."""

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
        part._reads = self  # noqa: SLF001 - of this module
        return part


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
    ) -> None:
        self.number = manifest.epoch
        self._reader = reader or EpochReader(store, manifest)
        self._registry = registry
        self._sums = sums
        self._reads = Reads(None, registry)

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
        return {field.name: with_arrays(self._reader.field(agent, field)) for field in fields}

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
        reader = self._reader
        channels = [
            (incoming.source, name)
            for name in reader.members
            for incoming in reader.incoming(name)
            if incoming.messages
        ]
        envelopes = [envelope for channel in sorted(channels) for envelope in reader.channel(*channel)]
        return self._decoded(envelopes + [envelope for name in reader.members for envelope in reader.unrouted(name)])

    def messages(self) -> list[Any]:
        """All messages of the epoch: in flight, in mailboxes, in timers."""
        return self.in_flight() + [message for agent in self.agents() for message in self._waiting(agent)]

    def total(
        self, state: str | Callable[[str, dict[str, Any]], Any], message: Callable[[Any], Any] | None = None
    ) -> Any:  # noqa: ANN401 - what is summed
        """A sum over the whole cut. If your agents only move something, such as money, each epoch has the same sum.

        Args:
            state: A function of (agent id, fields) that returns the agent's amount, or the name of a field to sum.
                For a keyed field, all values are summed.
            message: A function that returns a message's amount. If omitted, messages are not counted.
        """
        if isinstance(state, str):
            return self._field_total(state, message)

        def part(agent: str) -> Any:  # noqa: ANN401 - what is summed
            return state(agent, self.state(agent))

        return stable_sum(self._parts((state,), part)) + self._carried(message)

    def _field_total(self, field: str, message: Callable[[Any], Any] | None) -> Any:  # noqa: ANN401 - what is summed
        def part(agent: str) -> Any:  # noqa: ANN401 - what is summed
            fields = self._fields(self._reader.agent_snapshot(agent), unset=True)
            field_ref = next((ref for ref in fields if ref.name == field), None)
            if field_ref is None:
                return None
            value = self._reader.field(agent, field_ref) if field_ref.segments else 0
            return stable_sum(value.values()) if isinstance(value, dict) else value or 0

        parts = self._parts(field, part)
        amounts = [amount for amount in parts if amount is not None]
        if parts and not amounts:
            raise ConfigError("total", f"no agent that is read has a field {field!r}")
        return stable_sum(amounts) + self._carried(message)

    def _carried(self, message: Callable[[Any], Any] | None) -> Any:  # noqa: ANN401 - what is summed
        if message is None:
            return 0
        waiting = self._parts([message], lambda agent: sum(map(message, self._waiting(agent))))
        return stable_sum(waiting) + stable_sum([message(pending) for pending in self.in_flight()])

    def _parts(self, summand: object, part: Callable[[str], Any]) -> Collection[Any]:
        """Each agent's part of a sum."""

        def read(agents: list[str]) -> Iterator[Any]:
            for start in range(0, len(agents), _AGENTS_AT_ONCE):
                batch = agents[start : start + _AGENTS_AT_ONCE]
                self._reader.expect(ref for agent in batch for ref in self._chunks(agent))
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

    def _waiting(self, agent: str) -> list[Any]:
        record = self._reader.agent_snapshot(agent)
        timers = [message for _, message in self.timers(agent)] if record.timers else []
        return (self.mailbox(agent) if record.mailbox else []) + timers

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
        return EpochView(self._store, outline, self._registry, reader=reader, sums=sums)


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
