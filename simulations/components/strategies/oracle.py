"""Checks recoveries against the turns that really happened, without using any strategy's counters, clocks or graphs.

A *position* is the number of turns that a participant has run. A recovery *line* has one position per participant.
A *job* is an external input that travels between participants, one turn per *hop*.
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
        self._positions: dict[tuple[int, int], tuple[int, int]] = {}
        """Job and hop -> participant, and its position before that turn."""

    def handled(self, message: Message, digest: int) -> None:
        """Record a turn. Its message must be new, and must come from a turn that has not been undone."""
        job = message.job
        hop = message.hop
        who = message.target
        if (job, hop) in self._positions:
            raise Violation("doubled", f"p{who} handles message {hop} of job {job} twice")
        if hop:
            cause = self._positions.get((job, hop - 1))
            if cause is None or self.turns[cause[0]][cause[1]].digest != message.value:
                raise Violation("orphan", f"p{who} handles message {hop} of job {job}, whose sending was undone")
        self._positions[job, hop] = (who, len(self.turns[who]))
        self.turns[who].append(Turn(job, hop, digest))

    def present(self) -> list[int]:
        """Return every participant's current position."""
        return [len(turns) for turns in self.turns]

    def newest_line(self, choices: Sequence[Sequence[int]]) -> list[int]:
        """Return the newest consistent line. `choices` lists each participant's positions, ascending from 0."""
        line = self.present()
        for who, positions in enumerate(choices):
            self._push_back(line, choices, who, positions[-1])
        return line

    def _push_back(self, line: list[int], choices: Sequence[Sequence[int]], who: int, limit: int) -> None:
        """Move one participant back to `limit`, and the receiver of each undone message before that message."""
        waiting = [(who, limit)]
        while waiting:
            who, limit = waiting.pop()
            if limit < line[who]:
                position = choices[who][bisect_right(choices[who], limit) - 1]
                for job, hop, _ in self.turns[who][position : line[who]]:
                    if receipt := self._positions.get((job, hop + 1)):
                        waiting.append(receipt)
                line[who] = position

    def roll_back(self, states: Sequence[State], newest: Sequence[int]) -> list[Turn]:
        """Check the states from which the participants resume, and return the undone turns."""
        line = [state.turns for state in states]
        undone = [turn for turns, position in zip(self.turns, line, strict=True) for turn in turns[position:]]
        for job, hop, _ in undone:
            receipt = self._positions.get((job, hop + 1))
            if receipt and receipt[1] < line[receipt[0]]:
                raise Violation(
                    "orphan", f"on the line {line} p{receipt[0]} has message {hop + 1} of job {job}, which is not sent"
                )
        if line != list(newest):
            raise Violation("not-newest", f"the line is {line}, and the newest one is {list(newest)}")
        for who, (turns, state) in enumerate(zip(self.turns, states, strict=True)):
            del turns[state.turns :]
            if state.digest != (turns[-1].digest if turns else 0):
                raise Violation(
                    "wrong-state", f"the restored state of p{who} differs from its state after {state.turns} turns"
                )
        for job, hop, _ in undone:
            del self._positions[job, hop]
        return undone

    def check_useful(self, checkpoints: Sequence[Sequence[int]]) -> None:
        """Each of these positions must be part of a consistent line of checkpoints and present states."""
        for who, positions in enumerate(checkpoints):
            line = self.present()
            for position in reversed(positions):
                self._push_back(line, checkpoints, who, position)
                if line[who] < position:
                    raise Violation(
                        "useless", f"no consistent line has the checkpoint of p{who} after {position} turns"
                    )

    def check_done(self, lengths: Sequence[int]) -> None:
        """At the end each job must have had all its turns."""
        for job, length in enumerate(lengths):
            for hop in range(length):
                if (job, hop) not in self._positions:
                    raise Violation("lost", f"message {hop} of job {job} is never handled")
