"""Reads the shares of all agents in an epoch, a page at a time. Memory does not grow with the sleepers.

Only the store is read, so no agent wakes. Amounts in states are added up here. Messages go to the client, which has the
functions that say what they move.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.epochs.stored import StoredEpoch
from protocol.errors import ConfigError, ObjectCorrupt, ObjectMissing, StoreError
from protocol.limits import MIB
from protocol.offline.agent_scan import read_chunks, sorted_records
from protocol.offline.agent_search import retained_epoch
from protocol.offline.erased_agents import ErasedAgents
from protocol.offline.reader import EpochReader
from protocol.offline.totals.amounts import Amount, plus
from protocol.offline.totals.movements import Work
from protocol.offline.totals.shares import SavedState, Share, Wanted, chunks_of, share_of, work_in_flight

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef
    from protocol.ports import ObjectStore

EPOCH_REASON: Final = "somebody adds up a quantity"
AGENTS_MAX: Final = 25_000
"""A page ends after this many agents, so that a request takes about a second."""
_BATCH_AGENTS: Final = 2_500
"""Each batch reads the indexes of its packs again. Larger ones cause long garbage collections."""
_BYTES_MAX: Final = 4 * MIB
"""A batch ends when it has read this much, and a page when it returns this much."""
_READ_BYTES_MAX: Final = 64 * MIB
"""As `AGENTS_MAX`, for large agents."""
_bytes_of: Final = attrgetter("bytes")


class SharesQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The body of ``POST /v1/agents/shares``."""

    wanted: Wanted
    epoch: int | str | None = None
    after: str = ""


class SharesPage(msgspec.Struct, kw_only=True):
    """The shares of a range of agents."""

    epoch: int
    """The epoch that was read."""
    held: str
    """The sum of these agents' fields, as a decimal number."""
    details: bytes
    """Their unfinished work, for the Python client: msgpack in base64."""
    after: str | None
    """The cursor for the next page, if there is one."""


class Details(msgspec.Struct):
    """What needs the user's code."""

    work: Work
    """The first page also has the messages in flight."""
    saved: list[SavedState]
    """The states that `SharesPage.held` lacks, because only their class can read them."""


decode_details: Final = msgspec.msgpack.Decoder(Details).decode


def read_shares_query(body: Mapping[str, object]) -> SharesQuery:
    """Check the form of a request. Raises `ConfigError`."""
    try:
        query = msgspec.convert(body, SharesQuery)
    except msgspec.ValidationError as error:
        raise ConfigError("total", str(error)) from None
    if isinstance(query.epoch, int) and not 0 < query.epoch < 10**18:
        raise ConfigError("epoch", f"there is no epoch {query.epoch}; they are numbered from 1")
    if query.after and query.epoch is None:
        raise ConfigError("after", "all pages must come from one epoch, so also give the epoch of the first page")
    return query


def read_shares(store: ObjectStore, epoch: int, query: SharesQuery, *, sealed: str | None = None) -> SharesPage:
    """Return one page. `sealed` is the digest of the epoch's manifest in the ledger. Blocks.

    Raises:
        Refused: ``epoch-gone``.
        StoreError: The store has failed, or the list of agents or a channel is damaged.
    """
    with retained_epoch(store, epoch, sealed) as stored:
        return _page(store, stored, query)


def _page(store: ObjectStore, epoch: StoredEpoch, query: SharesQuery) -> SharesPage:
    erased = ErasedAgents(store, epoch.outline.epoch)
    details = Details(Work(), [])
    if not query.after:
        reader = EpochReader(store, epoch.outline, samples=True)
        details.work = work_in_flight(reader, query.wanted, erased.__contains__)
    after = None
    held: Amount = 0
    read_bytes = returned_bytes = 0
    # Agents of any kind may have a message that counts.
    shares = _shares(store, sorted_records(epoch, query.after), query.wanted)
    for count, (agent, size, share) in enumerate(shares, 1):
        if agent in erased:
            share = _without_data(share)  # noqa: PLW2901 - nothing below may see the original
        if isinstance(share.held, SavedState):
            details.saved.append(share.held)
            returned_bytes += size
        else:
            held = plus(held, share.held)
        if share.work is not None:
            details.work.extend(share.work)
            if share.work.pending or share.work.requests or share.work.continuations:  # the others have no bodies
                returned_bytes += len(msgspec.msgpack.encode(share.work))
        read_bytes += size
        if count == AGENTS_MAX or returned_bytes >= _BYTES_MAX or read_bytes >= _READ_BYTES_MAX:
            after = agent
            break
    return SharesPage(epoch=epoch.outline.epoch, held=str(held), details=msgspec.msgpack.encode(details), after=after)


def _without_data(share: Share) -> Share:
    is_empty = share == Share(0, None)
    return share if is_empty else Share(0, Work(doubts=["an agent that was erased since is left out"]))


def _shares(store: ObjectStore, records: Iterator[AgentSnapshot], wanted: Wanted) -> Iterator[tuple[str, int, Share]]:
    """Yield each agent's id, the bytes that were read for it, and its share."""
    while True:
        batch: list[tuple[AgentSnapshot, int]] = []
        refs: dict[ChunkRef, None] = {}
        batch_bytes = 0
        for record in records:
            chunks = chunks_of(record, wanted)
            size = sum(map(_bytes_of, chunks))
            batch.append((record, size))
            refs |= dict.fromkeys(chunks)
            batch_bytes += size
            if len(batch) == _BATCH_AGENTS or batch_bytes >= _BYTES_MAX:
                break
        if not batch:
            return
        yield from _read_batch(store, batch, refs, wanted)


def _read_batch(
    store: ObjectStore, batch: list[tuple[AgentSnapshot, int]], refs: Iterable[ChunkRef], wanted: Wanted
) -> Iterator[tuple[str, int, Share]]:
    chunks = read_chunks(store, refs)

    def read(refs: Iterable[ChunkRef]) -> bytes:
        parts = []
        for ref in refs:
            if isinstance(chunk := chunks[ref], StoreError):
                raise chunk
            parts.append(chunk)
        return b"".join(parts)

    for record, size in batch:
        try:
            share = share_of(record, wanted, read)
        except (ObjectCorrupt, ObjectMissing) as error:
            share = Share(0, Work(doubts=[f"{record.id} is damaged ({error}); see `cleancut epoch verify`"]))
        yield record.id, size, share
