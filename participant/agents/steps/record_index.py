"""Looks up the calls that earlier runs of a turn recorded, and tracks which of them this run has reached. No I/O.

A turn may have thousands of records, so a replay must not scan them for each call. Each record is filed in one queue
for every way in which it is looked up. A record that is reached stays in its queues until it comes to their front.

The index decides nothing: `participant.agents.steps.matching` chooses among the records that it returns.
"""

from __future__ import annotations

from collections import deque
from itertools import product
from typing import TYPE_CHECKING

from participant.agents.steps.identity import decode_identity

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator, Mapping

    from participant.agents.replay.history import RecordedCall
    from participant.agents.steps.identity import Identity
    from participant.agents.steps.rules import Call
    from protocol.epochs.journal import Position


def identity_digests(identity: Identity) -> list[Hashable]:
    """The index keys of an identity. Equal identities share one."""
    data = (b"",) if identity.data is None else identity.data.digests
    bound = identity.bound.digests if identity.by_text is None else identity.bound.digests + identity.by_text.digests
    return [*product(identity.arguments.digests, bound, data)]


def recorded_digests(recorded: RecordedCall) -> list[Hashable]:
    """The index keys of a record, from any release."""
    identity = decode_identity(recorded.traits.identity)
    return (
        [(recorded.intent, recorded.traits.bound_values_digest, None)]
        if identity is None
        else identity_digests(identity)
    )


def template_of(identity: Identity) -> Hashable:
    """An index key that similar identities share."""
    parts = identity.arguments, identity.bound
    return tuple(part.digests[-1:] if part.variables is None else part.variables.template for part in parts)


class RecordIndex:
    """The records of one turn. Its look-ups yield only unmatched ones, by position unless they say otherwise."""

    def __init__(self, earlier: Mapping[Position, RecordedCall]) -> None:
        self._earlier = earlier
        self.unmatched = dict(earlier)
        self.twins: dict[Position, list[Position]] = {}
        """The other positions of each call whose key a deploy has added or removed."""
        self.has_legacy_records = False
        self._identities: dict[Position, Identity | None] = {}
        self._queues: dict[Hashable, deque[RecordedCall]] = {}
        for (kind, name, _, key), recorded in earlier.items():  # unsorted, since keys have no ordinals
            self._add(recorded, ("keyed", kind, name, recorded.traits.lane, bool(key)))
        for _, recorded in sorted(earlier.items()):
            self._file(recorded)

    def _file(self, recorded: RecordedCall) -> None:
        kind, name, _, key = recorded.position
        traits = recorded.traits
        identity = self._identities[recorded.position] = decode_identity(traits.identity)
        self.has_legacy_records |= identity is None
        if (former := traits.former_position) is not None:
            self.twins.setdefault(former, []).append(recorded.position)
            self.twins.setdefault(recorded.position, []).append(former)
        self._add(recorded, (kind, name, recorded.intent, bool(key)), ("name", kind, name), (kind, traits.lane))
        if traits.disputed:
            self._add(recorded, ("disputed", name))
        if key:
            return  # its key finds it, whatever its values and its place
        for digest in recorded_digests(recorded):
            equal = kind, name, digest, traits.owner
            self._add(recorded, equal, (*equal, traits.lane))
        self._add(recorded, (kind, name, traits.lane))
        if identity is not None:
            self._add(recorded, ("similar", kind, name, template_of(identity)))

    def _add(self, recorded: RecordedCall, *groups: Hashable) -> None:
        for group in groups:
            self._queues.setdefault(group, deque()).append(recorded)

    def mark_reached(self, position: Position) -> None:
        """Count a record as matched, along with its twins."""
        if self.unmatched.pop(position, None) is not None:
            for twin in self.twins.get(position, ()):
                self.mark_reached(twin)

    def identity_of(self, recorded: RecordedCall) -> Identity | None:
        """Return the decoded identity of a record."""
        if self._earlier.get(recorded.position) is recorded:
            return self._identities[recorded.position]
        return decode_identity(recorded.traits.identity)

    def with_name(self, call: Call) -> Iterator[RecordedCall]:
        """The records with the call's name, in any lane."""
        return self._all(("name", str(call.kind), call.name))

    def in_lane(self, call: Call) -> Iterator[RecordedCall]:
        """The records in the call's lane, with any name."""
        return self._all((str(call.kind), call.lane))

    def with_name_in_lane(self, call: Call, lane: str) -> Iterator[RecordedCall]:
        """The records in a lane that have the call's name and no key."""
        return self._all((str(call.kind), call.name, lane))

    def peek_lane(self, kind: str, name: str, lane: str) -> list[RecordedCall]:
        """Like `with_name_in_lane`, but it trims no queue, so a thread may call it."""
        in_lane = list(self._queues.get((kind, name, lane), ()))
        return [recorded for recorded in in_lane if recorded.position in self.unmatched]

    def with_digest(self, call: Call, digest: Hashable, *lane: str) -> Iterator[RecordedCall]:
        """The records of the call's function that have this index key, in one lane or in all."""
        return self._all((str(call.kind), call.name, digest, call.owner, *lane))

    def with_template(self, call: Call, identity: Identity) -> Iterator[RecordedCall]:
        """The records with the call's name that may be similar to this identity."""
        return self._all(("similar", str(call.kind), call.name, template_of(identity)))

    def keyed_otherwise_in_lane(self, call: Call) -> Iterator[RecordedCall]:
        """The records of the call's name and lane that have a key if it has none, or the reverse. Oldest first."""
        return self._all(("keyed", str(call.kind), call.name, call.lane, not call.key))

    def keyed_otherwise_with_intent(self, call: Call) -> Iterator[RecordedCall]:
        """The records of the call's name and intent that have a key if it has none, or the reverse."""
        return self._all((str(call.kind), call.name, call.intent, not call.key))

    def disputed(self, call: Call) -> Iterator[RecordedCall]:
        """The records with the call's name about which an operator was asked."""
        return self._all(("disputed", call.name))

    def _all(self, group: Hashable) -> Iterator[RecordedCall]:
        queue = self._queues.get(group)
        while queue and queue[0].position not in self.unmatched:
            queue.popleft()
        return (recorded for recorded in queue or () if recorded.position in self.unmatched)
