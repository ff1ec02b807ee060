"""Finds the waits that a deploy has removed before a workflow's latest step. No I/O.

A deploy may come while a step runs or fails. No wait is open then, so `edited_waits` has nothing to compare with. But
the step's record says how many waits have preceded it. If those are all the waits of its lane, and the edited code
comes to the step with fewer, the others are *removed*. A wait behind the step must not get their outcomes.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cached_property
from typing import TYPE_CHECKING, Final

from participant.agents.steps.identity import decode_identity
from participant.effects.entries import Kind
from protocol.calls import encode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.replay.history import RecordedCall
    from participant.legacy.edits.edited_waits import Past
    from protocol.epochs.journal import Position

_PRECEDES: Final = b"cleancut wait precedes\0"


class RemovedWaits:
    """The waits and timeouts that one run has left behind."""

    def __init__(self, past: Past) -> None:
        self._past = past
        self._reached_steps: set[bytes] = set()

    def __contains__(self, wait: Position) -> bool:
        # Code that still has the wait, as after a rollback of the deploy, comes to it before the step.
        return self._past.history.reads.get(_PRECEDES + encode(wait)) in self._reached_steps

    def reach_step(self, step: RecordedCall, waits_begun: int) -> list[Position]:
        """Note that the run has come to a recorded step. Return the waits that this shows to be removed."""
        self._reached_steps.add(encode(step.position))
        lane = step.traits.lane
        unreached = self._unreached_steps[lane]
        unreached.discard(step.position)
        # After a crash, an unfinished step can be listed before the finished ones. It is still reached last.
        if unreached and step.position != self._latest_steps.get(lane):
            return []
        identity = decode_identity(step.traits.identity)
        if identity is None or identity.place is None or identity.place.waits <= waits_begun:
            return []
        waits = self._waits[lane]
        follows_all_waits = identity.place.waits >= len(waits)
        if not follows_all_waits or self._has_unreached_side_effect(lane):
            return []
        return [wait for wait in waits if not self._is_begun(wait)]

    def _has_unreached_side_effect(self, lane: str) -> bool:
        """If so, the deploy has moved the latest step forward, and the waits may still follow."""
        unreached = (self._past.matcher.earlier[position] for position in self._past.matcher.unmatched)
        steps = (call.traits for call in unreached if call.position[0] == Kind.STEP)
        return any(traits.lane == lane and not traits.repeatable for traits in steps)

    def add(self, waits: Iterable[Position], step: Position) -> None:
        """Record that these have preceded a step. A later run cannot tell, since more waits are recorded by then."""
        for wait in waits:
            self._past.history.record_read(_PRECEDES + encode(wait), encode(step))

    def _is_begun(self, wait: Position) -> bool:
        if wait[0] == Kind.QUESTION:
            return wait not in self._past.matcher.unmatched
        return wait in self._past.waits_reached

    @cached_property
    def _latest_steps(self) -> dict[str, Position]:
        calls = self._past.matcher.earlier.items()
        return {call.traits.lane: position for position, call in calls if position[0] == Kind.STEP}

    @cached_property
    def _unreached_steps(self) -> defaultdict[str, set[Position]]:
        by_lane = defaultdict(set)
        for position, call in self._past.matcher.earlier.items():
            if position[0] == Kind.STEP:
                by_lane[call.traits.lane].add(position)
        return by_lane

    @cached_property
    def _waits(self) -> defaultdict[str, list[Position]]:
        by_lane = defaultdict(list)
        for wait in self._past.history.sleeps():
            by_lane[wait[1]].append(wait)
        for position, call in self._past.matcher.earlier.items():
            if position[0] == Kind.QUESTION:
                by_lane[call.traits.lane].append(position)
        return by_lane
