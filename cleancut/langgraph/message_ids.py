"""Keeps message ids stable on replay. Recorded writes refer to messages by id, and LangChain draws ids at random."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from typing import Any
from uuid import UUID, uuid4, uuid5

from langchain_core.messages import BaseMessage, convert_to_messages
from langgraph.graph.message import add_messages
from langgraph.types import Overwrite

from cleancut.adapters.pinned import is_message_dict
from cleancut.langgraph import pinned


def assign_ids(channels: Mapping[str, Any], writes: Any, run_id: str | None = None) -> None:
    """Give the messages in `writes` their ids now, instead of in the reducer. A `run_id` makes them deterministic."""
    if pinned.ensure_message_ids:
        pinned.ensure_message_ids(channels, writes, input_run_id=run_id)
        return
    for position, (name, value) in enumerate([*writes]):
        channel = channels.get(name)
        reducer = getattr(channel, "operator", None) or getattr(channel, "reducer", None)
        if reducer is None:
            continue
        items = _items(value.value if isinstance(value, Overwrite) else value)
        is_langgraphs = getattr(getattr(reducer, "func", reducer), "__module__", "") == add_messages.__module__
        if not is_langgraphs and not hasattr(channel, "reducer"):
            continue
        if is_langgraphs and not isinstance(value, Overwrite):
            with suppress(ValueError, NotImplementedError):  # the reducer reports what is not a message
                items = convert_to_messages(items)
                writes[position] = name, items
        for index, item in enumerate(items):
            if isinstance(item, BaseMessage) and item.id is None:
                item.id = str(uuid5(UUID(run_id), f"input:{name}:{index}") if run_id else uuid4())


def _items(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _id_of(item: Any) -> str:
    """A message's id, or "" if it has none or is no message."""
    if isinstance(item, BaseMessage):
        return item.id or ""
    return str(item.get("id") or "") if is_message_dict(item) else ""


def _new_messages(name: str, value: Any, saved: Container[str]) -> Iterator[tuple[str, int, Any]]:
    for index, item in enumerate(_items(value)):
        if _id_of(item) and _id_of(item) not in saved:
            yield f"{name} {index}", index, item


def new_ids(writes: Any, saved: Container[str]) -> dict[str, str]:
    """The ids of the messages in `writes` that are not `saved`, by channel and index."""
    return {key: _id_of(item) for name, value in writes for key, _, item in _new_messages(name, value, saved)}


def restore_ids(writes: Any, saved: Container[str], recorded: Mapping[str, str]) -> None:
    """Apply what `new_ids` returned in the first run. Messages are copied, since other runs may share them."""
    present = set(new_ids(writes, saved).values())
    for position, (name, value) in enumerate([*writes]):
        items = [*_items(value)]
        for key, index, item in _new_messages(name, value, saved):
            if key in recorded and recorded[key] not in present:
                update = {"id": recorded[key]}
                items[index] = item.model_copy(update=update) if isinstance(item, BaseMessage) else {**item, **update}
                writes[position] = name, items if isinstance(value, list) else items[0]
