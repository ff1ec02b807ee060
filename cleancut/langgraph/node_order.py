"""Stops a run whose next node a deploy has moved past another node.

A checkpoint, or the record of an inner graph's node, names only the nodes that are next.
If an approval came after one of them and now comes before it, the run would continue without that approval. Nodes that
were added or removed change no order.
"""

# ruff: noqa: ANN401 - any compiled graph

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Any, TypeAlias

from protocol.errors import LocalProtocolError

Edge: TypeAlias = tuple[str, str]


def declared_edges(graph: Any) -> set[Edge]:
    """Return a graph's edges, with those of routers that name their targets. An ``@entrypoint`` has none."""
    builder = getattr(graph, "builder", None)
    if builder is None:
        return set()
    edges: set[Edge] = set(builder.edges)
    edges.update((source, target) for sources, target in builder.waiting_edges for source in sources)
    edges.update((source, target) for source, node in builder.nodes.items() for target in node.ends or ())
    for source, routers in builder.branches.items():
        edges.update((source, target) for router in routers.values() for target in (router.ends or {}).values())
    return edges


@lru_cache(64)
def forward_edges(graph: Any) -> tuple[Edge, ...]:
    """Return the edges that lead further from the start. Without the others, a loop has a first and a last node."""
    edges = declared_edges(graph)
    seen = {source for source, _ in edges} - {target for _, target in edges}
    forward: set[Edge] = set()
    while further := {(source, target) for source, target in edges if source in seen and target not in seen}:
        forward |= further
        seen.update(target for _, target in further)
    return tuple(sorted(forward))


def require_same_order(recorded: Collection[Edge], graph: Any, next_nodes: Iterable[str]) -> None:
    """Raise if a next node has changed places with another. `recorded` has the `forward_edges` at the run's start."""
    if declared_edges(graph).issuperset(recorded):
        return  # each earlier way through the graph still exists
    current = forward_edges(graph)
    for node in next_nodes:
        skipped = _after(node, recorded) & _before(node, current)
        repeated = _before(node, recorded) & _after(node, current)
        if skipped or repeated:
            raise LocalProtocolError(
                f"the run should resume at the node {node}, which a deploy has moved past {min(skipped or repeated)}. "
                f"That node would {'be skipped' if skipped else 'run twice'}. Deploy the earlier graph, and retry "
                "the message"
            )


def _after(node: str, edges: Collection[Edge]) -> set[str]:
    found = {node}
    while further := {target for source, target in edges if source in found} - found:
        found |= further
    return found - {node}


def _before(node: str, edges: Collection[Edge]) -> set[str]:
    return _after(node, [(target, source) for source, target in edges])
