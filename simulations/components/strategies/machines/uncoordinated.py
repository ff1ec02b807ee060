"""Uncoordinated checkpoints: each participant has its own timer. After a failure the recovery line is searched.

A checkpoint holds the messages that were sent since the one before. Those that cross the line are delivered again.

Source: Wang's rollback-dependency graph; the family is described by Elnozahy, Alvisi, Wang and Johnson 2002.
Differences: messages carry no number of an interval. Channels keep their order, so the counters in the checkpoints tell
in which interval a message was sent. No checkpoint is ever removed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise

from simulations.components.strategies.machines.base import (
    OUTSIDE,
    Checkpoint,
    Cut,
    Due,
    Effects,
    Event,
    Handled,
    Machine,
    Message,
    Plan,
    Remains,
    Restore,
    Send,
    State,
    Store,
    Topology,
)


def recovery_line(states: Sequence[Sequence[State]]) -> list[int]:
    """The newest consistent line, as an index into each participant's states.

    Node ``(p, i)`` is the work of `p` between its states ``i - 1`` and `i`. An edge says: if this is undone, that is too.
    The work behind a participant's last state is lost. For a survivor, whose last state is the present, there is none.
    """
    import networkx as nx

    graph: nx.DiGraph[tuple[int, int]] = nx.DiGraph()
    failure = (OUTSIDE, 0)
    for who, own in enumerate(states):
        graph.add_edge(failure, (who, len(own)))
        for index, (before, after) in enumerate(pairwise(own), 1):
            graph.add_edge((who, index), (who, index + 1))
            for source, theirs in enumerate(states):
                # The last message is enough: whoever undoes an earlier one undoes it, too.
                if after.handled[source] > before.handled[source]:
                    graph.add_edge((source, _sent_in(theirs, who, after.handled[source])), (who, index))
    line = [len(own) for own in states]
    for who, index in nx.descendants(graph, failure):
        line[who] = min(line[who], index - 1)
    return line


def _sent_in(states: Sequence[State], target: int, number: int) -> int:
    return bisect_left(states, number, key=lambda state: state.sent[target])


class Uncoordinated(Machine):
    """The rules above."""

    def __init__(self, me: int, topology: Topology, start: Checkpoint) -> None:
        super().__init__(me, topology, start)
        self._sent: list[Message] = []

    def step(self, event: Event, now: float) -> Effects:
        match event:
            case Handled(_, sends) if sends is not None:
                return self._send(sends)
            case Due():
                return self._checkpoint()
            case _:
                return ()

    def unsaved(self) -> tuple[Message, ...]:
        """What was sent since the last checkpoint."""
        return tuple(self._sent)

    def _send(self, message: Message, piggyback_bytes: int = 0) -> Effects:
        self._sent.append(message)
        return (Send(message, piggyback_bytes),)

    def _checkpoint(self, clock: object = None, *, forced: bool = False) -> Effects:
        self.number += 1
        sent, self._sent = tuple(self._sent), []
        return (Cut(forced), Store(self.number, sent, clock))

    @classmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        """Go back to the newest consistent line. A survivor that depends on nothing undone stays where it is."""
        points = [[*own.checkpoints, own.memory] if own.memory else own.checkpoints for own in remains]
        found = cls._search([[each.state for each in own] for own in points])
        kept = [own[: index + 1] for own, index in zip(points, found, strict=True)]
        line = {
            who: Restore(own[-1], own[-1].state) for who, own in enumerate(kept) if own[-1] is not remains[who].memory
        }
        crossing = [
            message
            for own in kept
            for checkpoint in own
            for message in checkpoint.messages
            if message.number > kept[message.target][-1].state.handled[message.source]
        ]
        return Plan(line, [each for each in crossing if each.source in line or each.target in line])

    @staticmethod
    def _search(states: Sequence[Sequence[State]]) -> list[int]:
        return recovery_line(states)
