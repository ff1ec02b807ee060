"""Uncoordinated checkpoints: each participant has its own timer. After a failure the recovery line is searched.

A checkpoint holds the messages that were sent since the one before. Those that cross the line are delivered again.

Source: Wang's rollback-dependency graph; the family is described by Elnozahy, Alvisi, Wang and Johnson 2002.
Differences: messages carry no interval number. Channels are FIFO, so the counters in the checkpoints determine the
interval in which a message was sent. No checkpoint is ever removed.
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
    Restore,
    Send,
    State,
    Store,
    SurvivingState,
    Topology,
)


def recovery_line(states: Sequence[Sequence[State]]) -> list[int]:
    """The newest consistent line, as an index into each participant's states.

    Node ``(p, i)`` is the work of `p` between its states ``i - 1`` and `i`. An edge from A to B means that undoing A
    also undoes B. Work after a participant's last state is lost; a survivor has none, since its last state is current.
    """
    import networkx as nx

    graph: nx.DiGraph[tuple[int, int]] = nx.DiGraph()
    failure = (OUTSIDE, 0)
    for who, history in enumerate(states):
        graph.add_edge(failure, (who, len(history)))
        for index, (before, after) in enumerate(pairwise(history), 1):
            graph.add_edge((who, index), (who, index + 1))
            for source, theirs in enumerate(states):
                # The last message is enough: whoever undoes an earlier one undoes it, too.
                if after.handled[source] > before.handled[source]:
                    graph.add_edge((source, _sent_in(theirs, who, after.handled[source])), (who, index))
    line = [len(history) for history in states]
    for who, index in nx.descendants(graph, failure):
        line[who] = min(line[who], index - 1)
    return line


def _sent_in(states: Sequence[State], target: int, number: int) -> int:
    return bisect_left(states, number, key=lambda state: state.sent[target])


class Uncoordinated(Machine):
    """One participant's state machine for uncoordinated checkpoints."""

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
        sent = tuple(self._sent)
        self._sent = []
        return (Cut(forced), Store(self.number, sent, clock))

    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        """Roll back to the newest consistent line. A survivor that depends on no undone work keeps its state."""
        points = [[*node.checkpoints, node.memory] if node.memory else node.checkpoints for node in remains]
        indexes = cls._search([[checkpoint.state for checkpoint in history] for history in points])
        kept = [history[: index + 1] for history, index in zip(points, indexes, strict=True)]
        line = {
            who: Restore(history[-1], history[-1].state)
            for who, history in enumerate(kept)
            if history[-1] is not remains[who].memory
        }
        crossing = [
            message
            for history in kept
            for checkpoint in history
            for message in checkpoint.messages
            if message.number > kept[message.target][-1].state.handled[message.source]
        ]
        return Plan(line, [message for message in crossing if message.source in line or message.target in line])

    @staticmethod
    def _search(states: Sequence[Sequence[State]]) -> list[int]:
        return recovery_line(states)
