"""Which record a request to a model, or the run of an agent, gets if none has its input (P14). Pure.

A framework's node or tool need not take the same way each time. It may loop over a set, or over the invoices that are still
open. So its place alone does not make a call the same as an earlier one. Each has a *topic*: what it is about, without
dates and times, as `Traits.objects`. It is matched with a record of its lane

1. that has the same topic, since a deploy may have changed the instructions around it;
2. or on which an act or a question may rest. The call may be a reworded one, which must not pay again, or another one,
   which must not get that result. So it has diverged, and an operator decides (`Inputs.needs_decision`).

Neither holds once a call has found its own record at another place, which shows that the order has changed.

The input of a run also has the program's objects and its settings. These may name a customer, or hold a token that each
process gets anew. So a run first takes a record of any lane that is equal without them, as `Traits.holds` tells.

With `Call.any_lane`, a call whose lane has no record looks in the others, since a deploy may have put it into a task. A graph
needs that: its payments are inside its nodes, where a new run would not see that they are left over.

A call that is done anew takes over the *slot* of the record at its place. What follows rests on the new record, so later
runs find the old one only by its own input.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.steps.rules import Call
    from participant.agents.trail import Made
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
        self._moved: dict[str, set[bytes]] = {}
        """By name: the topics, and `Traits.holds`, of the calls that have found their records out of place."""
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

    def nearest(self, call: Call) -> Made | None:
        """A record that differs only in objects, or the next one of its lane that has its topic, or the one at its place."""
        if alike := self.alike(call):
            return alike
        ahead = [*self._ahead[call.name, call.lane].values()]
        if call.any_lane and not ahead:
            ahead = [made for (name, _), lane in self._ahead.items() if name == call.name for made in lane.values()]
        return next((made for made in ahead if made.traits.objects in {call.objects, b""}), ahead[0] if ahead else None)

    def choose(self, call: Call, *, has_acted: bool) -> Made | None:
        """The record for a call that equals none. None: it is done anew."""
        made = self.nearest(call)
        if made is None or not made.traits.objects:  # records of released versions have no topic
            return made
        # If two calls have the same input now, the first may have taken the record of the second without having moved.
        moved = set() if (call.name, call.intent) in self._found else self._moved.get(call.name, set())
        shared = call.holds if _is_alike(call, made) else call.objects
        is_same = made.traits.objects == call.objects or _is_alike(call, made)
        may_take = shared not in moved if is_same else has_acted and not moved
        # A claim without an end keeps its intent, so it would pass this call's result off as that of the other input.
        if may_take and made.position in self._ends:
            return made
        if _is_alike(call, made) and made.position not in self._ends:
            self.takes(call, made)  # its own claim shows whether it has moved
        call.slot = _slot(made)
        self._ahead[call.name, made.traits.lane].pop(call.slot, None)
        return None

    def takes(self, call: Call, made: Made) -> None:
        """A call gets a record."""
        if call.by_input and self.is_guess(call, made):
            self._lent.add((call.name, self._ends[made.position]))
        is_own = made.intent == call.intent and not self.is_guess(call, made)
        if call.by_input and (is_own or _is_alike(call, made)):
            self._found.add((call.name, call.intent))
            if self.at_place(call) is not made:
                self._moved.setdefault(call.name, set()).update((call.objects, call.holds if is_own else b""))
        call.slot = made.traits.slot
        self._alike[call.name, made.traits.holds].pop(made.position, None)
        self._ahead[call.name, made.traits.lane].pop(_slot(made), None)

    def needs_decision(self, call: Call, made: Made) -> bool:
        """Whether a call was matched with the result of another topic."""
        if made.position in self._unfinished:
            return False  # its function runs with the new input, and the steps inside are matched one by one
        if not made.traits.code:
            return False  # releases before 0.4.0 computed topics differently
        return made.traits.objects not in {b"", call.objects} and not _is_alike(call, made)

    @staticmethod
    def disputed(made: Made) -> Made:
        """How such a record is stored. It keeps its own input, or the next run would take it without a decision."""
        return replace(made, traits=replace(made.traits, disputed=True))

    def is_guess(self, call: Call, made: Made) -> bool:
        """Whether a record has the end of another input."""
        return bool(made.traits.objects) and self._ends.get(made.position, call.intent) != call.intent

    def was_lent(self, call: Call) -> bool:
        """Whether another call has got the end of this one. Then that guess was wrong."""
        return (call.name, call.intent) in self._lent
