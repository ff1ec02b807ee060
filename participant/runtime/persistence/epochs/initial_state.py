"""The initial state that agents get from ``__init__``. The turn log builds on it until an epoch contains them."""

from __future__ import annotations

from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

import msgspec

from participant.snapshots.capture import Capturer
from participant.snapshots.loading import load_agent
from participant.state.fields import CutClock
from protocol.epochs.manifest import AgentSnapshot
from protocol.epochs.packs import ChunkReader
from protocol.errors import RecoveryError
from protocol.ids import ClusterName
from protocol.limits import CONTENT_BYTES_MAX
from protocol.storage.memory import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.state.encoding.serializers import PickleAllowed

BEGINNING_NAME: Final = "beginning"
"""A file that each process writes beside its log. A worker that recovers a failed participant constructs its agents
with different arguments, so it needs their original initial state."""


class InitialState(msgspec.Struct, dict=True):
    """An in-memory snapshot of agents' initial state, used to restore to the start of the cluster."""

    snapshots: dict[str, AgentSnapshot]
    packs: dict[str, bytes]

    @classmethod
    def of(cls, hosts: Sequence[AgentHost], clock: CutClock) -> InitialState:
        """Capture these agents before their first turn, without advancing the participant's cut counter `clock`."""
        own = CutClock()
        for host in hosts:
            _on_clock(host, own)
        frozen = Capturer(own).freeze(1, hosts, now=0)
        packs = {
            pack.key: bytes(pack.data)
            for slices in (frozen.slices(), frozen.channel_slices(()))
            for pack in slices
            if pack is not None
        }
        for host in hosts:
            _on_clock(host, clock)
        return cls({snapshot.id: snapshot for snapshot in frozen.agent_snapshots()}, packs)

    @classmethod
    def decode(cls, data: bytes) -> InitialState:
        """Deserialize the result of `encode`. Raises `RecoveryError`."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise RecoveryError(f"the agents' initial state cannot be read: {error}") from None

    def encode(self) -> bytes:
        """Serialize the state for another process that hosts the same agents."""
        return msgspec.msgpack.encode(self)

    @cached_property
    def _reader(self) -> ChunkReader:
        store = MemoryStore(ClusterName("beginning"))
        for key, data in self.packs.items():
            store.put(key, data)
        return ChunkReader(store)

    def load(self, host: AgentHost, *, now: int, allowed: PickleAllowed | None) -> None:
        """Reset an agent to its initial state."""
        read = partial(self._reader.join, size_max=CONTENT_BYTES_MAX)
        load_agent(host, self.snapshots[host.id], read, now=now, allowed=allowed)


def _on_clock(host: AgentHost, clock: CutClock) -> None:
    host.state.clock = clock
    for cell in host.state.cells.values():
        cell.start(clock)
