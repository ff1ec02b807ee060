"""What a step records of its writes to a graph's state, and what it says of those that it cannot keep."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import dataclasses
from collections import ChainMap
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from langgraph.channels import UntrackedValue
from langgraph.types import Command, Send
from msgspec import msgpack

from cleancut.adapters.values import stay_awake
from cleancut.langgraph.pinned import keys, sanitize_untracked_values_in_send
from cleancut.langgraph.values import Values
from participant import Rejected
from participant.state.warn_once import warn_once

_WRITES: Final = "cleancut_writes_"
_PIECE_BYTES: Final = 60_000
"""An error is recorded with those of its attributes that have up to 64 KiB."""


def can_keep(values: Values, name: str, value: Any, channels: Mapping[str, Any]) -> bool:
    """False for an untracked value that would not come back as it is, such as a session."""
    with suppress(Exception):  # it may be any object, with any code of its own
        if not isinstance(channels.get(name), UntrackedValue) or values.load(values.dump(value)) == value:
            return True
    stay_awake()
    warn_once(
        f"the untracked value {name} of a graph is a {type(value).__name__} that cannot be saved, so a run that goes on "
        "after a crash does not have it. The code that reads it must make it anew then"
    )
    return False


def _keepable(values: Values, value: Any, channels: Mapping[str, Any]) -> Any:
    if isinstance(value, Send):
        return sanitize_untracked_values_in_send(value, channels)
    if isinstance(value, Command) and isinstance(update := value.update or {}, dict):
        update = {name: each for name, each in update.items() if can_keep(values, name, each, channels)}
        return dataclasses.replace(value, update=update or None, goto=_keepable(values, value.goto, channels))
    if type(value) in {list, tuple} and value and isinstance(value[-1], Send | Command):
        return [_keepable(values, each, channels) for each in value]
    return value


def kept(values: Values, value: Any, channels: Mapping[str, Any], what: str, *, whole: bool = True) -> bytes:
    """A value for `loaded`, as one blob or as a ref. For one that cannot be saved it is ``!`` and the reason."""
    try:
        return (values.dump if whole else values.keep)(_keepable(values, value, channels))
    except TypeError as error:
        stay_awake()
        warn_once(
            why := f"{what} cannot be saved ({error}), so a run that needs its record cannot go on. Make it plain data, or "
            "compile the graph with a checkpointer whose serde= takes it, such as JsonPlusSerializer(pickle_fallback=True)"
        )  # fmt: skip
        return b"!" + why.encode()


def loaded(values: Values, ref: bytes) -> Any:
    """The value that `kept` was given."""
    if ref[:1] == b"!":
        raise Rejected(ref[1:].decode())
    return values.load(ref)


def packed(values: Values, writes: Iterable[tuple[str, Any]], channels: Mapping[str, Any]) -> list[Any]:
    """The channel and the ref of each write, and then the new blobs."""
    refs = [
        [name, kept(values, each, channels, f"the value {name} of a graph", whole=False)]
        for name, each in writes
        if name != keys.RESUME and can_keep(values, name, each, channels)
    ]
    return [refs, msgpack.encode(values.new)]


def unpacked(serde: Any, known: dict[bytes, bytes], refs: list[list[Any]], blobs: bytes) -> list[tuple[str, Any]]:
    """The writes that `packed` was given."""
    values = Values(serde, ChainMap(msgpack.decode(blobs), known))
    return [(name, loaded(values, ref)) for name, ref in refs]


def attach(error: BaseException, writes: list[Any]) -> None:
    """Put a tool's packed writes or a node's notes on its error, so that one record has both."""
    data = msgpack.encode(writes)
    vars(error).update({f"{_WRITES}{at}": data[at : at + _PIECE_BYTES] for at in range(0, len(data), _PIECE_BYTES)})


def detached(error: BaseException) -> list[Any]:
    """Take them off again, before the program sees the error."""
    data = b"".join(vars(error).pop(name) for name in [*vars(error)] if name.startswith(_WRITES))
    return msgpack.decode(data) if data else []


def check_targets(writes: Iterable[tuple[str, Any]], channels: Mapping[str, Any]) -> None:
    """Raise if stored writes lead to a node that is gone. LangGraph would end the run as if all were done."""
    for name, value in writes:
        sends = (value if isinstance(value, list) else [value]) if name == keys.TASKS else []
        for target in (name, *(f"branch:to:{each.node}" for each in sends if isinstance(each, Send))):
            node = target.rpartition(":")[2]
            if target.startswith(("branch:to:", "join:")) and f"branch:to:{node}" not in channels and node[:2] != "__":
                raise Rejected(
                    f"the run was to go on with the node {node}, which the graph no longer has. So it ends here, and an "
                    "open question of that node is withdrawn. Send the message again",
                    node=node,
                )
