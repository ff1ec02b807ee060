"""An epoch as rows of one table, for exports and comparisons. One field at a time is in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from protocol.epochs.contents import decode_value, msgpack_of
from protocol.epochs.digests import digest
from protocol.errors import ObjectCorrupt, printable
from protocol.offline.reader import EpochReader, shown_letter, shown_message, shown_output, shown_question, shown_step

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from protocol.envelope import Envelope
    from protocol.epochs.manifest import FieldRef

NO_KEY: Final = b""
_pairs: Final = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, msgspec.Raw]]).decode
_keys: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Row(NamedTuple):
    """One exported item of an agent."""

    agent: str
    kind: str
    """agent, state, mailbox, timer, output, step, question, dead_letter, in_flight or unrouted."""
    field: str | None
    """The field name, for rows of kind ``state``."""
    key: Any
    """The key in a keyed field; None for a value. Other kinds: the position, from 0."""
    value: Any


def rows_of(reader: EpochReader, only: Collection[str] = ()) -> Iterator[Row]:
    """All rows, or those of some agents. A message belongs to its target. Raises as the reader does."""
    for agent in sorted(set(only)) or reader.agents():
        yield Row(agent, "agent", None, None, facts_of(reader, agent))
        for field in reader.agent_snapshot(agent).fields:
            name = f"field {field.name} of {agent}"
            for key, data in entries_of(reader, field, name).items():
                yield Row(
                    agent, "state", field.name, decode_value(key, name) if key else None, value_of(field, data, name)
                )
        for kind, documents in lists_of(reader, agent).items():
            yield from (Row(agent, kind, None, index, document) for index, document in enumerate(documents))
    for agent, lists in sorted(undelivered_messages(reader).items()):
        if only and agent not in only:
            continue
        for kind, documents in lists.items():
            yield from (Row(agent, kind, None, index, document) for index, document in enumerate(documents))


def facts_of(reader: EpochReader, agent: str) -> dict[str, Any]:
    """Where an agent was, and what it was doing."""
    record = reader.agent_snapshot(agent)
    return {
        "participant": reader.stored.head(reader.host_of(agent)).participant,
        "state_version": record.state_version,
        "running": record.running,
        "stopped": record.dead,
    }


def entries_of(reader: EpochReader, field: FieldRef, name: str) -> dict[bytes, bytes]:
    """Encoded keys and values of a field. A single value has `NO_KEY`."""
    if field.shape != "keyed":
        data = reader.read(ref for segment in field.segments for ref in segment)
        return {NO_KEY: msgpack_of(field, data, name)} if data else {}
    entries: dict[bytes, bytes] = {}
    try:
        for segment in field.segments:
            pairs = _pairs(msgpack_of(field, reader.read(segment), name))
            entries.update((bytes(key), bytes(value)) for key, value in pairs)
        if field.removed:
            for key in _keys(msgpack_of(field, reader.read(field.removed), name)):
                entries.pop(bytes(key), None)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ObjectCorrupt("get", name, f"invalid content: {printable(error)}") from None
    return entries


def value_of(field: FieldRef, data: bytes, name: str) -> Any:  # noqa: ANN401 - any value
    """An entry's value as plain data. A pickle is described, and never loaded."""
    if field.serializer in {"msgpack", "json"}:
        return decode_value(data, name)
    return {"opaque": field.serializer, "size": len(data), "digest": digest(data)}


def lists_of(reader: EpochReader, agent: str) -> dict[str, list[dict[str, Any]]]:
    """What an agent has beside its state, by kind."""
    return {
        "mailbox": list(map(shown_message, reader.mailbox(agent))),
        "timer": [{"in_ms": left // 1_000_000, **shown_message(message)} for left, message in reader.timers(agent)],
        "output": list(map(shown_output, reader.outputs(agent))),
        "step": list(map(shown_step, reader.journal(agent))),
        "question": [
            {**shown_question(question), "left_ms": None if question.left_ns < 0 else question.left_ns // 1_000_000}
            for question in reader.questions(agent)
        ],
        "dead_letter": [shown_letter(agent, letter) for letter in reader.dead_letters(agent)],
    }


def undelivered_messages(reader: EpochReader) -> dict[str, dict[str, list[dict[str, Any]]]]:
    """Messages that are in no mailbox yet, by target and kind."""
    by_target: dict[str, dict[str, list[dict[str, Any]]]] = {}

    def add(kind: str, messages: list[Envelope]) -> None:
        for message in messages:
            by_target.setdefault(message.target, {}).setdefault(kind, []).append(shown_message(message))

    for channel in reader.stored.channels:
        if channel.messages:
            add("in_flight", reader.channel(channel.source, channel.target))
    for member in reader.members:
        add("unrouted", reader.unrouted(member))
    return by_target
