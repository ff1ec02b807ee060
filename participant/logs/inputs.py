"""The records of the input log, and how repeated outside input is recognised by its token. Pure.

Theory of operation:
    * An input is acknowledged when its record is durable in the log of the participant that took it. Its *position* is
      the record's number. Inputs enter the cluster in the order of their positions.
    * A local snapshot holds the position of the newest input that had entered before the cut. After a rollback, all
      inputs after that position enter again, with the same message ids, which the log has.
    * A client that does not know whether its input was taken sends it again with the same token. The message's id is
      derived from the token, so the same work has the same positions and tokens again. The same token with another
      target or payload is an error (T14).
    * Inputs that committed epochs hold are deleted from the log. The newest of their tokens are written into it again,
      so that a late repetition is still recognised.
    * The same input may be in the logs of two participants. This happens when its agent has moved, the client has tried
      again at the new host, and the first participant enters the input again after a rollback. The agent's host then
      drops the later one. It knows which inputs with tokens its agents have received (`HadInputs`), by the ids of their
      messages. Each cut records that.

Invariants: I14. Threats: T14.
"""

from __future__ import annotations

import hmac
from bisect import bisect_left
from functools import lru_cache, partial
from itertools import chain, count, islice, zip_longest
from struct import unpack
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

import msgspec
from blake3 import blake3

from protocol.envelope import OUTSIDE
from protocol.errors import LimitExceeded, ObjectCorrupt, RecoveryError, Refused
from protocol.ids import MESSAGE_ID_BYTES, MessageId

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.agents.messaging.messages import MessageRegistry
    from participant.agents.versions.policy import MessageVersions
    from participant.logs.segment import Batch
    from protocol.envelope import Envelope
    from protocol.ids import ClusterIdentity
    from protocol.restore.ancestry import Ancestry

TOKEN_CHARS_MAX: Final = 256
TOKENS_KEPT: Final = 100_000
"""So many tokens are kept of inputs that were deleted from the log. They take 4 MB on disk, some 20 MB in memory."""
JOINS_KEPT: Final = 256
CUTS_KEPT: Final = 1_024
MARKS_KEPT: Final = 64
"""Input is kept for a restore from any of so many newest epochs, and from savepoints, while there is room."""
MARKS_KEPT_TIGHT: Final = 3
"""The same when half of the room is taken. It is more than one, since the newest epochs may turn out to be damaged."""
OLD_MARKS_APART: Final = 1_024
"""Of older kept epochs, one mark for so many records is remembered. That is enough to delete whole segments."""
HASH_BYTES: Final = 16
NO_DIGEST: Final = bytes(HASH_BYTES)
"""Stands for a digest that is not known."""
TOKENS_PER_BLOCK: Final = 512
TOKEN_BLOCKS_MAX: Final = 64
"""An epoch holds so many blocks of tokens: 32,768 tokens, one megabyte."""
CAME_OTHERWISE: Final = "this token came before with another target or message; use a new one"
_IDS_AT_ONCE: Final = 64
_TOKEN_BIT: Final = 0x80
"""This bit in the first byte of an outside message's id says that it came with a token."""
_WITHOUT_TOKEN_BIT: Final = bytes(byte & ~_TOKEN_BIT for byte in range(256))

TokenPair: TypeAlias = tuple[bytes, bytes]
"""Id of an input's message (in data of older versions: hash of its token), and digest of its target and payload."""


class InputRecord(msgspec.Struct, array_like=True, frozen=True, tag="in"):
    """One input."""

    token: bytes
    """Hash of the client's token; empty: it gave none."""
    digest: bytes
    """Digest of target, type, version and payload; empty: this is an order to cancel."""
    envelope: bytes


class MarkRecord(msgspec.Struct, array_like=True, frozen=True, tag="mark"):
    """An epoch is committed, and it holds all inputs up to this position."""

    epoch: int
    position: int


class JoinRecord(msgspec.Struct, array_like=True, frozen=True, tag="join"):
    """The participant became a member of an incarnation. Inputs that are in the log before this record entered before that."""

    epoch: int
    """The newest epoch that had been started by then."""
    position: int
    incarnation: int = 0
    """The incarnation; 0: unknown, since an older version wrote this."""
    cluster: str = ""
    """Identity of the cluster; "": it has only a name."""


class Passed(msgspec.Struct, array_like=True, frozen=True):
    """How far the input of a participant without agents has reached the agents' hosts."""

    position: int
    waiting: tuple[bytes, ...] = ()
    """Ids of inputs up to this position that have not, because their agents have no host."""


NO_RELAY: Final = Passed(-1)
"""The participant declares agents, so a rollback or its log of turns follows its crash."""


class TokensRecord(msgspec.Struct, array_like=True, frozen=True, tag="tokens"):
    """Tokens of inputs that may have been deleted from the log: hash, digest, position."""

    tokens: tuple[tuple[bytes, bytes, int], ...]
    cut: tuple[int, int] | None = None
    """Set in a record without tokens: an epoch, which may never commit, and the position up to which it holds the
    input. It has no record of its own, because older versions could not skip one. They read this as a record without
    tokens."""
    passed: Passed | None = None
    """Set in a record without tokens, for the same reason."""


LogRecord: TypeAlias = InputRecord | MarkRecord | JoinRecord | TokensRecord

encode_record: Final = msgspec.msgpack.Encoder().encode
_records: Final = msgspec.msgpack.Decoder(list[LogRecord])


def decode_records(body: bytes, where: str) -> list[LogRecord]:
    """The records of one batch.

    Raises:
        ObjectCorrupt: These are no records of an input log. Their checksums are right, so a later version wrote them.
    """
    try:
        return _records.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ObjectCorrupt("get", where, f"not an input log's records: {error}") from None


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
            f"{where}: inputs from position {wanted} on are to be replayed, and the log begins at {first}: later epochs were "
            f"committed, and what they hold has been deleted. Go back to a newer epoch, or go on without these inputs"
        )


def check_token(token: str) -> str:
    """Check a client's token and return it.

    Raises:
        LimitExceeded: It is empty or too long, or has characters that cannot be shown.
    """
    if not token or len(token) > TOKEN_CHARS_MAX or not token.isprintable():
        raise LimitExceeded(f"a token is 1 to {TOKEN_CHARS_MAX} printable characters, not {token[:40]!a}")
    return token


def token_hash(cluster: ClusterIdentity, token: str) -> bytes:
    """The hash by which a token is remembered. It depends on the cluster, so another cluster does not recognise it."""
    return blake3(f"cleancut token\0{cluster}\0{token}".encode()).digest(length=HASH_BYTES)


def input_digest(target: str, type_name: str, version: int, body: bytes) -> bytes:
    """Digest of what an input asks for."""
    return blake3(f"{target}\0{type_name}\0{version}\0".encode() + body).digest(length=HASH_BYTES)


class InputDigests(Protocol):
    """Computes the digests by which a repeated input is recognised. New records use the first."""

    def __call__(self, target: str, type_name: str, version: int, body: bytes, *, old: bool) -> tuple[bytes, ...]:
        """Return one digest. With `old`, those that earlier versions may have stored follow."""
        ...


def digests_as_sent(target: str, type_name: str, version: int, body: bytes, *, old: bool) -> tuple[bytes, ...]:
    """`InputDigests` for places that do not know the message types: an input is the same if its bytes are."""
    del old
    return (input_digest(target, type_name, version, body),)


def digests_with(registry: MessageRegistry, versions: MessageVersions | None = None) -> InputDigests:
    """`InputDigests` for known message types. The order of fields and sets does not count, nor do written-out defaults."""

    @lru_cache(1)  # the input log asks, and right after it the machine
    def digests(target: str, type_name: str, version: int, body: bytes, *, old: bool) -> tuple[bytes, ...]:
        version = abs(version)  # it is the same input, whether it comes as a call or not
        if versions is not None and not versions.can_compare(target, type_name, version, body):
            # A client repeats its call when the agent moves. Other code would see a conflict in a partial digest.
            return (NO_DIGEST,)
        spellings = registry.spellings(type_name, version, body, old=old)
        return tuple([input_digest(target, type_name, version, spelling) for spelling in spellings])

    return digests


def token_message_id(hashed: bytes) -> MessageId:
    """Id of the message of an input with a token. It depends neither on the participant that takes it nor on the agent's name.

    Args:
        hashed: See `token_hash`.
    """
    return MessageId(bytes((hashed[0] | _TOKEN_BIT,)) + hashed[1:MESSAGE_ID_BYTES])


def process_message_ids(boot_id: str) -> Iterator[MessageId]:
    """Ids for the messages of inputs without a token, without end.

    The position in the log cannot be the id. After a log was lost, or replaced by an older copy, other inputs get the
    same positions. The log saves the id with the input.

    Args:
        boot_id: Boot id of the process that takes the inputs.
    """
    return islice(chain.from_iterable(map(partial(_block_of_ids, boot_id), count())), 1, None)


def _block_of_ids(boot_id: str, block: int) -> tuple[MessageId, ...]:
    """One long digest costs much less than many short ones."""
    hasher = blake3(f"cleancut inputs without a token\0{boot_id}\0{block}".encode())
    ids = bytearray(hasher.digest(length=_IDS_AT_ONCE * MESSAGE_ID_BYTES))
    ids[::MESSAGE_ID_BYTES] = ids[::MESSAGE_ID_BYTES].translate(_WITHOUT_TOKEN_BIT)
    return unpack(f"{MESSAGE_ID_BYTES}s" * _IDS_AT_ONCE, ids)


def came_with_token(source: str, message: bytes) -> bool:
    """Whether a message is outside input with a token. Such input may come a second time, by another way.

    Args:
        source: The sender.
        message: Its id.
    """
    return source == OUTSIDE and message[0] & _TOKEN_BIT != 0


def message_digest(message: Envelope, digests: InputDigests = digests_as_sent) -> bytes:
    """The digest that is remembered for an input's message."""
    return digests(message.target, message.type, message.version, message.body, old=False)[0]


def check_same(known: bytes, *digests: bytes) -> None:
    """Check that a repeated token asks for the same as before. One of these digests must be the known one.

    Raises:
        Refused: The token came before with something else (``token-conflict``).
    """
    if NO_DIGEST not in (known, *digests) and not any(hmac.compare_digest(known, digest) for digest in digests):
        raise Refused("token-conflict", CAME_OTHERWISE)


class Known(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What is known of a token. There are many, so the garbage collector does not look at them."""

    digest: bytes
    position: int


class IndexState(msgspec.Struct, array_like=True, frozen=True):
    """What an `InputIndex` has learnt from records."""

    tokens: dict[bytes, Known]
    marks: list[MarkRecord]
    cluster: str
    joins: list[JoinRecord]
    begun: list[tuple[int, int]]
    cuts: dict[int, int]
    passed: Passed
    last_order: int = 0


class InputIndex:
    """Tokens, committed epochs and memberships of one input log, read from its records.

    Args:
        tokens_kept: So many tokens are kept after the records of their inputs are deleted.
    """

    def __init__(self, *, tokens_kept: int = TOKENS_KEPT) -> None:
        self._tokens: dict[bytes, Known] = {}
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
        """The same memberships: number of the record, and incarnation."""
        self._cuts: dict[int, int] = {}
        """Oldest first."""
        self.passed = NO_RELAY
        self.last_order = 0
        """Position of the newest order to cancel."""

    def apply(self, position: int, record: LogRecord) -> None:
        """Apply one record of the log. Records come in order.

        Args:
            position: The record's number.
            record: The record.
        """
        match record:
            case InputRecord():
                if record.token:
                    self._tokens[record.token] = Known(record.digest, position)
                elif not record.digest:
                    self.last_order = position
            case MarkRecord():
                self._marks.append(record)
                self._forget_marks()
            case JoinRecord():
                self.enter(record.cluster)
                self._joins.append(record)
                self.passed = Passed(min(self.passed.position, record.position), self.passed.waiting)
                self._begun.append((position, record.incarnation))
                del self._joins[:-JOINS_KEPT], self._begun[:-JOINS_KEPT]
            case TokensRecord():
                for token, digest, known in record.tokens:
                    self._tokens.setdefault(token, Known(digest, known))
                self.passed = record.passed or self.passed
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
        )

    def load(self, state: IndexState) -> None:
        """Begin with this, in place of the records that have made it."""
        self._tokens, self._marks, self._cluster, self._joins = state.tokens, state.marks, state.cluster, state.joins
        self._begun, self._cuts, self.passed = state.begun, state.cuts, state.passed
        self.last_order = state.last_order

    def enter(self, cluster: str) -> None:
        """From here on the log belongs to this cluster. If that is another one than before, older records do not count.

        Args:
            cluster: See `JoinRecord.cluster`.
        """
        if cluster != self._cluster and self._joins:
            for known in (self._tokens, self._marks, self._old, self._joins, self._begun, self._cuts):
                known.clear()
            self.passed = NO_RELAY
        self._cluster = cluster

    def keep(self, savepoints: Iterable[int], horizon: int | None = None) -> None:
        """Set which epochs are savepoints, and from which one on retention keeps others."""
        self._horizon = horizon
        self._savepoints = frozenset(savepoints)
        self._forget_marks()

    def _forget_marks(self) -> None:
        savepoints = self._savepoints
        if savepoints is not None and len(self._marks) > MARKS_KEPT:
            for mark in () if self._horizon is None else self._marks[:-MARKS_KEPT]:
                if not self._old or mark.position >= self._old[-1].position + OLD_MARKS_APART:
                    self._old.append(mark)
            old = [mark for mark in self._marks[:-MARKS_KEPT] if mark.epoch in savepoints]
            self._marks = [*old, *self._marks[-MARKS_KEPT:]]

    def look_up(self, token: bytes, *digests: bytes) -> Known | None:
        """Look up an input that has this token and these digests. None: no input with this token is known.

        Raises:
            Refused: An input with this token asked for something else (``token-conflict``).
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
        """Whether this log began after an epoch. A position in that epoch is then one of the log on another disk."""
        return bool(self._begun) and self._begun[0][0] == 1 and self._joins[0].epoch >= epoch > 0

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
        """Position after which inputs enter again at a member with fresh agents.

        Rollbacks may have undone memberships of this participant while it was away. The inputs of these enter again.

        Args:
            ancestry: Ancestry of the incarnation that it is in now.
            end: Position of the newest record.

        Returns:
            `end` if nothing was undone. Otherwise look at the newest membership of which anything is left. If it is
            left up to an epoch, the position is where that epoch was cut. If not, it is where the next membership
            began.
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
        """Incarnation in which an input was taken; 0: not known."""
        index = bisect_left(self._begun, (position,))
        return self._begun[index - 1][1] if index else 0

    def joined_from(self, position: int, incarnation: int) -> bool:
        """Whether a membership in this incarnation began at this position or later.

        Records of older versions do not name the incarnation, and count for any.
        """
        return any(join.position >= position and join.incarnation in (0, incarnation) for join in self._joins)

    def deletable(self, *, keep: int = MARKS_KEPT, first: int | None = None) -> int:
        """All records below this number can be deleted, since the epochs that are needed hold them.

        Args:
            keep: So many of the newest committed epochs are needed. If there are fewer, nothing can be deleted.
            first: Number of the oldest record in the log. Savepoints after which no record is missing yet are needed,
                too. None: no savepoint is.
        """
        if len(self._marks) < keep:
            return 0
        old = []
        if first is not None and self._savepoints is not None:
            savepoints = self._savepoints
            old = [each for each in self._marks[:-keep] if each.epoch in savepoints and each.position + 1 >= first]
        return min(mark.position for mark in (*old, *self._marks[-keep:])) + 1

    def retained_from(self, first: int) -> int | None:
        """The oldest record that an epoch kept by retention may need, if the log begins at `first`. None: retention is off."""
        if self._horizon is None:
            return None
        self._old = [mark for mark in self._old if mark.position + 1 >= first]
        marks = (*self._old, *self._marks)
        return max([first, *(mark.position + 1 for mark in marks if mark.epoch <= self._horizon)])

    def reaches(self, epoch: int, first: int) -> bool:
        """Whether a log that begins at `first` surely has all input after an epoch."""
        marks = (*self._old, *self._marks)
        return first <= 1 or any(mark.epoch <= epoch and mark.position + 1 >= first for mark in marks)

    def carried(self, before: int) -> TokensRecord:
        """The tokens to write into the log again before the records below `before` are deleted.

        These are only the newest ones. Older ones are forgotten.
        """
        self.forget_old_tokens(before)
        old = ((token, known.digest, known.position) for token, known in self._tokens.items())
        return TokensRecord(tuple(each for each in old if each[2] < before))

    def forget_old_tokens(self, before: int) -> None:
        """Of the tokens of records below `before`, keep only the newest."""
        old = sorted(known.position for known in self._tokens.values() if known.position < before)
        if len(old) > self._tokens_kept:
            self.forget(0, old[-self._tokens_kept])

    def has(self, token: bytes) -> bool:
        """Whether a token is known."""
        return token in self._tokens

    @property
    def tokens(self) -> int:
        """Number of known tokens."""
        return len(self._tokens)

    @property
    def newest_cut(self) -> int:
        """The newest epoch that was cut; 0: none."""
        return max(self._cuts, default=0)

    @property
    def newest_mark(self) -> MarkRecord | None:
        """The mark of the newest committed epoch."""
        return self._marks[-1] if self._marks else None


class HadInputs:
    """The newest inputs with tokens that a participant's agents have received, up to a limit.

    They are in blocks. A full block does not change any more, so an epoch only writes the last one.

    Args:
        pairs: Inputs as an epoch holds them, oldest first.
        digests: Computes the digests of an input.
    """

    def __init__(self, pairs: Iterable[TokenPair] = (), digests: InputDigests = digests_as_sent) -> None:
        self._digests_of = digests
        self._digests: dict[bytes, bytes] = {}
        """Digests of the inputs by the ids of their messages, oldest first."""
        self._full: list[bytes] = []
        self._last: list[TokenPair] = []
        self.extend(pairs)

    def extend(self, pairs: Iterable[TokenPair]) -> None:
        """Add inputs as an epoch holds them, oldest first."""
        for hashed, digest in list(pairs)[-TOKENS_PER_BLOCK * (TOKEN_BLOCKS_MAX + 1) :]:
            self._put(token_message_id(hashed), digest)

    def __len__(self) -> int:
        return len(self._digests)

    def digest(self, message: bytes) -> bytes | None:
        """Digest of an input that an agent here has received; `NO_DIGEST`: not known. None: no agent here has received it.

        Args:
            message: Id of the input's message.
        """
        return self._digests.get(message)

    def merge(self, pairs: Iterable[TokenPair]) -> None:
        """Add the inputs of agents that have come. If not all fit, the newest of both sides stay."""
        theirs = list(pairs)
        if len(self._digests) + len(theirs) > TOKENS_PER_BLOCK * TOKEN_BLOCKS_MAX:
            by_age = zip_longest(reversed(self._digests.items()), reversed(theirs))
            theirs = [*dict(pair for both in by_age for pair in both if pair is not None).items()][::-1]
            self._digests, self._full, self._last = {}, [], []
        self.extend(theirs)

    def anew(self, pairs: Iterable[TokenPair] = ()) -> HadInputs:
        """A new object with other inputs, and the same way to compute digests."""
        return HadInputs(pairs, self._digests_of)

    def is_same(self, message: Envelope) -> bool:
        """Whether the known input with this message's id asked for the same. True if its digest is not known."""
        known = self._digests.get(message.id)
        digests = self._digests_of(message.target, message.type, message.version, message.body, old=True)
        return known in digests or NO_DIGEST in (known, *digests)

    def add(self, message: Envelope) -> bool:
        """Note that an agent here receives an input.

        Returns:
            False if an agent here has received it before.
        """
        if message.id in self._digests:
            return False
        self._put(message.id, message_digest(message, self._digests_of))
        return True

    def _put(self, message: bytes, digest: bytes) -> None:
        if message in self._digests:
            return
        self._digests[message] = digest
        self._last.append((message, digest))
        if len(self._last) == TOKENS_PER_BLOCK:
            self._full.append(encode_record(self._last))
            self._last = []
            if len(self._full) > TOKEN_BLOCKS_MAX:
                del self._full[0]
                for old in list(islice(self._digests, TOKENS_PER_BLOCK)):
                    del self._digests[old]

    def blocks(self) -> tuple[bytes, ...]:
        """All blocks. Each is an encoded array of pairs."""
        return (*self._full, encode_record(self._last)) if self._last else tuple(self._full)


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
