"""Shards: the units of placement for on-demand agents. No I/O.

A kind has `SHARDS` of them, and an agent's id says which one it is in. Ledger, topologies and manifests name shards,
and never these agents.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Annotated, Final, Protocol
from zlib import crc32

import msgspec

from protocol.ids import NAME_PATTERN

SHARDS: Final = 1024
"""Shards per kind. Stored epochs depend on this number and on `shard_of`."""

_Kind = Annotated[str, msgspec.Meta(pattern=rf"\A{NAME_PATTERN.pattern}\Z")]
_Mask = Annotated[str, msgspec.Meta(pattern=rf"\A[1-9a-f][0-9a-f]{{0,{SHARDS // 4 - 1}}}\Z")]


@lru_cache(1024)  # one message asks several times
def shard_of(agent: str) -> int:
    """The number of an agent's shard, among those of its kind."""
    # A CRC alone is linear: customers 0 to 7 would all be in one half. Fibonacci hashing spreads them.
    return (crc32(agent.encode("utf-8", "replace")) * 0x9E3779B1 & 0xFFFFFFFF) * SHARDS >> 32


def whole_kind(kind: str) -> str:
    """Return the wildcard for all of a kind's on-demand agents, used in lists of unhosted or dropped agents."""
    return f"{kind}/*"


class Shards(msgspec.Struct, frozen=True, omit_defaults=True, dict=True):
    """A set of shards, of any kinds. ``agent in shards`` tells whether an agent belongs to one of them."""

    masks: tuple[tuple[_Kind, _Mask], ...] = ()
    """Kind, and a hexadecimal number with one bit for each shard; sorted."""
    named: tuple[str, ...] = ()
    """Agents that would be in these shards, but are placed by their names, because programs have declared them;
    sorted."""

    @classmethod
    def all_of(cls, kinds: Iterable[str]) -> Shards:
        """All shards of these kinds."""
        return _from_bits(dict.fromkeys(kinds, (1 << SHARDS) - 1))

    @classmethod
    def around(cls, agents: Iterable[str]) -> Shards:
        """The shards that these agents are in."""
        bits: dict[str, int] = {}
        for agent in agents:
            kind = agent.partition("/")[0]
            bits[kind] = bits.get(kind, 0) | 1 << shard_of(agent)
        return _from_bits(bits)

    @classmethod
    def of(cls, shards: Iterable[tuple[str, int]]) -> Shards:
        """The shards with these kinds and numbers."""
        bits: dict[str, int] = {}
        for kind, number in shards:
            bits[kind] = bits.get(kind, 0) | 1 << number
        return _from_bits(bits)

    @classmethod
    def union(cls, sets: Iterable[Shards]) -> Shards:
        """The shards that are in any of these sets."""
        bits: dict[str, int] = {}
        named: list[str] = []
        for shards in sets:
            named += shards.named
            for kind, mask in shards.bits.items():
                bits[kind] = bits.get(kind, 0) | mask
        return _from_bits(bits, named)

    @cached_property
    def bits(self) -> Mapping[str, int]:
        """`masks` as numbers, by kind."""
        return {kind: int(mask, 16) for kind, mask in self.masks}

    @cached_property
    def _named(self) -> frozenset[str]:
        return frozenset(self.named)

    @property
    def kinds(self) -> tuple[str, ...]:
        """Kinds of which there is a shard here, sorted."""
        return tuple(self.bits)

    def count(self, kind: str) -> int:
        """How many shards of a kind there are here."""
        return self.bits.get(kind, 0).bit_count()

    def counts(self) -> dict[str, int]:
        """`count` of each kind."""
        return {kind: self.count(kind) for kind in self.bits}

    def numbers(self, kind: str) -> list[int]:
        """The shards of a kind, ascending."""
        mask = self.bits.get(kind, 0)
        numbers: list[int] = []
        # Each topology asks this for each member, whose shards form a few consecutive ranges.
        while mask:
            lowest = mask & -mask
            carried = mask + lowest  # The carry clears the lowest range, and sets the bit above it.
            numbers += range(lowest.bit_length() - 1, (carried & -carried).bit_length() - 1)
            mask &= carried
        return numbers

    def first(self, kind: str, count: int) -> Shards:
        """Return the lowest `count` shards of a kind."""
        if count <= 0:
            return NO_SHARDS
        return _from_bits({kind: sum(1 << number for number in self.numbers(kind)[:count])}, self.named)

    def overlaps(self, other: Shards) -> bool:
        """Whether the two sets have a shard in common. Cheaper than ``&``."""
        return any(mask & other.bits.get(kind, 0) for kind, mask in self.bits.items())

    def naming(self, agents: Iterable[str]) -> Shards:
        """The same shards, with these agents as `named`."""
        return _from_bits(self.bits, agents)

    def __bool__(self) -> bool:
        return bool(self.masks)

    def __contains__(self, agent: object) -> bool:
        return isinstance(agent, str) and _covers(self.bits, agent) and agent not in self._named

    def __or__(self, other: Shards) -> Shards:
        return Shards.union((self, other))

    def __and__(self, other: Shards) -> Shards:
        """As with ``-``, the result has the `named` of the left side."""
        return _from_bits({kind: mask & other.bits.get(kind, 0) for kind, mask in self.bits.items()}, self.named)

    def __sub__(self, other: Shards) -> Shards:
        return _from_bits({kind: mask & ~other.bits.get(kind, 0) for kind, mask in self.bits.items()}, self.named)

    def __str__(self) -> str:
        counts = (f"{count} shard{'s' * (count != 1)} of {kind}" for kind, count in self.counts().items())
        return ", ".join(counts) or "no shards"


NO_SHARDS: Final = Shards()


class Stay(msgspec.Struct, frozen=True, array_like=True):
    """Records that shards once ran on a host, whose effect ledger may still have their agents' steps."""

    host: str
    """Empty if the host's name is no longer retained."""
    epoch: int
    """They may have run there after the cut of this epoch, and of no later one."""
    shards: Shards


class ShardHost(Protocol):
    """A topology's member, or the ledger's record of one."""

    @property
    def id(self) -> str:
        """The participant's id."""

    @property
    def hosts(self) -> tuple[str, ...]:
        """The kinds that it hosts on demand."""

    @property
    def shards(self) -> Shards:
        """The shards that it has now."""

    @property
    def cordoned(self) -> bool | msgspec.UnsetType:
        """Whether an operator wants it to have no shards."""

    @property
    def reserved(self) -> Shards | msgspec.UnsetType:
        """The shards that a rebalancing moves to it."""


class EvenShares:
    """How many shards of each kind each host should have. The shares of a kind differ by at most one.

    The larger shares go first to hosts that already have that many, so as few shards as possible move. Moving shards
    towards these shares does not change them. The leader and the hosts therefore agree throughout a rebalancing.

    A cordoned host has no share, unless all hosts of the kind are cordoned: its agents must run somewhere. A reserved
    shard already counts for its next host.
    """

    def __init__(self, hosts: Iterable[ShardHost]) -> None:
        by_kind: dict[str, list[ShardHost]] = {}
        self.reserved = NO_SHARDS
        for host in hosts:
            if host.reserved:
                self.reserved |= host.reserved
            for kind in host.hosts:
                by_kind.setdefault(kind, []).append(host)
        self._shares: dict[str, dict[str, int]] = {}
        for kind, candidates in by_kind.items():
            group = [host for host in candidates if not host.cordoned] or candidates
            least, remainder = divmod(SHARDS, len(group))
            ranked = sorted([(self._count(host, kind) <= least, host.id) for host in group])
            self._shares[kind] = {name: least + (rank < remainder) for rank, (_, name) in enumerate(ranked)}

    def share(self, host: str, kind: str) -> int:
        """Return how many shards of a kind a host should have."""
        return self._shares.get(kind, {}).get(host, 0)

    def _count(self, host: ShardHost, kind: str) -> int:
        if not self.reserved:
            return host.shards.count(kind)
        return ((host.shards - self.reserved) | (host.reserved or NO_SHARDS)).count(kind)

    def _promised(self, host: ShardHost) -> Shards:
        """The shards of a host that are reserved for others."""
        if not self.reserved:
            return NO_SHARDS
        return (host.shards & self.reserved) - (host.reserved or NO_SHARDS)

    def has_surplus(self, host: ShardHost) -> bool:
        """Whether a host has shards to give away."""
        has_too_many = any(self._count(host, kind) > self.share(host.id, kind) for kind in host.hosts)
        return has_too_many or bool(self._promised(host))

    def surplus(self, host: ShardHost, among: Shards) -> Shards:
        """Choose from `among` the shards that a host should give away."""
        others = among - self.reserved
        excess = (others.first(kind, self._count(host, kind) - self.share(host.id, kind)) for kind in others.kinds)
        return Shards.union((among & self._promised(host), *excess))

    def top_up(self, host: ShardHost, free: Shards) -> Shards:
        """Return those of the `free` shards that are reserved for a host, or that it needs to reach its shares."""
        others = free - self.reserved
        needed = (others.first(kind, self.share(host.id, kind) - self._count(host, kind)) for kind in others.kinds)
        return Shards.union((free & (host.reserved or NO_SHARDS), *needed))


def is_balanced(hosts: Sequence[ShardHost]) -> bool:
    """Whether no host has more than its even share."""
    return not any(map(EvenShares(hosts).has_surplus, hosts))


def _covers(bits: Mapping[str, int], agent: str) -> bool:
    mask = bits.get(agent.partition("/")[0])
    return mask is not None and bool(mask >> shard_of(agent) & 1)


def _from_bits(bits: Mapping[str, int], named: Iterable[str] = ()) -> Shards:
    masks = tuple((kind, f"{mask:x}") for kind, mask in sorted(bits.items()) if mask)
    return Shards(masks, tuple(sorted({agent for agent in named if _covers(bits, agent)}))) if masks else NO_SHARDS
