"""Aligned checkpoints: a channel is blocked from its marker on, until the markers of all channels are in.

A marker queues behind the messages of its channel, so these channels are empty at the cut, and only the state is
stored. Alignment would deadlock in a cycle. A channel that closes a cycle is therefore not awaited; its messages are
recorded from the cut until its marker arrives.

Source: Carbone, Fóra, Ewen, Haridi and Tzoumas 2015 (arXiv 1506.08603), asynchronous barrier snapshotting.
Differences: any participant may have external input, which is never blocked. Buffers are unbounded, so a blocked
channel does not slow down its sender.
"""

from __future__ import annotations

from collections import deque
from functools import lru_cache

from simulations.components.strategies.machines.base import (
    OUTSIDE,
    Arrived,
    Block,
    Checkpoint,
    Cut,
    Due,
    Effects,
    Event,
    Handled,
    Marker,
    Message,
    Send,
    Store,
    Topology,
    Unblock,
    send,
)
from simulations.components.strategies.machines.coordinated import Coordinated


@lru_cache(maxsize=1)
def _finishing_order(topology: Topology) -> dict[int, int]:
    """Return each participant's depth-first postorder position. A channel to a later position closes a cycle."""
    import networkx as nx

    graph: nx.DiGraph[int] = nx.DiGraph()
    graph.add_nodes_from(range(len(topology.targets)))
    graph.add_edges_from((source, target) for source, targets in enumerate(topology.targets) for target in targets)
    return {who: position for position, who in enumerate(nx.dfs_postorder_nodes(graph))}


class Aligned(Coordinated):
    """One participant's state machine for aligned checkpoints."""

    def __init__(self, me: int, topology: Topology, start: Checkpoint) -> None:
        super().__init__(me, topology, start)
        order = _finishing_order(topology)
        self._forward = frozenset(source for source in self.sources if order[source] > order[me])
        self._queues: dict[int, deque[Message | Marker]] = {source: deque() for source in self.sources}
        self._awaited = set(self._forward)
        self._recording: set[int] = set()
        self._recorded: list[Message] = []

    def step(self, event: Event, now: float) -> Effects:
        match event:
            case Handled(message, sends):
                if message.source == OUTSIDE:
                    return send(sends)
                self._queues[message.source].popleft()
                if message.source in self._recording:
                    self._recorded.append(message)
                return send(sends) + self._take_marker(message.source)
            case Arrived(item):
                self._queues[item.source].append(item)
                return self._take_marker(item.source)
            case Due(epoch) if not self._forward:
                return self._cut(epoch)
            case _:
                return ()

    def _take_marker(self, source: int) -> Effects:
        queue = self._queues[source]
        if not queue or not isinstance(marker := queue[0], Marker):
            return ()
        queue.popleft()
        if source not in self._forward:
            self._recording.remove(source)
            return self._store_if_complete()
        self._awaited.remove(source)
        return (Block(source),) if self._awaited else self._cut(marker.epoch)

    def _cut(self, epoch: int) -> Effects:
        self.number = epoch
        self._awaited = set(self._forward)
        self._recording = set(self.sources) - self._forward
        self._recorded = []
        markers = (Send(Marker(self.me, target, epoch)) for target in self.targets)
        return (Cut(), *markers, Unblock(), *self._store_if_complete())

    def _store_if_complete(self) -> Effects:
        return () if self._recording else (Store(self.number, tuple(self._recorded)),)
