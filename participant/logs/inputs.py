"""The input log's records, and deduplication of external input. No I/O.

In this module a *token* is the idempotency key that a client sends with an input.

Theory of operation:
    * An input is acknowledged once its record is durable in the log of the participant that accepted it. Its
      *position* is the record number. Inputs enter the cluster in position order.
    * A local snapshot stores the position of the last input before the cut. After a rollback, all later inputs are
      replayed with their logged message ids.
    * A client that is unsure whether its input was accepted retries with the same token. The message id is derived
      from the token, so repeated work gets the same step ids. Reusing a token with another target or payload is an
      error.
    * A *mark* records that a committed epoch covers the log up to a position, so that those inputs can be deleted.
    * The agent's host decides what is a duplicate, by its key table (`participant.snapshots.keys.table`). That also
      covers an input in two logs: its agent moved, the client retried at the new host, and the old host replays it.
    * The log's index has a *receipt* for each input that the local key table lacks, because it is still being written
      or was forwarded. Receipts let this participant report a duplicate without asking the host. The newest ones are
      appended to the log again before their inputs are deleted.
    * A participant that leaves the cluster loses its key table, but keeps its log. When it returns, it reloads
      its receipts from the log.

See invariant I14 and threat T14 in the design documents.
"""

from __future__ import annotations

import hmac
from bisect import bisect_left
from functools import lru_cache, partial
from itertools import chain, count, islice, repeat
from struct import unpack
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

import msgspec
from blake3 import blake3

from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.key_runs import KEY_BIT, NO_DIGEST
from protocol.errors import LimitExceeded, ObjectCorrupt, RecoveryError, Refused, not_a_string
from protocol.ids import MESSAGE_ID_BYTES, ClusterIdentity, MessageId
from protocol.limits import TOKEN_CHARS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.agents.messaging.messages import MessageRegistry
    from participant.agents.versions.policy import MessageVersions
    from participant.logs.segment import Batch
    from protocol.restore.ancestry import Ancestry

TOKENS_KEPT: Final = 100_000
"""Receipts retained after their inputs are deleted from the log. They use 4 MB on disk and about 20 MB in memory."""
JOINS_KEPT: Final = 256
CUTS_KEPT: Final = 1_024
MARKS_KEPT: Final = 64
"""Input is retained for restores from this many recent epochs, and from savepoints, while capacity allows."""
MARKS_KEPT_TIGHT: Final = 3
"""Replaces `MARKS_KEPT` when the log is half full. More than one, since the newest epochs may prove corrupt."""
OLD_MARKS_APART: Final = 1_024
"""Minimum distance, in records, between the marks kept for older epochs. Enough to delete whole segments."""
HASH_BYTES: Final = 16
KEY_CONFLICT: Final = "this token was already used with another target or message; use a new one"
_IDS_AT_ONCE: Final = 64
_WITHOUT_TOKEN_BIT: Final = bytes(byte & ~KEY_BIT for byte in range(256))


class InputRecord(msgspec.Struct, array_like=True, frozen=True, tag="in"):
    """One input."""

    token: bytes
    """Hash of the client's token; empty: it gave none."""
    digest: bytes
    """Digest of target, type, version and payload. Empty for a cancellation request."""
    envelope: bytes
    at: int = 0
    """When an input with a token was accepted, in seconds since 1970; 0: unknown."""


class MarkRecord(msgspec.Struct, array_like=True, frozen=True, tag="mark"):
    """An epoch is committed, and it holds all inputs up to this position."""

    epoch: int
    position: int


class JoinRecord(msgspec.Struct, array_like=True, frozen=True, tag="join"):
    """The participant joined an incarnation. Inputs earlier in the log entered the cluster before it joined."""

    epoch: int
    """The newest epoch that had been started by then."""
    position: int
    incarnation: int = 0
    """The incarnation; 0: unknown, since an older version wrote this."""
    cluster: str = ""
    """Identity of the cluster; "": it has only a name."""


class RelayProgress(msgspec.Struct, array_like=True, frozen=True):
    """How far a relay (a participant without agents) has delivered its input to the agents' hosts."""

    position: int
    waiting: tuple[bytes, ...] = ()
    """Ids of inputs up to `position` that are undelivered because their agents have no host."""


NO_RELAY: Final = RelayProgress(-1)
"""Marks a participant that declares agents. After a crash, a rollback or its turn log recovers the input instead."""


class TokensRecord(msgspec.Struct, array_like=True, frozen=True, tag="tokens"):
    """Tokens of inputs that may have been deleted from the log: hash, digest, position."""

    tokens: tuple[tuple[bytes, bytes, int], ...]
    cut: tuple[int, int] | None = None
    """An epoch, which may never commit, and the input position at its cut. Only set when `tokens` is empty.

    This is not a record type of its own because older versions cannot skip unknown types. They ignore this field.
    """
    passed: RelayProgress | None = None
    """Set in a record without tokens, for the same reason."""
    times: tuple[int, ...] = ()
    """`InputRecord.at` for each of `tokens`. Empty below data format 5."""
    lost: tuple[int, int] | None = None
    """A half-open range of positions whose inputs a restore has skipped. Their receipts are void."""


LogRecord: TypeAlias = InputRecord | MarkRecord | JoinRecord | TokensRecord

encode_record: Final = msgspec.msgpack.Encoder().encode
_records: Final = msgspec.msgpack.Decoder(list[LogRecord])


def decode_records(body: bytes, where: str) -> list[LogRecord]:
    """The records of one batch.

    Raises:
        ObjectCorrupt: The records are not recognized. Their checksums are valid, so a newer version wrote them.
    """
    try:
        return _records.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ObjectCorrupt("get", where, f"cannot decode input log records: {error}") from None


class InputsMissing(RecoveryError):
    """Inputs that were acknowledged after an epoch are not in the log any more.

    Attributes:
        first: Position of the first input that the log has.
        wanted: Position of the first input that is needed.
    """

    def __init__(self, where: str, *, wanted: int, first: int) -> None:
        self.first = first
        self.wanted = wanted
        super().__init__(
            f"{where}: inputs from position {wanted} on must be replayed, but the log begins at {first}. Earlier "
            "inputs were deleted after later epochs committed. Restore a newer epoch, or continue without these inputs"
        )


def check_token(token: str) -> str:
    """Check a client's token and return it.

    Raises:
        LimitExceeded: It is empty or too long, or has characters that cannot be shown.
    """
    if token and not isinstance(token, str):
        raise not_a_string("a token", token)
    if not token or len(token) > TOKEN_CHARS_MAX or not token.isprintable():
        raise LimitExceeded(f"a token must be 1 to {TOKEN_CHARS_MAX} printable characters, got {token[:40]!a}")
    return token


def token_hash(cluster: ClusterIdentity, token: str) -> bytes:
    """Hash a token together with the cluster's identity, so that it is only a duplicate within that cluster."""
    return blake3(f"cleancut token\0{cluster}\0{token}".encode()).digest(length=HASH_BYTES)


def input_digest(target: str, type_name: str, version: int, body: bytes) -> bytes:
    """Return the digest of an input's target and content."""
    return blake3(f"{target}\0{type_name}\0{version}\0".encode() + body).digest(length=HASH_BYTES)


class InputDigests(Protocol):
    """Computes the digests by which a repeated input is recognised. New records use the first."""

    def __call__(self, target: str, type_name: str, version: int, body: bytes, *, old: bool) -> tuple[bytes, ...]:
        """Return the current digest, followed, if `old` is set, by any that earlier versions may have stored."""
        ...


def digests_as_sent(target: str, type_name: str, version: int, body: bytes, *, old: bool) -> tuple[bytes, ...]:
    """`InputDigests` that compares raw bytes, for callers that do not know the message types."""
    del old
    return (input_digest(target, type_name, version, body),)


def digests_with(registry: MessageRegistry, versions: MessageVersions | None = None) -> InputDigests:
    """`InputDigests` for known message types. Ignores field order, set order and explicit default values."""

    @lru_cache(1)  # the input log and then the machine request the same digest
    def digests(target: str, type_name: str, version: int, body: bytes, *, old: bool) -> tuple[bytes, ...]:
        version = abs(version)  # a negative version marks a call, which is still the same input
        if versions is not None and not versions.can_compare(target, type_name, version, body):
            # A client repeats its call when the agent moves. Other code would see a conflict in a partial digest.
            return (NO_DIGEST,)
        spellings = registry.known_encodings(type_name, version, body, old=old)
        return tuple([input_digest(target, type_name, version, spelling) for spelling in spellings])

    return digests


def token_message_id(hashed: bytes) -> MessageId:
    """Derive a message id from a token alone, independent of the accepting participant and the agent's name.

    Args:
        hashed: See `token_hash`.
    """
    return MessageId(bytes((hashed[0] | KEY_BIT,)) + hashed[1:MESSAGE_ID_BYTES])


def process_message_ids(boot_id: str) -> Iterator[MessageId]:
    """Generate an endless sequence of message ids for inputs without a token.

    The position in the log cannot be the id. After a log was lost, or replaced by an older copy, other inputs get the
    same positions. The log saves the id with the input.

    Args:
        boot_id: Boot id of the process that takes the inputs.
    """
    return islice(chain.from_iterable(map(partial(_block_of_ids, boot_id), count())), 1, None)


def _block_of_ids(boot_id: str, block: int) -> tuple[MessageId, ...]:
    """Slice a block of ids from one long digest, which is much cheaper than many short ones."""
    hasher = blake3(f"cleancut inputs without a token\0{boot_id}\0{block}".encode())
    ids = bytearray(hasher.digest(length=_IDS_AT_ONCE * MESSAGE_ID_BYTES))
    ids[::MESSAGE_ID_BYTES] = ids[::MESSAGE_ID_BYTES].translate(_WITHOUT_TOKEN_BIT)
    return unpack(f"{MESSAGE_ID_BYTES}s" * _IDS_AT_ONCE, ids)


def came_with_token(source: str, message: bytes) -> bool:
    """Whether a message is external input with a token, and so may arrive again by another route.

    Args:
        source: The sender.
        message: The message's id.
    """
    return source == OUTSIDE and message[0] & KEY_BIT != 0


def message_digest(message: Envelope, digests: InputDigests = digests_as_sent) -> bytes:
    """The digest that is remembered for an input's message."""
    return digests(message.target, message.type, message.version, message.body, old=False)[0]


def is_same(known: bytes, *digests: bytes) -> bool:
    """Whether a repeated token has the content with which it is `known`. True if either digest is unknown."""
    return NO_DIGEST in (known, *digests) or any(hmac.compare_digest(known, digest) for digest in digests)


def check_same(known: bytes, *digests: bytes) -> None:
    """Check that a repeated token has the same content: one of `digests` must equal `known`.

    Raises:
        Refused: The token was already used with different content (``token-conflict``).
    """
    if not is_same(known, *digests):
        raise Refused("token-conflict", KEY_CONFLICT)


class TokenEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The receipt for a token. Not tracked by the garbage collector, because there are many."""

    digest: bytes
    position: int
    at: int = 0


class IndexState(msgspec.Struct, array_like=True, frozen=True):
    """The serializable state of an `InputIndex`. The fields mirror its attributes."""

    tokens: dict[bytes, TokenEntry]
    marks: list[MarkRecord]
    cluster: str
    joins: list[JoinRecord]
    begun: list[tuple[int, int]]
    cuts: dict[int, int]
    passed: RelayProgress
    last_order: int = 0
    lost: tuple[tuple[int, int], ...] = ()


class InputIndex:
    """Tokens, committed epochs and memberships of one input log, read from its records.

    Args:
        tokens_kept: How many tokens to retain after their input records are deleted.
    """

    def __init__(self, *, tokens_kept: int = TOKENS_KEPT) -> None:
        self._tokens: dict[bytes, TokenEntry] = {}
        """Oldest first."""
        self._tokens_kept = tokens_kept
        self._marks: list[MarkRecord] = []
        """Marks of the newest `MARKS_KEPT` epochs and of savepoints. While savepoints are not known, all marks of the
        log."""
        self._savepoints: frozenset[int] | None = None
        """Epochs that are savepoints; None: not known yet."""
        self._horizon: int | None = None
        self._old: list[MarkRecord] = []
        """Some of the marks before `_marks`, oldest first."""
        self._cluster = ""
        """Identity of the cluster of the newest membership."""
        self._joins: list[JoinRecord] = []
        self._begun: list[tuple[int, int]] = []
        """(Record number, incarnation) for each entry of `_joins`."""
        self._cuts: dict[int, int] = {}
        """Input position at the cut of each epoch, oldest first."""
        self.passed = NO_RELAY
        self.last_order = 0
        """Position of the newest cancellation request."""
        self._lost: tuple[tuple[int, int], ...] = ()
        """Each `TokensRecord.lost`."""

    def apply(self, position: int, record: LogRecord) -> None:
        """Apply one record of the log. Records come in order.

        Args:
            position: The record's number.
            record: The record.
        """
        match record:
            case InputRecord():
                if record.token:
                    self._tokens[record.token] = TokenEntry(record.digest, position, record.at)
                elif not record.digest:
                    self.last_order = position
            case MarkRecord():
                self._marks.append(record)
                self._forget_marks()
            case JoinRecord():
                self.enter(record.cluster)
                self._joins.append(record)
                self.passed = RelayProgress(min(self.passed.position, record.position), self.passed.waiting)
                self._begun.append((position, record.incarnation))
                del self._joins[:-JOINS_KEPT], self._begun[:-JOINS_KEPT]
            case TokensRecord():
                for (token, digest, known), at in zip(record.tokens, record.times or repeat(0), strict=False):
                    self._tokens.setdefault(token, TokenEntry(digest, known, at))
                self.passed = record.passed or self.passed
                if record.lost is not None:
                    self._lost += (record.lost,)
                    self.forget(*record.lost)
                if record.cut is not None:
                    epoch, at = record.cut
                    self._cuts[epoch] = at
                    if len(self._cuts) > CUTS_KEPT:
                        del self._cuts[next(iter(self._cuts))]

    def state(self) -> IndexState:
        """A copy, for `load`."""
        marks = sorted({*self._old, *self._marks}, key=lambda mark: mark.epoch)
        return IndexState(
            dict(self._tokens),
            marks,
            self._cluster,
            [*self._joins],
            [*self._begun],
            dict(self._cuts),
            self.passed,
            self.last_order,
            self._lost,
        )

    def load(self, state: IndexState) -> None:
        """Initialize from a saved state instead of applying the records that produced it."""
        self._tokens = state.tokens
        self._marks = state.marks
        self._cluster = state.cluster
        self._joins = state.joins
        self._begun = state.begun
        self._cuts = state.cuts
        self.passed = state.passed
        self.last_order = state.last_order
        self._lost = state.lost

    def enter(self, cluster: str) -> None:
        """Assign the log to this cluster. If it belonged to a different one, clear the index.

        Args:
            cluster: See `JoinRecord.cluster`.
        """
        if cluster != self._cluster and self._joins:
            for known in (self._tokens, self._marks, self._old, self._joins, self._begun, self._cuts):
                known.clear()
            self.passed = NO_RELAY
        self._cluster = cluster

    def keep(self, savepoints: Iterable[int], horizon: int | None = None) -> None:
        """Set the savepoint epochs and the retention horizon, the oldest epoch that retention still needs."""
        self._horizon = horizon
        self._savepoints = frozenset(savepoints)
        self._forget_marks()

    def _forget_marks(self) -> None:
        savepoints = self._savepoints
        if savepoints is not None and len(self._marks) > MARKS_KEPT:
            if self._horizon is not None:
                for mark in self._marks[:-MARKS_KEPT]:
                    if not self._old or mark.position >= self._old[-1].position + OLD_MARKS_APART:
                        self._old.append(mark)
            old = [mark for mark in self._marks[:-MARKS_KEPT] if mark.epoch in savepoints]
            self._marks = [*old, *self._marks[-MARKS_KEPT:]]

    def look_up(self, token: bytes, *digests: bytes) -> TokenEntry | None:
        """Look up an input that has this token and these digests. None: no input with this token is known.

        Raises:
            Refused: The token was already used with different content (``token-conflict``).
        """
        known = self._tokens.get(token)
        if known is not None:
            check_same(known.digest, *digests)
        return known

    def forget(self, first: int, before: int) -> None:
        """Forget inputs at these positions. If one of them is sent again, it is taken as new."""
        for token in [token for token, known in self._tokens.items() if first <= known.position < before]:
            del self._tokens[token]

    def began_after(self, epoch: int) -> bool:
        """Whether this log was created after an epoch, whose input position then refers to a different log."""
        return bool(self._begun) and self._begun[0][0] == 1 and self._joins[0].epoch >= epoch > 0

    def reaches(self, epoch: int) -> bool:
        """Whether the index goes back to this epoch, so that it knows the first membership after it."""
        known = (*self._cuts, *(mark.epoch for mark in self._marks), *(join.epoch for join in self._joins))
        return any(number <= epoch for number in known)

    def position_at(self, epoch: int, end: int) -> int:
        """Position after which inputs enter again in a restore to an epoch that does not have this participant.

        Args:
            epoch: The epoch of the restore; 0: the start of the cluster.
            end: Position of the newest record.

        Returns:
            Where the first membership after that epoch began. `end` if there was none: then no input enters again.
        """
        return next((join.position for join in self._joins if join.epoch >= epoch), end)

    def position_since(self, ancestry: Ancestry, end: int) -> int:
        """Return the position after which inputs are replayed when this participant joins with new agents.

        Rollbacks may have undone its earlier memberships while it was down. Their inputs must be replayed.

        Args:
            ancestry: Ancestry of the incarnation that it is in now.
            end: Position of the newest record.

        Returns:
            `end` if nothing was undone. Otherwise the newest membership that at least partly survives decides: if it
            survives up to an epoch, the position of that epoch's cut, or else the start of the next membership.
        """
        last = next((epoch for _, epoch in ancestry.through if epoch in self._cuts), None)
        for join in reversed(self._joins):
            if last is not None and join.epoch < last:
                break
            if not join.incarnation or not ancestry.undone(join.incarnation, join.epoch):
                return end
            end = join.position
        return end if last is None else self._cuts[last]

    def position_of(self, epoch: int) -> int | None:
        """Position up to which a committed epoch holds the input; None: not known, or not any more."""
        return next((mark.position for mark in self._marks if mark.epoch == epoch), None)

    def taken_in(self, position: int) -> int:
        """Return the incarnation in which an input was accepted, or 0 if unknown."""
        index = bisect_left(self._begun, (position,))
        return self._begun[index - 1][1] if index else 0

    def joined_from(self, position: int, incarnation: int) -> bool:
        """Whether a membership in this incarnation began at this position or later.

        Records of older versions do not name the incarnation, and count for any.
        """
        return any(join.position >= position and join.incarnation in (0, incarnation) for join in self._joins)

    def deletable(self, *, keep: int = MARKS_KEPT, first: int | None = None) -> int:
        """Return the record number below which no required epoch needs the log.

        Args:
            keep: How many recent committed epochs must stay restorable. With fewer, nothing can be deleted.
            first: Number of the oldest record in the log. Savepoints whose later input is still complete must also
                stay restorable. None ignores savepoints.
        """
        if len(self._marks) < keep:
            return 0
        old = []
        if first is not None and self._savepoints is not None:
            savepoints = self._savepoints
            old = [mark for mark in self._marks[:-keep] if mark.epoch in savepoints and mark.position + 1 >= first]
        return min(mark.position for mark in (*old, *self._marks[-keep:])) + 1

    def retained_from(self, first: int) -> int | None:
        """Return the oldest record, at least `first`, that a retained epoch may need. None if retention is off."""
        if self._horizon is None:
            return None
        self._old = [mark for mark in self._old if mark.position + 1 >= first]
        marks = (*self._old, *self._marks)
        return max([first, *(mark.position + 1 for mark in marks if mark.epoch <= self._horizon)])

    def savepoint_marks(self) -> list[MarkRecord]:
        """Return the known marks of savepoints, oldest first."""
        if not self._savepoints:
            return []
        return [mark for mark in self._marks if mark.epoch in self._savepoints]

    def read_receipts(self, records: Iterable[tuple[int, LogRecord]], before: int) -> InputIndex:
        """Return a separate index of these records, trimmed as by `forget_old_tokens`. Safe to call in a thread."""
        logged = InputIndex(tokens_kept=self._tokens_kept)
        trim_at = 2 * self._tokens_kept
        for number, record in records:
            logged.apply(number, record)
            if logged.tokens > trim_at:
                logged.forget_old_tokens(before)
                trim_at = logged.tokens + self._tokens_kept
        for lost in self._lost:
            logged.forget(*lost)
        logged.forget_old_tokens(before)
        return logged

    def add_receipts(self, other: InputIndex) -> None:
        """Add the receipts that only `other` has."""
        self._tokens = other._tokens | self._tokens

    def carried(self, before: int) -> TokensRecord:
        """The tokens to write into the log again before the records below `before` are deleted.

        These are only the newest ones. Older ones are forgotten.
        """
        self.forget_old_tokens(before)
        old = {token: known for token, known in self._tokens.items() if known.position < before}
        tokens = tuple((token, known.digest, known.position) for token, known in old.items())
        return TokensRecord(tokens, times=tuple(known.at for known in old.values()))

    def forget_old_tokens(self, before: int) -> None:
        """Of the tokens of records below `before`, keep only the newest."""
        old = sorted(known.position for known in self._tokens.values() if known.position < before)
        if len(old) > self._tokens_kept:
            self.forget(0, old[-self._tokens_kept])

    def receipt(self, token: bytes) -> TokenEntry | None:
        """Return the receipt for a token, if there is one."""
        return self._tokens.get(token)

    def discard(self, token: bytes) -> None:
        """Drop a receipt that has expired, or that the key table has made redundant."""
        self._tokens.pop(token, None)

    def hashes(self) -> list[bytes]:
        """Return the tokens of all receipts."""
        return list(self._tokens)

    @property
    def tokens(self) -> int:
        """Number of known tokens."""
        return len(self._tokens)

    @property
    def newest_cut(self) -> int:
        """The newest epoch that was cut; 0: none."""
        return max(self._cuts, default=0)


def numbered(batches: Iterable[Batch], where: str) -> Iterator[tuple[int, LogRecord]]:
    """The records of these batches, with their numbers. Raises as `decode_records`."""
    for batch in batches:
        yield from enumerate(decode_records(bytes(batch.body), where), batch.first)


def inputs_of(first: int, records: Iterable[LogRecord]) -> list[tuple[int, InputRecord]]:
    """The inputs among records, with their positions.

    Args:
        first: Number of the first record.
        records: The records of one batch.
    """
    return [(number, record) for number, record in enumerate(records, first) if isinstance(record, InputRecord)]
