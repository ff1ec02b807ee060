"""Leader election and log replication for a ledger that is stored in a database. No I/O.

One row (`ClusterRow`) holds the leader's lease and the end of the log. Every write is a compare-and-swap on that row,
and increments its *beat* counter. So of all writes based on the same row only one succeeds, and its writer had applied
every entry. Followers poll the row. A *dump* is a snapshot of the ledger that replaces older entries.

Rules:
    * A command is committed when the write that contains it is confirmed.
    * An unconfirmed write ends the term, whatever its outcome. Its writer rereads the rows, and may start the next
      term immediately. No coordinator acts on what it read until a write of its own is confirmed on top of it.
    * The lease is free once it is released, or its beat is unchanged for the silence timeout on the reader's own
      clock. If the holder's port is closed, `LEAD_NS` is enough.
    * A leader counts its lease from when it sent the last confirmed write, so it stops before another can start. It
      confirms to participants that they still own their agents only within `LEAD_NS` of that write. So neither a port
      that wrongly looks closed nor a shortened timeout can make it confirm something false.
    * A leader that no other worker reaches steps down, so that one machine behind a firewall cannot lock all others
      out. It does so if it can reach one of them, or if there are at least two. The latter does not apply if it could
      not reach its own predecessor: then the network isolates all workers, and another leader would be no better.
    * A worker without a session lets those with a session take the lease first.
    * A running checksum covers all entries. A replica that does not match it is reloaded from the dump.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Final, NamedTuple

from protocol.limits import LEAD_BEAT_NS, LEAD_NS, LEDGER_ROWS_APART, SEAT_NS, SILENCE_NS

_HURRY_NS: Final = LEAD_BEAT_NS // 5
"""The poll interval while a leader change is expected."""


class ClusterRow(NamedTuple):
    """The mutable columns of the cluster's row in the database."""

    term: int = 0
    holder: str = ""
    """Names the process that has the lease; "": nobody has."""
    beat: int = 0
    """Counts all writes."""
    url: str = ""
    """The holder's API URL, or "" if it has none."""
    last: int = 0
    """The number of the newest entry."""
    chain: int = 0
    """The checksum of all entries."""
    dumped: int = 0
    """The dump has the entries up to this one."""
    dump_sum: int = 0
    """The `chain` up to there, xor the checksum of the dump."""


class PollResult(NamedTuple):
    """The result of one poll."""

    head: ClusterRow
    dump: str | None
    """None: it was not asked for. "": the ledger begins empty."""
    entries: Sequence[str]
    """The entries after the dump, or after the reader's last entry."""

    @property
    def is_intact(self) -> bool:
        """Whether the dump and the entries are all that was written, unchanged."""
        return self.dump is not None and self.continues(self.head.dumped, self.head.dump_sum ^ _chain(0, [self.dump]))

    def continues(self, last: int, chain: int) -> bool:
        """Whether the entries lead from a replica with this end to the head."""
        return (last + len(self.entries), _chain(chain, self.entries)) == (self.head.last, self.head.chain)


class Write(NamedTuple):
    """One statement. It changes nothing unless the row has the term, the holder and the beat of `before`."""

    before: ClusterRow
    after: ClusterRow
    sent_at: int
    entries: Sequence[str] = ()
    dump: str | None = None
    forget: int = 0
    """The entries up to this one are deleted."""


class Election:
    """One coordinator's election state. Its driver runs one SQL statement at a time.

    Args:
        holder: A name that is unique to this process.

    Attributes:
        head: The row as last seen. The local replica has applied exactly its entries.
        url: This coordinator's API URL.
        silence_ns: The policy's silence timeout.
    """

    def __init__(self, holder: str) -> None:
        self.holder = holder
        self.url = ""
        self.head = ClusterRow()
        self.silence_ns = SILENCE_NS
        self._waited_ns = LEAD_NS
        self._closed: ClusterRow | None = None
        """The row as it was when its holder's port was found closed."""
        self._renewed_at = 0
        self._defers_to_members = False
        self._took_from_outside = False
        self._loaded = False
        self._unchanged_since = self._polled_at = 0
        self._term_max = self._abstains_until = 0
        self._alone_since: int | None = None
        self._inside_at: int | None = None
        self.leads_until: int | None = None
        """When `resign` is due; None: it does not lead."""

    # --- following ----------------------------------------------------------------------------------------------------

    @property
    def wanted(self) -> int | None:
        """The entry after which the next poll should read, or None if it needs the dump."""
        return self.head.last if self._loaded else None

    def polled(self, rows: PollResult, asked_at: int, now: int) -> bool:
        """Process a poll. Return True to apply its result, or False if the dump is needed. A dump must be intact."""
        known = self.head
        head = rows.head
        if rows.dump is None:
            self._loaded = rows.continues(known.last, known.chain)
            if not self._loaded:
                return False
        if head != known:
            self._unchanged_since = now
        self.head = head
        self._loaded = True
        self._polled_at = asked_at
        self._term_max = max(self._term_max, head.term)
        return True

    @property
    def wants_probe(self) -> bool:
        """Whether the leader has missed a beat, so that its port should be probed."""
        return not self.is_free and bool(self.head.url) and self._polled_at - self._unchanged_since > LEAD_BEAT_NS

    def port_closed(self, head: ClusterRow) -> None:
        """Nothing listens at the URL in this row. The holder's next beat cancels that evidence."""
        self._closed = head

    @property
    def patience_ns(self) -> int:
        """How long the holder may be silent. For our own lease: how long its previous holder was waited for."""
        if self.head.holder == self.holder:
            return self._waited_ns
        # A holder without a URL is a CLI command. One with our own URL was an earlier process on this port.
        if self.head == self._closed or self.head.url in {"", self.url}:
            return LEAD_NS
        return max(LEAD_NS, self.silence_ns)

    @property
    def is_free(self) -> bool:
        """Whether the last poll showed that no other coordinator leads."""
        return self.head.holder in {"", self.holder} or self._polled_at >= self._unchanged_since + self.patience_ns

    @property
    def is_outside(self) -> bool:
        """Whether this worker has been without a session for much longer than a join takes, while somebody led."""
        return self._inside_at is not None and self._unchanged_since - self._inside_at > 3 * LEAD_NS

    @property
    def may_take(self) -> bool:
        """Whether the lease is free, and the others have had their chance if this one may be out of their reach."""
        if not self.is_free or self._polled_at < self._abstains_until:
            return False
        if self.head.holder == self.holder:
            return True
        free_since = self._unchanged_since + (self.patience_ns if self.head.holder else 0)
        if self.is_outside:
            return self._polled_at >= free_since + 2 * LEAD_NS
        return not self._defers_to_members or self._polled_at >= free_since + 2 * LEAD_BEAT_NS

    def own_worker(self, now: int, *, has_session: bool, others_have: bool = False) -> None:
        """Record whether this coordinator's worker has a session, and whether other candidates have one."""
        self._defers_to_members = others_have and not has_session
        if has_session or self._inside_at is None:
            self._inside_at = now

    def is_behind(self, now: int) -> bool:
        """Whether entries read now may be much older than one poll interval."""
        return not self._loaded or now - self._polled_at > LEAD_NS

    def pause_ns(self, now: int) -> int:
        """Time until the next statement, if nothing is proposed."""
        if self.leads_until is not None:
            return max(0, self._renewed_at + LEAD_BEAT_NS - now)
        left_ns = self._unchanged_since + self.patience_ns - now
        # Others may have seen the last beat earlier, and so may take over earlier.
        return min(left_ns, _HURRY_NS) if 0 < left_ns <= LEAD_BEAT_NS else LEAD_BEAT_NS

    # --- leading ------------------------------------------------------------------------------------------------------

    def take(self, now: int, *, above: int) -> Write:
        """The write that begins a term, above that of the ledger."""
        before = self.head
        self._waited_ns = self.patience_ns
        if before.holder != self.holder:
            self._took_from_outside = self.is_outside
        term = max(self._term_max, above) + 1
        after = before._replace(term=term, holder=self.holder, beat=before.beat + 1, url=self.url)
        return Write(before, after, now)

    def append(self, now: int, entries: Sequence[str], dump: Callable[[], str]) -> Write:
        """The write that renews the lease, and adds entries. `dump` gives the replica as it is now."""
        assert self.leads_until is not None, "only a leader appends"
        before = self.head
        text = dump() if before.last - before.dumped >= LEDGER_ROWS_APART else None
        after = (before if text is None else _with_dump(before, text))._replace(
            beat=before.beat + 1, last=before.last + len(entries), chain=_chain(before.chain, entries)
        )
        # Keep the entries since the previous dump, so that followers need not load the new one.
        return Write(before, after, now, entries, text, 0 if text is None else before.dumped)

    def release(self, now: int) -> Write | None:
        """The write after which another one may lead at once; None: the lease is not ours."""
        assert self.leads_until is None, "it has stopped leading"
        before = self.head
        after = before._replace(holder="", url="", beat=before.beat + 1)
        return Write(before, after, now) if before.holder == self.holder else None

    def confirmed(self, write: Write, now: int) -> None:
        """Record that the database has committed a write. The caller then applies it to the replica."""
        self.head = write.after
        self._term_max = max(self._term_max, write.after.term)
        holds_term = self.leads_until is not None or write.after.term != write.before.term
        self._renewed_at = write.sent_at
        until = write.sent_at + _less_drift(max(LEAD_NS, self.silence_ns))
        self.leads_until = until if holds_term and now < until else None

    def is_sole_leader(self, now: int) -> bool:
        """Whether this coordinator leads, and has committed so recently that no other one can have taken over."""
        return self.leads_until is not None and now < self._renewed_at + _less_drift(LEAD_NS)

    def count_others(self, now: int, *, seats: int, heard: bool, reaches_one: bool = False) -> None:
        """Step down if the other workers have been unable to reach this leader for long.

        Args:
            now: Instant.
            seats: How many other workers the database lists.
            heard: One of them has a session, or has asked for one lately.
            reaches_one: The port of one of them accepts this leader's connections.
        """
        if heard:
            self._took_from_outside = False
        has_successor = reaches_one or (seats >= 2 and not self._took_from_outside)
        if heard or not has_successor:
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = now
        elif now - self._alone_since > 3 * SEAT_NS:  # dead workers drop off the list sooner than this
            self.resign()
            self._abstains_until = now + 4 * LEAD_NS

    def resign(self) -> None:
        """The term is over: its time has run out, a write was not confirmed, or the process ends."""
        self.leads_until = self._alone_since = None


def reset_to_dump(head: ClusterRow, dump: str) -> ClusterRow:
    """Return a row without a leader, in which this dump replaces all entries."""
    # No entry has this number, so every replica reads the dump.
    return _with_dump(head._replace(holder="", url="", beat=head.beat + 1, last=head.last + 1), dump)


def _less_drift(duration_ns: int) -> int:
    """Shorten a lease, because the clocks of two machines do not run at quite the same rate."""
    return duration_ns - duration_ns // 20


def _with_dump(head: ClusterRow, dump: str) -> ClusterRow:
    return head._replace(dumped=head.last, dump_sum=head.chain ^ _chain(0, [dump]))


def _chain(start: int, texts: Sequence[str]) -> int:
    return reduce(lambda chain, text: zlib.crc32(text.encode(), chain), texts, start)
