"""Under ``strict``, finds a node's changes that neither its record nor a checkpoint would have."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final

from langchain_core.messages import BaseMessage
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
        self._messages: list[tuple[object, object]] = []
        if isinstance(messages := self._shared.get("messages"), list):
            self._messages = [(message, _message_digest(message)) for message in messages]

    def _fingerprint(self, name: str) -> object:
        value = self._shared[name]
        if name == "messages" and isinstance(value, list):
            return [*map(id, value)]  # their contents are compared one by one
        return _digest(value)

    def check(self, node: str, writes: Collection[tuple[str, object]]) -> None:
        """Fail the turn if the node has changed a value or a message that it has not returned."""
        for name in sorted(self._shared.keys() - dict(writes).keys()):
            if self._fingerprint(name) != self._before[name]:
                _report_change(name, node)
        # Returning a new message is not enough: the node's record would have only that one.
        returned = set(map(_message_key, _written_messages(writes)))
        for message, before in self._messages:
            if _message_key(message) not in returned and _message_digest(message) != before:
                _report_change("a message", node)


def _report_change(what: str, node: str) -> None:
    warn_or_fail(
        f"{what} in a graph's state was changed in place during node {node}. A crash loses that, so "
        "change a copy, and return it"
    )


def _digest(value: object) -> object:
    try:
        return ref_of(_SERIALIZER.dumps_typed(value)[1])
    except TypeError:
        return None  # only a change of its length is found, at the checkpoint


def _message_digest(message: object) -> object:
    if not isinstance(message, BaseMessage):
        return _digest(message)
    # The program cannot keep LangGraph from assigning an id, or a model's client from annotating content blocks.
    return _digest(vars(message) | {"id": None, "content": [str(message.text), len(message.content)]})


def _message_key(message: object) -> object:
    if isinstance(message, BaseMessage) and message.id:
        return message.id
    return id(message)


def _written_messages(writes: Iterable[tuple[str, object]]) -> Iterator[object]:
    for name, written in writes:
        if name == "messages":
            update = getattr(written, "value", written)  # unwraps an ``Overwrite``
            yield from update if isinstance(update, list | tuple) else [update]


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
