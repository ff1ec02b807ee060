"""Which record a request to a model, or the run of an agent, gets if none has its input (P14). Pure.

A framework's node or tool need not replay deterministically. It may loop over a set, or over the invoices that are
still open. So its place does not make a call the same as an earlier one.

If the turn may have acted and a finished record is unclaimed, in any lane, the call waits for an operator. It may be
that record's call reworded, which must not pay again, or another call, which must not get that result. Otherwise it
is new.

A system prompt belongs to the program, and a deploy may edit it (P16). So each call has a *topic*, its input without
such settings, as `Traits.objects`. It takes a record of the same topic without an operator, unless calls of that topic
have changed their order.

A call that is done anew takes over the *slot* of the record at its place. What follows rests on the new record, so later
runs find the old one only by its own input.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.replay.history import Made
    from participant.agents.steps.rules import Call
    from protocol.epochs.journal import Position


def _slot(made: Made) -> int:
    return made.position[2] if made.traits.slot is None else made.traits.slot


def _is_alike(call: Call, made: Made) -> bool:
    return bool(call.holds) and call.holds == made.traits.holds


class Inputs:
    """For one run. `ends` has the intents with which the `earlier` calls have ended."""

    def __init__(self, earlier: Mapping[Position, Made], ends: Mapping[Position, bytes]) -> None:
        # A parked run has taken a disputed end from the effect ledger without putting it into the journal.
        self._ends = {position: made.intent for position, made in earlier.items() if made.traits.disputed} | {**ends}
        self._unfinished = earlier.keys() - self._ends.keys()
        self._ahead: defaultdict[tuple[str, str], dict[int, Made]] = defaultdict(dict)
        """By name and lane: the newest record of each slot to which this run has not come."""
        newest = {(position[1], _slot(made)): made for position, made in sorted(earlier.items()) if not position[3]}
        for (name, slot), made in sorted(newest.items()):
            self._ahead[name, made.traits.lane][slot] = made
        self._alike: defaultdict[tuple[str, bytes], dict[Position, Made]] = defaultdict(dict)
        """By name and `Traits.holds`: the records that no call has taken, but for claims that were made anew."""
        for position, made in sorted(earlier.items()):
            if made.traits.holds and (position in ends or newest.get((position[1], _slot(made))) is made):
                self._alike[position[1], made.traits.holds][position] = made
        self._replaced = earlier.keys() - {made.position for made in newest.values()}
        self._spare_slot = min([0, *map(_slot, earlier.values())])
        """Counts down, so that it collides with no ordinal."""
        self._moved: dict[str, set[bytes]] = {}
        """By name: the topics of the calls that have found their own records out of place."""
        self._found: set[tuple[str, bytes]] = set()
        self._lent: set[tuple[str, bytes]] = set()
        """Names and intents of the ends that their own calls have got, and of those that others have."""

    def at_place(self, call: Call) -> Made | None:
        """The next record of its name in its lane."""
        return next(iter(self._ahead[call.name, call.lane].values()), None)

    def has_steps(self, made: Made) -> None:
        """What was done inside a call counts like an end of it."""
        self._ends.setdefault(made.position, made.intent)

    def alike(self, call: Call) -> Made | None:
        """A record that differs only in objects or settings, of its own lane if there is one."""
        found = self._alike[call.name, call.holds].values()
        return min(found, key=lambda made: made.traits.lane != call.lane, default=None)

    def unclaimed(self, call: Call) -> list[Made]:
        """The records that may be this call's, the most likely first."""
        records = [*self._ahead[call.name, call.lane].values()]
        for (name, lane), ahead in self._ahead.items():
            if name == call.name and lane != call.lane:
                records += [made for made in ahead.values() if made.traits.objects]
        return sorted(
            records, key=lambda made: (made.traits.objects not in {call.objects, b""}, not _is_alike(call, made))
        )

    def choose(self, call: Call, *, has_acted: bool) -> Made | None:
        """The record for a call that equals none, or None if it is new. Sets `Call.borrows` if it must wait."""
        records = self.unclaimed(call)
        if not records:
            return None
        nearest = records[0]
        if not nearest.traits.objects:  # releases before 0.3.0 recorded no topic
            return nearest
        # A claim without an end keeps its intent, so it would pass this call's result off as that of the other input.
        ended = [made for made in records if made.position in self._ends]
        if self._is_same(call, nearest, has_acted=has_acted):
            if nearest.position in self._ends:
                return nearest
        elif has_acted and ended:
            # An unfinished call has no result to give: its function runs, and the steps inside are matched one by one.
            finished = [made for made in ended if made.position not in self._unfinished]
            call.borrows = bool(finished)
            return (finished or ended)[0]
        elif nearest.traits.lane != call.lane:
            return None
        call.slot = _slot(nearest)
        self._claim(nearest)
        self._replaced.add(nearest.position)
        return None

    def _is_same(self, call: Call, made: Made, *, has_acted: bool) -> bool:
        """Whether a call differs from a record only in the program's settings."""
        moved = self._moved.get(call.name, set())
        if (call.name, call.intent) in self._found:
            moved = set()  # of two equal calls, the first may have taken the second's record without having moved
        if made.traits.objects == call.objects:
            return call.objects not in moved
        if made.traits.code:
            return False
        # Release 0.3.0 computed topics differently, so the turns that it began follow its rule.
        return _is_alike(call, made) or (has_acted and not moved and made is self.at_place(call))

    def takes(self, call: Call, made: Made) -> None:
        """A call gets a record."""
        if call.by_input and self.is_guess(call, made):
            self._lent.add((call.name, self._ends[made.position]))
        elif call.by_input and made.intent == call.intent:
            self._found.add((call.name, call.intent))
            if self.at_place(call) is not made:
                self._moved.setdefault(call.name, set()).add(call.objects)
        call.slot = made.traits.slot
        if call.by_input and made.position in self._replaced:
            # A payment may rest on it from now on, so later runs must see it beside its replacement.
            self._spare_slot -= 1
            call.slot = self._spare_slot
        self._claim(made)

    def _claim(self, made: Made) -> None:
        name = made.position[1]
        self._alike[name, made.traits.holds].pop(made.position, None)
        if made.position not in self._replaced:
            self._ahead[name, made.traits.lane].pop(_slot(made), None)

    @staticmethod
    def disputed(made: Made) -> Made:
        """A borrowed record keeps its own input, or the next run would take it without a decision."""
        return replace(made, traits=replace(made.traits, disputed=True))

    def is_guess(self, call: Call, made: Made) -> bool:
        """Whether a record has the end of another input."""
        return bool(made.traits.objects) and self._ends.get(made.position, call.intent) != call.intent

    def was_lent(self, call: Call) -> bool:
        """Whether another call has got the end of this one. Then that guess was wrong."""
        return (call.name, call.intent) in self._lent
