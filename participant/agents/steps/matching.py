"""Finds the place that a step or question had when its turn ran before, and what is left over (P11). Pure.

A call is first matched by what it is, and by its number second:

1. An equal call of the same lane is the same call.
2. If there is none, the call waits until the other lanes have had their chance. Then it takes an equal call of any lane.
3. Else it takes the next call of its name in its lane, whose arguments differ: it has diverged, unless it is repeatable.
   For the requests and runs of a framework, `participant.agents.steps.inputs` decides that.
4. Else it is new, and gets an ordinal that no run has used.

Rule 3 is a guess. A step that a time limit had kept out may be reached this time, and take the place of the fallback behind
it. So a call that is given up leaves such a place to an equal call.

Turns that a version without trails has begun are matched by the order of their calls alone, as their tokens were made.
"""

from __future__ import annotations

from collections import deque
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.steps.arguments import without_empty_parts
from participant.agents.steps.owners import is_another, with_class
from participant.effects.entries import intent_digest

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping

    from participant.agents.replay.history import Made, Traits
    from participant.agents.steps.inputs import Inputs
    from participant.agents.steps.rules import Call
    from protocol.epochs.journal import Position


def is_twin(made: Made, other: Made | Call) -> bool:
    """Whether two steps with a ``name=`` certainly differ in nothing but that."""
    ours, its = made.traits, other.traits
    if its is None or not ours.named or other.position[1] == made.position[1]:
        return False
    return (other.intent, its.named, its.holds, its.objects) == (made.intent, ours.named, ours.holds, ours.objects)


def replaces(new: Made | Call, old: Made, is_current: Callable[[Traits], bool]) -> bool:
    """Whether a step seems to be an older one under a new name. This orders a replay, and never hands over a result.

    `is_current` tells whether the running code version first made a call.
    """
    if new.traits is None or new.intent != old.intent or new.position[1] == old.position[1]:
        return False
    if is_twin(old, new):
        return True
    return new.traits.repeatable == old.traits.repeatable and is_current(new.traits) and not is_current(old.traits)


class Matcher:
    """Matches the calls of one run.

    Args:
        earlier: Calls of earlier runs. Of two at one position, the later one counts.
        ends: The intents with which they have ended.
        claims: The calls as the effect ledger has them. No guess of a later run changes these.
        by_order: Some calls of earlier runs are not among them, since their traits were not recorded.
    """

    def __init__(
        self,
        earlier: Iterable[Made],
        ends: Mapping[Position, bytes] | None = None,
        claims: Mapping[Position, Made] | None = None,
        *,
        by_order: bool,
    ) -> None:
        self._ends, self._claims = ends or {}, claims or {}
        self.earlier = {made.position: made for made in earlier}
        self.left = dict(self.earlier)
        """Those to which this run has not come."""
        self.given_back: dict[Hashable, list[Made]] = {}
        """Not left over, since the call that was given up may have been the same one with new arguments."""
        self._by_order = by_order or not self.earlier
        self._alike: dict[Hashable, deque[Made]] = {}
        self._next: dict[tuple[str, str], int] = {}
        self._keyed: dict[Position, str] = {}
        """Owners of the calls with a key."""
        for (kind, name, _, key), made in sorted(self.earlier.items()):
            traits = made.traits
            equal = kind, name, made.intent, traits.holds, traits.owner
            self._add(made, (kind, name, made.intent, bool(key)))
            if key:
                self._keyed[made.position] = traits.owner
            else:
                self._add(made, equal, (*equal, traits.lane), (kind, name, traits.lane))
            self._add(made, (kind, traits.lane))

    @cached_property
    def inputs(self) -> Inputs:
        """A first run does not need it."""
        from participant.agents.steps.inputs import Inputs

        return Inputs(self.earlier, self._ends)

    def at_once(self, call: Call) -> bool:
        """Give a call its place if no other lane could have a better right to it. Returns whether it has one."""
        self._adopt_earlier_digest(call)
        if call.key:
            self._by_key(call)
            return True
        if self._by_order:
            if self.left:
                self.left.pop(call.position, None)
            return True
        return self._take(call, self._equal(call, call.lane))

    def in_any_lane(self, call: Call) -> bool:
        """Give a call the place of an equal one, after the other lanes have had their chance. Returns whether it has one."""
        return self._take(call, self._equal(call))

    def at_last(self, call: Call, *, has_acted: bool = True) -> Made | None:
        """Give a call its place, after all calls that equal an earlier one have theirs. Returns whose that was."""
        kind, name = str(call.kind), call.name
        free = self._next.get((kind, name), 0)
        while (kind, name, free, b"") in self.earlier:
            free += 1
        mine = (made for made in self._all((kind, name, call.lane)) if not is_another(made.traits.owner, call.owner))
        made = self.inputs.choose(call, has_acted=has_acted) if call.by_input else next(mine, None)
        has_topic = call.by_input and made is not None and bool(made.traits.objects)
        # An ordinal that is missing before it was that of a call of which nothing is known here, and comes first.
        if made is not None and (made.position[2] < free or has_topic) and made.position in self.left:
            self._take(call, made)
            return made
        call.ordinal, self._next[kind, name] = free, free + 1
        self._keyed_otherwise(call)
        return None

    def give_back(self, call: Call, *, has_begun: bool) -> Made | None:
        """A call is given up before it has seen its end. If its place was a guess, returns whose that is."""
        made = None if call.key or self._by_order else self.earlier.get(call.position)
        if made is None:
            return None
        # After a crash the trail may have the call that guessed, in place of the one that was made.
        made = self._claims.get(made.position, made)
        if has_begun and made.position not in self._ends and (call.repeatable or call.intent == made.intent):
            return None  # nothing has kept its function from running under that token
        made = replace(made, intent=self._ends.get(made.position, made.intent))
        its = made.intent, made.traits.holds, made.traits.owner
        equal = call.kind, call.name, *its
        if its == (call.intent, call.holds, call.owner) or made in self.given_back.get(equal, ()):
            return None
        self.given_back.setdefault(equal, []).append(made)
        return made

    def left_over(self, counts: Callable[[Made], bool]) -> Iterator[Made]:
        """Steps to which this run must come before it does a new one."""
        steps = (made for made in self.left.values() if made.position[0] == "step" and not made.traits.repeatable)
        return filter(counts, steps)

    def former_names(self, call: Call, is_current: Callable[[Traits], bool]) -> Iterator[Made]:
        """The left-over steps that a call seems to replace. See `replaces`."""
        return (made for made in self._all((str(call.kind), call.lane)) if replaces(call, made, is_current))

    def may_come(self, made: Made, known: Iterable[Made], is_current: Callable[[Traits], bool]) -> bool:
        """Whether this code may still come to a step that is left over. `known` are the calls of all runs."""
        return not any(replaces(other, made, is_current) for other in known if other.position not in self.left)

    def clashes(self, call: Call) -> bool:
        """Whether the turn has come to a call's key with another function of the same name."""
        return bool(call.key) and is_another(self._keyed.get(call.position, ""), call.owner)

    def _adopt_earlier_digest(self, call: Call) -> None:
        """Give a call the digest under which an earlier release recorded it, so that it finds its record."""
        declared = call.declared_earlier or without_empty_parts(call.declared)
        if declared == call.declared:
            return
        intent = intent_digest(declared)
        if self._first((str(call.kind), call.name, intent, bool(call.key))) is not None:
            call.intent = intent

    def _by_key(self, call: Call) -> None:
        first = self._keyed.setdefault(call.position, call.owner)
        longer = with_class(call.name, call.owner)
        if longer and ((str(call.kind), longer, 0, call.key) in self.earlier or is_another(first, call.owner)):
            call.name = longer
        if self.left.pop(call.position, None) is None and call.position not in self.earlier:
            self._keyed_otherwise(call)

    def _keyed_otherwise(self, call: Call) -> None:
        """New code may have given the call a key, or taken it away."""
        if self.left and (made := self._first((str(call.kind), call.name, call.intent, not call.key))) is not None:
            del self.left[made.position]

    def _equal(self, call: Call, *lane: str) -> Made | None:
        equal = call.kind, call.name, call.intent, call.holds, call.owner
        for made in self.given_back.get(equal, ()):
            if not lane or made.traits.lane in lane:
                self.given_back[equal].remove(made)
                return made
        return self._first((*equal, *lane))

    def _take(self, call: Call, made: Made | None) -> bool:
        if made is not None:
            self.inputs.takes(call, made)
            call.ordinal = made.position[2]
            self.left.pop(made.position, None)
        return made is not None

    def _add(self, made: Made, *groups: Hashable) -> None:
        for group in groups:
            self._alike.setdefault(group, deque()).append(made)

    def _first(self, group: Hashable) -> Made | None:
        return next(self._all(group), None)

    def _all(self, group: Hashable) -> Iterator[Made]:
        alike = self._alike.get(group)
        while alike and alike[0].position not in self.left:
            alike.popleft()
        return (made for made in alike or () if made.position in self.left)
