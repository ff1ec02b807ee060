"""Encodes the store objects of a local snapshot (format 2), and decides when the previous snapshot can be reused.

A snapshot has a *head* (metadata and channel positions) and a *table* of agent records. The table is a stack of
incremental *layers*, each stored in an object that references the one below.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from participant.snapshots.table import ALONE_BYTES, Table
from protocol.epochs.digests import digest
from protocol.epochs.layers import Head, encode_object, layer_frames
from protocol.errors import LimitExceeded
from protocol.limits import KIB, SNAPSHOT_OBJECT_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Generator

    from protocol.epochs.manifest import LocalSnapshot

_ENTRY_BYTES: Final = 16
"""Upper bound on the encoding overhead of one layer entry."""
WITH_HEAD_BYTES_MAX: Final = 128 * KIB
"""A larger layer gets an object of its own, because the leader reads the head's object in each epoch."""
CLOCKS_APART_NS_MAX: Final = 500_000_000
"""Maximum drift between the leader's and the participant's clocks for reusing a snapshot that has timers.

Readers compute the age of a reused snapshot from the leader's wall clock.
"""


class Objects(NamedTuple):
    """What an epoch stores beside its packs."""

    name: str
    """The digest to report."""
    new: dict[str, bytes]
    """Objects to put, by digest. Empty: an earlier snapshot is reported again."""


def is_reusable(old: LocalSnapshot, new: LocalSnapshot, *, timed: bool) -> bool:
    """Whether an earlier head with the same agents can be reused, because only markers and time have advanced."""
    if _lasting(old) != _lasting(new) or not channels_quiet(old, new):
        return False
    return not timed or clocks_agree(old, new)


def channels_quiet(old: LocalSnapshot, new: LocalSnapshot) -> bool:
    """Whether no message was in flight at the earlier cut, and none has crossed a channel since."""
    return all(
        current.last is not UNSET and current.last <= previous.sent and current.ended == previous.ended
        for previous, current in zip(old.outgoing, new.outgoing, strict=True)
    ) and all(
        current.last is not UNSET and current.last <= previous.closed_at and not previous.messages
        for previous, current in zip(old.incoming, new.incoming, strict=True)
    )


def clocks_agree(old: LocalSnapshot, new: LocalSnapshot) -> bool:
    """Whether the leader and the participant measured about the same time between two snapshots."""
    if not (old.started_at and new.started_at):
        return False
    return abs((new.started_at - old.started_at) - ((new.clock or 0) - (old.clock or 0))) <= CLOCKS_APART_NS_MAX


def _lasting(head: LocalSnapshot) -> LocalSnapshot:
    return replace(head, epoch=1, clock=UNSET, started_at=UNSET, outgoing=(), incoming=())


def write_objects(head: Head, table: Table) -> Generator[None, None, Objects]:
    """Encode the head, and the table's top layer unless that is stored. Yields after each small step."""
    # The reader's size limit includes the agent ids of a layer.
    id_bytes = 0 if not table.layers or table.layers[-1].name else len("".join(table.layers[-1].records).encode())
    if table.size + id_bytes + table.agents * _ENTRY_BYTES > SNAPSHOT_OBJECT_BYTES_MAX:
        raise LimitExceeded(
            f"the records of {table.agents} agents that are awake take {table.size} bytes, and could not be restored; "
            "epochs will fail until there are fewer. Forget agents, lower idle_after, or add hosts"
        )
    new: dict[str, bytes] = {}

    def add(below: str, frames: list[bytes]) -> str:
        data = encode_object(replace(head, below=below), frames)
        new[name := digest(data)] = data
        return name

    if not table.layers:
        return Objects(add("", []), new)
    *lower, top = table.layers
    if top.name and table.size > ALONE_BYTES:
        return Objects(add(top.name, []), new)
    frames = []
    for frame in layer_frames(
        (agent, top.patched.get(agent) or (record.data,)) for agent, record in top.records.items()
    ):
        frames.append(frame)
        yield
    name = add(lower[-1].name if lower else "", frames)
    # A small table is repeated in every object, so this name may outlive its epoch. No later layer builds on it.
    top.name = top.name or name
    return Objects(add(name, []) if len(new[name]) > WITH_HEAD_BYTES_MAX else name, new)
