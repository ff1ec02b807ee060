"""Knows which turns really happened, and judges recoveries by that. It reads no counter, clock or graph of a strategy.

A *position* is a number of turns of one participant. A line has a position for each participant.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from simulations.components.strategies.machines.base import (
    Message,
    State,
)
from simulations.world.violations import Violation


class Turn(NamedTuple):
    """One turn, and the digest of the state after it."""

    job: int
    hop: int
    digest: int


class Oracle:
    """The turns that no rollback has undone. Methods raise `Violation`."""

    def __init__(self, participants: int) -> None:
        self.turns: list[list[Turn]] = [[] for _ in range(participants)]
        self._places: dict[tuple[int, int], tuple[int, int]] = {}
        """Job and hop -> participant, and its position before that turn."""

    def handled(self, message: Message, digest: int) -> None:
        """Note a turn. Its message must be new, and come from a turn that still counts."""
        job, hop, who = message.job, message.hop, message.target
        if (job, hop) in self._places:
            raise Violation("doubled", f"p{who} handles message {hop} of job {job} twice")
        if hop:
            cause = self._places.get((job, hop - 1))
            if cause is None or self.turns[cause[0]][cause[1]].digest != message.value:
                raise Violation("orphan", f"p{who} handles message {hop} of job {job}, whose sending was undone")
        self._places[job, hop] = (who, len(self.turns[who]))
        self.turns[who].append(Turn(job, hop, digest))

    def present(self) -> list[int]:
        """The line of this moment."""
        return [len(own) for own in self.turns]

    def newest_line(self, choices: Sequence[Sequence[int]]) -> list[int]:
        """The newest consistent line of these positions. Each participant's ascend from 0."""
        line = self.present()
        for who, own in enumerate(choices):
            self._push_back(line, choices, who, own[-1])
        return line

    def _push_back(self, line: list[int], choices: Sequence[Sequence[int]], who: int, limit: int) -> None:
        """Move one participant back to `limit`, and the receiver of each undone message before that message."""
        waiting = [(who, limit)]
        while waiting:
            who, limit = waiting.pop()
            if limit < line[who]:
                position = choices[who][bisect_right(choices[who], limit) - 1]
                for job, hop, _ in self.turns[who][position : line[who]]:
                    if place := self._places.get((job, hop + 1)):
                        waiting.append(place)
                line[who] = position

    def roll_back(self, states: Sequence[State], newest: Sequence[int]) -> list[Turn]:
        """Judge the states with which all go on. Returns the turns that are undone."""
        line = [state.turns for state in states]
        undone = [turn for own, position in zip(self.turns, line, strict=True) for turn in own[position:]]
        for job, hop, _ in undone:
            if (place := self._places.get((job, hop + 1))) and place[1] < line[place[0]]:
                raise Violation(
                    "orphan", f"on the line {line} p{place[0]} has message {hop + 1} of job {job}, which is not sent"
                )
        if line != list(newest):
            raise Violation("not-newest", f"the line is {line}, and the newest one is {list(newest)}")
        for who, (own, state) in enumerate(zip(self.turns, states, strict=True)):
            del own[state.turns :]
            if state.digest != (own[-1].digest if own else 0):
                raise Violation(
                    "wrong-state", f"p{who} comes back with another state than it had after {state.turns} turns"
                )
        for job, hop, _ in undone:
            del self._places[job, hop]
        return undone

    def check_useful(self, checkpoints: Sequence[Sequence[int]]) -> None:
        """Each of these positions must be part of a consistent line of checkpoints and present states."""
        for who, own in enumerate(checkpoints):
            line = self.present()
            for position in reversed(own):
                self._push_back(line, checkpoints, who, position)
                if line[who] < position:
                    raise Violation(
                        "useless", f"no consistent line has the checkpoint of p{who} after {position} turns"
                    )

    def check_done(self, lengths: Sequence[int]) -> None:
        """At the end each job must have had all its turns."""
        for job, length in enumerate(lengths):
            for hop in range(length):
                if (job, hop) not in self._places:
                    raise Violation("lost", f"message {hop} of job {job} is never handled")
