"""Under ``strict``, finds a node's changes that neither its record nor a checkpoint would have."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from langgraph.channels import UntrackedValue
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore

from cleancut.adapters.patches import patch
from cleancut.langgraph.running import RUNNING
from cleancut.langgraph.values import ref_of
from participant.agents.hosting.running import warn_or_fail

_SERIALIZER: Final = JsonPlusSerializer()
"""The graph's own may encrypt, and then never gives the same bytes twice."""


class InputWatch:
    """Compares the values that a node shares with its graph's state, before and after the node."""

    def __init__(self, node_input: object, channels: Mapping[str, Any]) -> None:
        fields = node_input if isinstance(node_input, dict) else getattr(node_input, "__dict__", {})
        self._shared = {name: value for name, value in fields.items() if _is_saved_in(channels.get(name), value)}
        self._before = {name: self._fingerprint(name) for name in self._shared}

    def _fingerprint(self, name: str) -> object:
        value = self._shared[name]
        if name == "messages" and isinstance(value, list):
            # Serializing a long conversation for each node would be slow. The next write saves edited messages.
            return [*map(id, value)]
        try:
            return ref_of(_SERIALIZER.dumps_typed(value)[1])
        except TypeError:
            return None  # only a change of its length is found, at the checkpoint

    def check(self, node: str, writes: Iterable[tuple[str, object]]) -> None:
        """Fail the turn if the node has changed a value that it has not returned."""
        for name in sorted(self._shared.keys() - dict(writes).keys()):
            if self._fingerprint(name) != self._before[name]:
                warn_or_fail(
                    f"{name} in a graph's state was changed in place during node {node}. A crash loses that, so "
                    "change a copy, and return it"
                )


def _is_saved_in(channel: Any, value: object) -> bool:
    if channel is None or isinstance(channel, UntrackedValue) or isinstance(value, str | bytes | int | float | None):
        return False
    return bool(channel.is_available()) and channel.get() is value


@functools.cache
def watch_memory_stores() -> None:
    """Object to writes to the ``InMemoryStore`` of a hosted graph. One that is only read loses nothing."""
    patch(InMemoryStore, "batch", _checked_batch)
    patch(InMemoryStore, "abatch", _checked_batch)


def _checked_batch(original: Callable[..., Any], store: InMemoryStore, ops: Iterable[object]) -> Any:
    operations = list(ops)
    run = RUNNING.get(None)
    is_hosted = run is not None and run.graph is not None and run.graph.store is store
    # A subclass may save its items.
    if is_hosted and type(store) is InMemoryStore and any(isinstance(operation, PutOp) for operation in operations):
        warn_or_fail(
            "a graph writes to its InMemoryStore, which a restart loses. Use a persistent store. "
            "For a cache or a test, use a subclass: `class Scratch(InMemoryStore): ...`"
        )
    return original(store, operations)
