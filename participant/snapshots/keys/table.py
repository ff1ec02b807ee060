"""The idempotency keys that a participant's agents have received, and their replies to external calls.

The table is part of the participant's state, like the agents: each epoch stores it, the turn log replays its changes, a
rollback restores it, and a handover gives each agent's rows to the next host. So it needs no write or sync of its own.

A *row* has an input's message id, its digest, its *owner* (a hash of the agent's id) and possibly a reply. A client
that repeats a call is recognized by that id, and gets the stored reply instead of a second turn.

Structure. It is a log-structured merge tree. Changes collect in a `Batch` in memory, which the next epoch turns into a
`SortedRun` on disk. Each is one *segment* of the table, and the newest segment with a row for an input decides.
`compaction` merges runs, `retention` expires rows, `saving` writes the table into an epoch, and `loading` reads it.

Deletion. A run never changes, so a deleted reply is only hidden until compaction drops it. Its key always stays.
    * One reply is hidden by a newer row without a reply.
    * All replies of a forgotten agent are hidden by `Segment.forgotten` of a newer segment.
    * The replies of shards that have moved away are hidden by `Segment.departed` of their own segment.

Cuts. An epoch must have exactly the keys of the messages that it includes: an extra key would make a client's retry
look like a duplicate, and a missing one would let it run twice. Likewise, it must have exactly the replies of the turns
that it includes. The state machine adds keys, but agents reply later, while the driver executes the machine's effects.
So a cut has two phases:
    1. `KeyTable.cut`, when the machine decides to cut. Later keys go into a new batch, but replies still go into the
       old one.
    2. `KeyCut.freeze`, when the driver freezes the agents. Later replies go into the new batch too.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from participant.snapshots.keys.runs import Batch, ReplyLocation, SortedRun
from protocol.calls import encode
from protocol.epochs.key_runs import (
    DEPARTED_OWNER,
    KEY_BIT,
    NO_DIGEST,
    NO_KEYS,
    UNKNOWN_OWNER,
    KeyCounts,
    Row,
    decode_block,
    owner_of,
    owners_in,
)
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from protocol.epochs.manifest import ChunkRef

BATCH_KEYS_MAX: Final = 8_192
"""A batch is sorted in one step, which must be short."""


class Segment:
    """A batch or run, and the deletions that compaction has yet to apply.

    Attributes:
        data: Its rows.
        forgotten: Owners whose replies in older segments are deleted.
        departed: Shards whose replies in this segment are out of date, because they have moved to another host.
        counts: `KeyTable.counts` at the time to which `Row.followers` of its rows refers.
    """

    def __init__(
        self,
        data: Batch | SortedRun,
        forgotten: Iterable[bytes] = (),
        departed: Shards = NO_SHARDS,
        counts: KeyCounts = NO_KEYS,
    ) -> None:
        self.data = data
        self.counts = counts
        self.forgotten = set(forgotten)
        self.departed = departed
        self.has_departed = owners_in(departed)
        self.refs: tuple[ChunkRef, ...] = ()
        """Its chunks in the newest committed epoch. Empty if no epoch has stored it yet."""
        self.record = b""
        """`refs`, encoded. Cached so that an unchanged segment costs an epoch nothing."""

    @property
    def run(self) -> SortedRun:
        """`data`, which must be a run."""
        assert isinstance(self.data, SortedRun), "an epoch has built it"
        return self.data

    @property
    def is_empty(self) -> bool:
        """Whether the table would be the same without it."""
        return not (self.data.count or self.data.has_replies or self.forgotten)


class KeyCut(NamedTuple):
    """The table at the moment when the state machine decided to cut."""

    table: KeyTable
    segments: tuple[Segment, ...]

    def freeze(self, now: int) -> tuple[Segment, ...]:
        """Complete the cut when the agents are frozen. `now` is in seconds since 1970."""
        self.table.close_cut()
        for segment in self.segments:
            if isinstance(segment.data, Batch) and not segment.data.at:
                segment.data.at = max(1, now)  # 0 means that no cut has included it
        return tuple(segment for segment in self.segments if not segment.is_empty)


class KeyTable:
    """One participant's table. Lookups read local temporary files, and raise `StoreError` if that fails."""

    def __init__(self, segments: Iterable[Segment] = ()) -> None:
        segments = list(segments)
        self.counts = KeyCounts(
            max((segment.counts.direct for segment in segments), default=0),
            max((segment.counts.forwarded for segment in segments), default=0),
        )
        """Counts the keys that `add` records. Adopted keys do not count. See `retention`."""
        self.segments = [segment for segment in segments if not segment.is_empty]
        """Oldest first. The last one receives new keys."""
        self._open_cuts: deque[tuple[Batch, set[bytes]]] = deque()
        """For each cut that is not frozen yet, oldest first: its last batch, and that one's `Segment.forgotten`."""
        self._last_miss = b""
        """The last id that was not found. Each new input is looked up several times in a row."""
        self._start_batch()

    @property
    def count(self) -> int:
        """The number of rows. An input may have several until they are merged."""
        return sum(segment.data.count for segment in self.segments)

    # --- keys ---------------------------------------------------------------------------------------------------------

    def digest(self, message: bytes) -> bytes | None:
        """Return a received input's digest, `NO_DIGEST` if that is unknown, or None if it was not received."""
        if message == self._last_miss:
            return None
        row = self._newest_row(message)
        return None if row is None else row.digest

    def direct_followers(self, message: bytes) -> int | None:
        """Return how many keys have followed an input (see `retention`), or None if it is unknown or was forwarded."""
        if (recent := self._batch.received.get(message)) is not None:
            return None if recent.forwarded else 0
        if message == self._last_miss:
            return None
        for segment in reversed(self.segments):
            for row in segment.data.keys(message):
                if row.forwarded:
                    return None
                received_since = self.counts.direct - segment.counts.direct
                return row.followers + received_since
        return None

    def _newest_row(self, message: bytes) -> Row | None:
        if (recent := self._batch.received.get(message)) is not None:
            return recent
        if not _has_key(message):
            return None  # input without an idempotency key is not worth a read from disk
        for segment in reversed(self.segments):
            for row in segment.data.keys(message):
                return row
        self._last_miss = message
        return None

    def add(self, message: bytes, agent: str, digest: bytes, *, forwarded: bool = False) -> None:
        """Record that a local agent has received an input."""
        if len(self._batch.received) >= BATCH_KEYS_MAX:
            self._start_batch()
        self._batch.received[message] = Row(message, owner_of(agent), digest, forwarded=forwarded)
        if forwarded:
            self.counts = KeyCounts(self.counts.direct, self.counts.forwarded + 1)
        else:
            self.counts = KeyCounts(self.counts.direct + 1, self.counts.forwarded)
        self.segments[-1].counts = self.counts
        self._last_miss = b""

    def owner(self, message: bytes) -> bytes | None:
        """Return the owner of an input that a local agent has received, which may be `UNKNOWN_OWNER`; else None."""
        owner = None
        for segment in reversed(self.segments):
            for row in segment.data.keys(message):
                if row.owner == UNKNOWN_OWNER:
                    owner = UNKNOWN_OWNER  # unless an older row names it
                elif row.owner != DEPARTED_OWNER and not segment.has_departed(row.owner):
                    return row.owner
        return owner

    # --- replies ------------------------------------------------------------------------------------------------------

    def reply(self, message: bytes, owner: bytes) -> ReplyLocation | None:
        """Return where an agent's reply to a call is, or None if there is none."""
        for segment in reversed(self.segments):
            has_row, location = segment.data.reply(message, owner)
            if has_row and not (segment.departed and segment.has_departed(owner)):
                return location
            # Check this second: an agent that was created again may have replied in the segment that forgot it.
            if owner in segment.forgotten:
                break
        return None

    def recent_calls(self, agent: str) -> list[bytes]:
        """Return the ids of an agent's calls whose replies are still in memory. Some may have been removed."""
        messages: list[bytes] = []
        encoded_agent = encode(agent)
        for segment in self.segments:
            if isinstance(segment.data, Batch):
                messages += segment.data.replies.get(owner_of(agent), ())
            elif segment.data.count < BATCH_KEYS_MAX:  # larger runs are old
                for block in segment.data.blocks:
                    if block.data and encoded_agent in block.data:  # searching bytes is cheaper than decoding
                        replies = decode_block(block.data, "memory")
                        messages += (reply.request for replier, reply in replies if replier == agent)
        return messages

    def set_reply(self, message: bytes, agent: str, reply: bytes) -> None:
        """Keep an encoded `Answer`. The key's lifetime restarts, so that a late reply is kept for the full time."""
        batch, _ = self._reply_target()
        row = Row(message, owner_of(agent), NO_DIGEST)
        if known := self._newest_row(message):
            # The new row hides the old one, so it must repeat what that says about the input.
            row.digest = known.digest
            row.forwarded = known.forwarded
        batch.set_reply(row, agent, reply)

    def remove_reply(self, message: bytes, agent: str) -> None:
        """Delete a reply. The key stays."""
        batch, _ = self._reply_target()
        owner = owner_of(agent)
        unsaved = batch.replies.get(owner, {})
        if _has_key(message) or message not in unsaved:
            self.set_reply(message, agent, b"")  # hides the reply in older segments
            return
        # A call without a key leaves no trace if its reply is removed before the next cut.
        del unsaved[message]
        if not unsaved:
            del batch.replies[owner]

    def forget(self, agent: str) -> None:
        """Delete all replies of an agent. Its keys stay, so that a late duplicate does not create it again."""
        batch, forgotten = self._reply_target()
        owner = owner_of(agent)
        batch.replies.pop(owner, None)
        if any(segment.data.has_replies and segment.data is not batch for segment in self.segments):
            forgotten.add(owner)

    # --- handovers ----------------------------------------------------------------------------------------------------

    def adopt(self, arrived: KeyTable) -> None:
        """Add the rows of agents that have moved here."""
        segments = [segment for segment in arrived.segments if not segment.is_empty]
        if not segments:
            return
        # Translate their counters to ours, so that each row keeps its number of followers.
        offset = arrived.counts.minus(self.counts)
        self.segments += (Segment(old.data, old.forgotten, old.departed, old.counts.minus(offset)) for old in segments)
        self._last_miss = b""
        self._start_batch()  # later changes must be newer than the adopted rows

    def release(self, shards: Shards) -> None:
        """Record that shards have left. Their keys are still recognized here, but only their next host replies."""
        for number, old in enumerate(self.segments):
            # Create a new segment, because an open epoch may still have to store the old one.
            self.segments[number] = new = Segment(old.data, (), old.departed | shards, old.counts)
            new.forgotten = old.forgotten  # shared, because an open cut may still add to it
        self._start_batch()  # the shards may return, and their new replies must not be hidden

    # --- epochs and compaction ----------------------------------------------------------------------------------------

    def cut(self) -> KeyCut:
        """Exclude later keys from an epoch. The driver must call `KeyCut.freeze` for each cut, in order."""
        cut = KeyCut(self, tuple(self.segments))
        self._open_cuts.append((self._batch, self.segments[-1].forgotten))
        self._start_batch()
        return cut

    def close_cut(self) -> None:
        """Exclude later replies from the oldest open cut, too."""
        self._open_cuts.popleft()
        if not self._open_cuts:  # otherwise an empty batch may still receive replies
            self.segments[:-1] = [segment for segment in self.segments[:-1] if not segment.is_empty]

    def settle(self) -> list[Segment]:
        """Free the batches that epochs have turned into runs. Return the segments older than any remaining batch."""
        runs = []
        for segment in self.segments:
            if isinstance(segment.data, Batch):
                if segment.data.run is None:
                    break
                segment.data = segment.data.run
                self._last_miss = b""
            runs.append(segment)
        return runs

    def replace(self, old: Sequence[Segment], new: Segment) -> bool:
        """Replace adjacent segments by their compacted form. Return False if they have changed meanwhile."""
        if any(segment not in self.segments for segment in old):
            return False
        start = self.segments.index(old[0])
        self.segments[start : start + len(old)] = [] if new.is_empty else [new]
        return True

    def _reply_target(self) -> tuple[Batch, set[bytes]]:
        """Return the batch and the `Segment.forgotten` for changes to replies. See "Cuts" in the module's docstring."""
        if self._open_cuts:
            return self._open_cuts[0]
        return self._batch, self.segments[-1].forgotten

    def _start_batch(self) -> None:
        self._batch = Batch()
        self.segments.append(Segment(self._batch, counts=self.counts))


def _has_key(message: bytes) -> bool:
    """Whether a message id was derived from an idempotency key."""
    return bool(message and message[0] & KEY_BIT)
