"""Interfaces that drivers provide, as small `typing.Protocol`s. Production, tests and simulation implement them.

An object store holds immutable objects under keys; a key is a relative path of names, numbers and hex digits. All
methods block; asyncio drivers call them in a thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Protocol, runtime_checkable


class PutResult(Enum):
    """Outcome of a create-only put. Both mean: these bytes are durable under this key now."""

    CREATED = "created"
    ALREADY_THERE = "already-there"


@runtime_checkable
class ObjectStore(Protocol):
    """Create-only objects, durable when `put` returns.

    `put` of a key that holds other bytes raises `ObjectConflict`; of the same bytes it is `ALREADY_THERE`. `get` of a
    missing key raises `ObjectMissing`. Everything else that goes wrong is a `StoreError` with errno where there is one;
    a failed put leaves nothing visible under the key unless the error says `definite=False`.
    """

    @property
    def url(self) -> str:
        """The URL or path with which a user opens this store."""
        ...

    def put(self, key: str, data: bytes) -> PutResult:
        """Create an object; durable, name included, on return."""
        ...

    def replace(self, key: str, data: bytes) -> None:
        """Replace an object in one step, so that the key is never empty. Durable on return.

        Used only to repair a corrupt object or to repack a pack. Objects are otherwise immutable.
        """
        ...

    def get(self, key: str, *, size_max: int) -> bytes:
        """The whole object; `ObjectCorrupt` if larger than `size_max`."""
        ...

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Exactly `length` bytes from `offset`; `ObjectCorrupt` if the object is shorter."""
        ...

    def size(self, key: str) -> int:
        """Bytes of an object."""
        ...

    def list(self, prefix: str) -> Iterator[str]:
        """Keys that begin with `prefix`, sorted. For inspection and collection; never to find the newest epoch."""
        ...

    def delete(self, key: str) -> None:
        """Remove an object; a missing one is fine."""
        ...


class RemoteAccess(Protocol):
    """Parallel reads and index caching for remote stores, which expose this as their ``distant`` attribute.

    Other stores are read sequentially: a local folder gains nothing from threads, and a simulation must not use any.
    """

    def map_parallel[Item, Result](self, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """Map `work` over the items in parallel, in order. On error, start no more and raise the earliest item's."""
        ...

    def index(self, pack: str) -> tuple[int, bytes] | None:
        """A pack's size, and its bytes from the index on, if they are remembered.

        The pack may have been repacked since.
        """
        ...

    def remember(self, pack: str, size: int, end: bytes) -> None:
        """Cache a pack's size and index."""
        ...

    def forget(self, pack: str) -> None:
        """Invalidate a pack's cached index."""
        ...


def distant(store: ObjectStore) -> RemoteAccess | None:
    """Return the store's `RemoteAccess` interface, or None for a local store."""
    return getattr(store, "distant", None)


def map_parallel[Item, Result](
    store: ObjectStore, work: Callable[[Item], Result], items: Iterable[Item]
) -> list[Result]:
    """Map `work`, which reads this store, over the items: in parallel if the store is remote."""
    remote = distant(store)
    return list(map(work, items)) if remote is None else remote.map_parallel(work, items)


class FrameSink(Protocol):
    """Takes what a transport received. Called in the driver's loop, so it must not block."""

    def frame_received(self, frame: bytes) -> None:
        """One whole frame, unverified."""
        ...

    def peer_connected(self, peer: str) -> None:
        """Frames to this peer can leave now; the channel machine sends again what is not acknowledged."""
        ...

    def peer_disconnected(self, peer: str, reason: str) -> None:
        """Frames to this peer are lost from here on."""
        ...


class Transport(Protocol):
    """Carries opaque frames between participants. It may lose, repeat and reorder them, but never makes any up."""

    @property
    def address(self) -> str:
        """Where peers reach this end; known after `start`."""
        ...

    async def start(self, sink: FrameSink) -> None:
        """Bind; raises `ConfigError` with the port when it is taken."""
        ...

    def set_peers(self, peers: dict[str, str]) -> None:
        """Connect to these participants (id -> address), now or on first use, and drop all others.

        Connections that break come back by themselves.
        """
        ...

    def send(self, peer: str, frame: bytes) -> bool:
        """Hand over a frame without waiting; False when it was dropped (not connected, buffer full)."""
        ...

    async def close(self) -> None:
        """Flush pending frames for at most a second, then close."""
        ...


@runtime_checkable
class ConnectsOnFirstUse(Protocol):
    """A `Transport` in which only one end of a pair dials, so that the other end must ask it for a callback."""

    def awaited_callbacks(self) -> list[str]:
        """Return the peers that this end needs, and that have not dialed it yet."""
        ...

    def call_back(self, peer: str) -> None:
        """Keep this peer connected from now on. An unknown peer is ignored."""
        ...


@runtime_checkable
class UsesBroker(Protocol):
    """A `Transport` whose peers have no addresses of their own."""

    async def try_peer(self, peer: str) -> str:
        """Return why this participant does not answer through the broker, or "" if it does."""
        ...


@runtime_checkable
class DialsPeers(Protocol):
    """A `Transport` that connects to the addresses of its peers."""

    async def try_address(self, address: str) -> str:
        """Return why no participant answers at this address, or "" if one does."""
        ...

    def dial_both_ways(self, peers: frozenset[str]) -> None:
        """From now on, exactly these peers may be connected by either end, since the usual direction fails."""
        ...
