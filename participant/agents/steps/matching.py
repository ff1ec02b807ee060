"""Matches the steps and questions of a replay to those that earlier runs of the turn recorded. No I/O.

Matching gives a call its *position* (kind, name, ordinal, key), from which its step id is derived. A *lane* is the
handler or one of its tasks, and the *intent* is the digest of the arguments that must not change.

Calls are matched by content first, and by order second:

1. An equal call in the same lane is the same call.
2. If there is none, the call waits until the other lanes have had their chance, then takes an equal call of any lane.
3. Otherwise it takes the next call with its name in its lane. The arguments differ, so it has diverged, unless it is
   repeatable. For the requests and runs of a framework, `participant.agents.steps.inputs` decides that.
4. Otherwise it is new, and gets an ordinal that no run has used.

Rule 3 is a guess. A step that a timeout had prevented may be reached this time, and take the position of the fallback
that follows it. So an abandoned call releases a guessed position for an equal call to take.

Turns started by a release without replay histories are matched by call order alone, as their step ids were.
"""

from __future__ import annotations

from collections import deque
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.steps.arguments import without_empty_parts
from participant.agents.steps.owners import is_another, with_class
from participant.effects.entries import erased_key, intent_digest

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping

    from participant.agents.replay.history import RecordedCall, Traits
    from participant.agents.steps.inputs import Inputs
    from participant.agents.steps.rules import Call
    from protocol.epochs.journal import Position


def differs_only_in_name(recorded: RecordedCall, other: RecordedCall | Call) -> bool:
    """Whether two steps with ``name=`` certainly differ only in that name."""
    ours = recorded.traits
    theirs = other.traits
    if theirs is None or not ours.named_function or other.position[1] == recorded.position[1]:
        return False
    return (other.intent, theirs.named_function, theirs.bound_values_digest, theirs.objects_digest) == (
        recorded.intent,
        ours.named_function,
        ours.bound_values_digest,
        ours.objects_digest,
    )


def replaces(new: RecordedCall | Call, old: RecordedCall, is_current: Callable[[Traits], bool]) -> bool:
    """Whether a step seems to be an older one under a new name. This orders a replay, and never hands over a result.

    `is_current` tells whether the running code version first made a call.
    """
    if new.traits is None or new.intent != old.intent or new.position[1] == old.position[1]:
        return False
    if differs_only_in_name(old, new):
        return True
    return new.traits.repeatable == old.traits.repeatable and is_current(new.traits) and not is_current(old.traits)


class Matcher:
    """Matches the calls of one run.

    Args:
        earlier: The calls of earlier runs. If two have the same position, the later one counts.
        ends: The intent with which each finished call was executed.
        claims: The calls as the effect ledger has them. Guesses of later runs do not change these.
        by_order: Match by order alone, because some earlier calls were recorded without the data to compare them.
    """

    def __init__(
        self,
        earlier: Iterable[RecordedCall],
        ends: Mapping[Position, bytes] | None = None,
        claims: Mapping[Position, RecordedCall] | None = None,
        *,
        by_order: bool,
    ) -> None:
        self._ends = ends or {}
        self._claims = claims or {}
        self.earlier = {recorded.position: recorded for recorded in earlier}
        self.unmatched = dict(self.earlier)
        """The earlier calls that this run has not matched yet."""
        self.released_guesses: dict[Hashable, list[RecordedCall]] = {}
        """Released guesses. They do not count as unmatched: the abandoned call may have been the same call."""
        self._by_order = by_order or not self.earlier
        self._alike: dict[Hashable, deque[RecordedCall]] = {}
        self._next: dict[tuple[str, str], int] = {}
        self._keyed: dict[Position, str] = {}
        """Owners of the calls with a key."""
        for (kind, name, _, key), recorded in sorted(self.earlier.items()):
            traits = recorded.traits
            equal = kind, name, recorded.intent, traits.bound_values_digest, traits.owner
            self._add(recorded, (kind, name, recorded.intent, bool(key)))
            if key:
                self._keyed[recorded.position] = traits.owner
            else:
                self._add(recorded, equal, (*equal, traits.lane), (kind, name, traits.lane))
            self._add(recorded, (kind, traits.lane))
            if traits.disputed:
                self._add(recorded, ("disputed", name))

    @cached_property
    def inputs(self) -> Inputs:
        """The matcher for framework requests. It is created lazily, because a first run does not need it."""
        from participant.agents.steps.inputs import Inputs

        return Inputs(self.earlier, self._ends)

    def match_in_lane(self, call: Call) -> bool:
        """Rule 1: match a call if no other lane could match better. Returns whether it now has its position."""
        self._adopt_earlier_digest(call)
        if call.key:
            self._by_key(call)
            return True
        if self._by_order:
            if self.unmatched:
                self.unmatched.pop(call.position, None)
            return True
        return self._take(call, self._equal(call, call.lane))

    def match_in_any_lane(self, call: Call) -> bool:
        """Rule 2: match an equal call of any lane. Returns whether there was one."""
        return self._take(call, self._equal(call))

    def candidates(self, call: Call) -> Iterator[RecordedCall]:
        """The unmatched calls with this call's name in its lane, in order."""
        in_lane = self._all((str(call.kind), call.name, call.lane))
        return (recorded for recorded in in_lane if not is_another(recorded.traits.owner, call.owner))

    def unmatched_in_lane(self, kind: str, name: str, lane: str) -> list[RecordedCall]:
        """The unmatched calls with this name in a lane, in order. It changes nothing, so a thread may call it."""
        in_lane = list(self._alike.get((kind, name, lane), ()))
        return [recorded for recorded in in_lane if recorded.position in self.unmatched]

    def disputed(self, call: Call) -> Iterator[RecordedCall]:
        """The unmatched calls with this call's name, in any lane, about which an operator was asked."""
        return self._all(("disputed", call.name))

    def match_by_position(
        self, call: Call, *, has_acted: bool = True, among: Iterable[RecordedCall] | None = None
    ) -> RecordedCall | None:
        """Rules 3 and 4, applied after all equal calls are matched. Returns the matched earlier call, if any.

        `among` replaces the call's `candidates`.
        """
        kind = str(call.kind)
        name = call.name
        free = self._next.get((kind, name), 0)
        while (kind, name, free, b"") in self.earlier:
            free += 1
        candidates = self.candidates(call) if among is None else iter(among)
        recorded = self.inputs.choose(call, has_acted=has_acted) if call.matches_by_input else next(candidates, None)
        has_topic = call.matches_by_input and recorded is not None and bool(recorded.traits.objects_digest)
        # An unused lower ordinal belonged to a call that has no record here. That call came first.
        if recorded is not None and (recorded.position[2] < free or has_topic) and recorded.position in self.unmatched:
            self._take(call, recorded)
            return recorded
        call.ordinal = free
        self._next[kind, name] = free + 1
        self._keyed_otherwise(call)
        return None

    def release_guess(self, call: Call, *, has_begun: bool) -> RecordedCall | None:
        """Release the guessed position of a call that is abandoned before its outcome. Returns the earlier call."""
        recorded = None if call.key or self._by_order else self.earlier.get(call.position)
        if recorded is None:
            return None
        # After a crash, the replay history may hold the call that guessed instead of the one that was executed.
        recorded = self._claims.get(recorded.position, recorded)
        if has_begun and recorded.position not in self._ends and (call.repeatable or call.intent == recorded.intent):
            return None  # nothing has kept its function from running under that token
        recorded = replace(recorded, intent=self._ends.get(recorded.position, recorded.intent))
        identity = recorded.intent, recorded.traits.bound_values_digest, recorded.traits.owner
        equal = call.kind, call.name, *identity
        if identity == (call.intent, call.bound_values_digest, call.owner) or recorded in self.released_guesses.get(
            equal, ()
        ):
            return None
        self.released_guesses.setdefault(equal, []).append(recorded)
        return recorded

    def unmatched_steps(self, counts: Callable[[RecordedCall], bool]) -> Iterator[RecordedCall]:
        """The unmatched steps that this run must reach before it executes a new one."""
        steps = (
            recorded
            for recorded in self.unmatched.values()
            if recorded.position[0] == "step" and not recorded.traits.repeatable
        )
        return filter(counts, steps)

    def former_names(self, call: Call, is_current: Callable[[Traits], bool]) -> Iterator[RecordedCall]:
        """The unmatched steps that a call seems to replace. See `replaces`."""
        return (recorded for recorded in self._all((str(call.kind), call.lane)) if replaces(call, recorded, is_current))

    def may_reach(
        self, recorded: RecordedCall, known: Iterable[RecordedCall], is_current: Callable[[Traits], bool]
    ) -> bool:
        """Whether this code may still reach an unmatched step. `known` are the calls of all runs."""
        return not any(replaces(other, recorded, is_current) for other in known if other.position not in self.unmatched)

    def clashes(self, call: Call) -> bool:
        """Whether the turn has used this call's key with another function of the same name."""
        return bool(call.key) and is_another(self._keyed.get(call.position, ""), call.owner)

    def _adopt_earlier_digest(self, call: Call) -> None:
        """Give a call the digest under which an earlier release recorded it, so that it finds its record."""
        declared = call.legacy_encoded_intent or call.encoded_intent
        for form in {declared, without_empty_parts(declared)} - {call.encoded_intent}:
            intent = intent_digest(form)
            recorded = self._first((str(call.kind), call.name, intent, bool(call.key)))
            # A record with a code version is of this release, so the less exact digest is that of another call.
            if recorded is not None and not (call.legacy_encoded_intent and recorded.traits.code_version):
                call.intent = intent

    def _by_key(self, call: Call) -> None:
        first = self._keyed.setdefault(call.position, call.owner)
        qualified = with_class(call.name, call.owner)
        if qualified and ((str(call.kind), qualified, 0, call.key) in self.earlier or is_another(first, call.owner)):
            call.name = qualified
        if self.unmatched and (erased := (*call.position[:3], erased_key(call.key))) in self.unmatched:
            del self.unmatched[erased]
            self.unmatched.pop(call.position, None)  # a restored epoch may have the same call with its plain key
        elif self.unmatched.pop(call.position, None) is None and call.position not in self.earlier:
            self._keyed_otherwise(call)

    def _keyed_otherwise(self, call: Call) -> None:
        """Count an earlier call as matched if new code has only added or removed its key."""
        if (
            self.unmatched
            and (recorded := self._first((str(call.kind), call.name, call.intent, not call.key))) is not None
        ):
            del self.unmatched[recorded.position]

    def _equal(self, call: Call, *lane: str) -> RecordedCall | None:
        equal = call.kind, call.name, call.intent, call.bound_values_digest, call.owner
        for recorded in self.released_guesses.get(equal, ()):
            if not lane or recorded.traits.lane in lane:
                self.released_guesses[equal].remove(recorded)
                return recorded
        return self._first((*equal, *lane))

    def _take(self, call: Call, recorded: RecordedCall | None) -> bool:
        if recorded is not None:
            self.inputs.takes(call, recorded)
            call.ordinal = recorded.position[2]
            self.unmatched.pop(recorded.position, None)
        return recorded is not None

    def _add(self, recorded: RecordedCall, *groups: Hashable) -> None:
        for group in groups:
            self._alike.setdefault(group, deque()).append(recorded)

    def _first(self, group: Hashable) -> RecordedCall | None:
        return next(self._all(group), None)

    def _all(self, group: Hashable) -> Iterator[RecordedCall]:
        alike = self._alike.get(group)
        while alike and alike[0].position not in self.unmatched:
            alike.popleft()
        return (recorded for recorded in alike or () if recorded.position in self.unmatched)
