"""The state machine of the effect ledger. No I/O: each operation returns the changes that a backend must store.

How a backend uses it::

    changes, answer = ledger.claim(entry, fence)   # decided and applied in memory
    ... make `changes` durable, and everything appended before them
    return answer                                  # only now

    ledger.apply(change)                           # during recovery, in order

Rules:
    * A step is claimed under its id (*token*) before it runs. If the id is already claimed, the answer is `Known` with
      the existing entry, and the caller decides what that means.
    * Only the holder of a claim, who knows its claim id, can record its outcome. The first outcome wins, and later
      writers are given it. Questions are the exception: anyone with a valid fencing token may answer them.
    * A stale fencing token changes nothing: one of an older incarnation, or of an older session of its participant.
    * An entry lives until no retained epoch could replay its turn: the turn committed after the cut of epoch n, and
      every retained epoch is newer than n. A rollback to epoch b reopens the entries with n >= b.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from typing import TypeAlias, assert_never

import msgspec

from participant.effects.entries import Entry, Kind, Place, State
from protocol.errors import LimitExceeded, Refused
from protocol.limits import EFFECTS_MAX
from protocol.outputs.output import FenceState, FencingToken

_WHERE = "the effect ledger"


class RetentionClass(IntEnum):
    """An entry's retention class, by who may ask for it after its turn has committed."""

    PLAIN = 0
    """Only a turn that a rollback brings back."""
    KEYED = 1
    """Any turn with its key."""
    SPARED = 2
    """The retry of a dead letter."""


# --- log records ------------------------------------------------------------------------------------------------------


class Put(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Stores an entry, when it is claimed or when a log is compacted."""

    entry: Entry


class Taken(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """A new holder takes over an unfinished claim."""

    token: str
    participant: str
    incarnation: int
    session: int
    claim_id: bytes
    at: int


class Ended(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Records a claim's outcome."""

    token: str
    state: State
    result: bytes
    reason: str
    at: int
    settled: bool


class Accepted(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """An operator accepts another intent for a recorded result, or an entry is reassigned to other positions."""

    token: str
    intent: bytes
    places: tuple[Place, ...] | None = None
    """None leaves them unchanged."""


class Closed(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The turn of these entries committed in this incarnation, while `after` was the newest epoch."""

    after: int
    tokens: tuple[str, ...]
    incarnation: int


class Reopened(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """The cluster was rolled back to this epoch, and begins this incarnation."""

    base: int
    incarnation: int


class Pruned(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """No epoch older than this one is kept."""

    oldest: int
    expired: bool = False
    """See `EffectLedger.expire`."""
    keys: bool = False

    @property
    def up_to(self) -> RetentionClass:
        """The highest retention class that this change deletes."""
        if not self.expired:
            return RetentionClass.SPARED
        return RetentionClass.KEYED if self.keys else RetentionClass.PLAIN


class Archived(msgspec.Struct, array_like=True, frozen=True, tag=10):
    """These entries were moved from memory to the archive. `generation` counts the writes to the archive."""

    generation: int
    tokens: tuple[str, ...] = ()


class Spared(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """Exempts these entries from expiry."""

    tokens: tuple[str, ...]


class Fenced(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """The newest fencing token seen from a participant."""

    participant: str
    incarnation: int
    session: int


Change: TypeAlias = Put | Taken | Ended | Accepted | Closed | Reopened | Pruned | Archived | Spared | Fenced


# --- answers ----------------------------------------------------------------------------------------------------------


class Claimed(msgspec.Struct, frozen=True):
    """The operation succeeded. After a claim, the caller holds it and may run the step."""

    entry: Entry


class Known(msgspec.Struct, frozen=True):
    """The entry already exists, with or without an outcome."""

    entry: Entry
    doubt: str = ""
    """Why a step may have been done, if the ledger made the entry because it may have lost an earlier one."""
    gaps: tuple[str, ...] = ()
    """The names of the gaps that cause `doubt`."""


class EffectLedger:
    """Entries by token, and the fence."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.fence = FenceState()
        self.archived = 0
        """See `Archived.generation`. The backend reloads an archived entry before it operates on it."""
        self._spared: set[str] = set()
        self._writer: FencingToken | None = None
        """The fencing token that was admitted last. It accompanies each write, and needs no second check."""

    # --- deciding -----------------------------------------------------------------------------------------------------

    def admit(self, fence: FencingToken) -> Fenced | None:
        """Check the writer's fencing token. Returns the change to store if the token is new.

        Raises:
            FencedError: The fencing token is stale.
        """
        known = (self.fence.incarnation, self.fence.sessions.get(fence.participant, 0))
        self._writer = None
        self.fence.admit(fence, _WHERE)
        self._writer = fence
        if known == (fence.incarnation, fence.session):
            return None
        return Fenced(fence.participant, fence.incarnation, fence.session)

    def claim(self, entry: Entry, fence: FencingToken) -> tuple[list[Change], Claimed | Known]:
        """Claim a position, or learn what is known of it.

        Raises:
            FencedError: The fencing token is stale.
            LimitExceeded: There are too many entries.
        """
        changes = self._admitted(fence)
        known = self.entries.get(entry.token)
        if known is None and len(self.entries) >= EFFECTS_MAX:
            raise LimitExceeded(
                f"{len(self.entries)} effects are kept in memory; at most {EFFECTS_MAX} are allowed. Settle those in "
                "doubt, and see in the participant's log why the others are not archived"
            )
        if known is not None and known.state is not State.RELEASED:
            mine = known.state is State.CLAIMED and known.claim_id == entry.claim_id
            return changes, Claimed(known) if mine else Known(known)
        if known is not None and (known.releases or known.settled):
            entry = msgspec.structs.replace(entry, releases=known.releases + known.settled)
        put = Put(entry)
        self.apply(put)
        return [*changes, put], Claimed(self.entries[entry.token])

    def take(
        self, token: str, fence: FencingToken, claim_id: bytes, *, before: bytes, at: int
    ) -> tuple[list[Change], Claimed | Known]:
        """Take over an unfinished claim. Its former holder can no longer record an outcome.

        Args:
            token: The entry's id.
            fence: The writer's fencing token.
            claim_id: The new claim id.
            before: The expected current claim id. This is a compare-and-swap: of two contenders, only one wins.
            at: Wall clock, nanoseconds.

        Raises:
            FencedError: The fencing token is stale.
            Refused: No such entry.
        """
        changes = self._admitted(fence)
        entry = self._entry(token)
        if entry.state is State.CLAIMED and entry.claim_id == claim_id:
            return changes, Claimed(entry)  # a retry after a lost response
        if entry.state is not State.CLAIMED or entry.claim_id != before:
            return changes, Known(entry)
        taken = Taken(token, fence.participant, fence.incarnation, fence.session, claim_id, at)
        self.apply(taken)
        return [*changes, taken], Claimed(self.entries[token])

    def end(
        self,
        token: str,
        fence: FencingToken,
        claim_id: bytes,
        state: State,
        *,
        result: bytes = b"",
        reason: str = "",
        at: int,
    ) -> tuple[list[Change], Claimed | Known]:
        """Record a claim's outcome.

        Args:
            token: The entry's id.
            fence: The writer's fencing token.
            claim_id: The id under which the claim is held. It is ignored for questions.
            state: Any state except `CLAIMED`.
            result: The encoded result.
            reason: Why it failed.
            at: Wall clock, nanoseconds.

        Returns:
            `Claimed` if this outcome was recorded. `Known` if the entry already had one, or has another holder.

        Raises:
            FencedError: The fencing token is stale.
            Refused: No such entry.
        """
        assert state is not State.CLAIMED, "CLAIMED is not an outcome"
        changes = self._admitted(fence)
        entry = self._entry(token)
        if entry.state is not State.CLAIMED or (entry.kind is Kind.STEP and entry.claim_id != claim_id):
            return changes, Known(entry)
        ended = Ended(token, state, result, reason, at, settled=False)
        self.apply(ended)
        return [*changes, ended], Claimed(self.entries[token])

    def settle(
        self,
        token: str,
        fence: FencingToken,
        state: State,
        *,
        result: bytes = b"",
        reason: str = "",
        claim_id: bytes | None = None,
        at: int,
    ) -> tuple[list[Change], Claimed | Known]:
        """Record an operator's decision on an unfinished claim: `DONE` with a result, or `RELEASED` (did not happen).

        With `claim_id`, the decision applies only to that claim. A repeated one must not release the next attempt.

        Raises:
            FencedError: The fencing token is stale.
            Refused: No such entry.
        """
        assert state in {State.DONE, State.RELEASED}, "a step is settled as done or released"
        changes = self._admitted(fence)
        entry = self._entry(token)
        if entry.state is not State.CLAIMED or claim_id not in {None, entry.claim_id}:
            return changes, Known(entry)
        ended = Ended(token, state, result, reason, at, settled=True)
        self.apply(ended)
        return [*changes, ended], Claimed(self.entries[token])

    def accept(self, token: str, fence: FencingToken, intent: bytes) -> tuple[list[Change], Known]:
        """An operator accepts the recorded result for another intent.

        Raises:
            FencedError: The fencing token is stale.
            Refused: No such entry, or it has no result.
        """
        changes = self._admitted(fence)
        entry = self._entry(token)
        if not entry.ended:
            raise Refused("no-result", f"effect {token} has no result to accept")
        accepted = Accepted(token, intent)
        self.apply(accepted)
        return [*changes, accepted], Known(self.entries[token])

    def place(self, token: str, places: tuple[Place, ...], fence: FencingToken) -> tuple[list[Change], Known]:
        """Reassign the entry of a rolled-back turn to these positions. See `Entry.placed`.

        Raises:
            FencedError: The fencing token is stale.
            Refused: No such entry.
        """
        changes = self._admitted(fence)
        placed = Accepted(token, self._entry(token).accepted, places)
        self.apply(placed)
        return [*changes, placed], Known(self.entries[token])

    def redact(self, token: str, edit: Callable[[Entry], Entry], fence: FencingToken) -> tuple[list[Change], Known]:
        """Replace an entry by ``edit(entry)``, to erase its content. Its id stays claimed.

        Raises:
            FencedError: The fencing token is stale.
            Refused: No such entry.
        """
        changes = self._admitted(fence)
        put = Put(edit(self._entry(token)))
        self.apply(put)
        return [*changes, put], Known(put.entry)

    def loose(self) -> Iterator[Entry]:
        """The entries that a turn may reach at a position other than their own.

        Either their turn is not known to have committed since the last rollback, or they were reassigned before.
        """
        return (entry for entry in self.entries.values() if entry.loose)

    def close(self, tokens: Iterable[str], after: int, fence: FencingToken) -> list[Change]:
        """Record that these entries' turn committed after the cut of epoch `after`, and before any later one."""
        changes = self._admitted(fence)
        closed = Closed(after, tuple(tokens), fence.incarnation)
        self.apply(closed)
        return [*changes, closed]

    def reopen(self, base: int, fence: FencingToken) -> list[Change]:
        """Record a rollback to epoch `base`, or to the start if it is 0.

        Entries closed in the caller's incarnation stay closed, because participants report a rollback one by one.
        """
        changes = self._admitted(fence)
        reopened = Reopened(base, fence.incarnation)
        self.apply(reopened)
        return [*changes, reopened]

    def prune(self, oldest: int, fence: FencingToken) -> list[Change]:
        """Delete the entries that no retained epoch can replay. `oldest` is the oldest retained epoch."""
        return self.forget(Pruned(oldest), fence)

    def expire(self, oldest: int, fence: FencingToken, *, keys: bool = False) -> list[Change]:
        """Like `prune`, but keep what a later turn may ask for: spared entries and, unless `keys`, keyed ones."""
        return self.forget(Pruned(oldest, expired=True, keys=keys), fence)

    def retention_class(self, entry: Entry) -> RetentionClass:
        """The entry's retention class."""
        if entry.token in self._spared:
            return RetentionClass.SPARED
        return RetentionClass.KEYED if entry.key else RetentionClass.PLAIN

    def tokens_to_delete(self, pruned: Pruned) -> list[str]:
        """Tokens that this change deletes."""
        old = (entry for entry in self.entries.values() if 0 <= entry.closed_after < pruned.oldest)
        return [entry.token for entry in old if self.retention_class(entry) <= pruned.up_to]

    def spare(self, tokens: Iterable[str], fence: FencingToken) -> list[Change]:
        """Exempt entries from expiry, because their turn became a dead letter, which may be retried at any time."""
        changes = self._admitted(fence)
        spared = Spared(tuple(tokens))
        self.apply(spared)
        return [*changes, spared]

    def forget(self, pruned: Pruned, fence: FencingToken) -> list[Change]:
        """Delete entries, for `prune` and `expire`. The change is logged only if it deleted something."""
        changes = self._admitted(fence)
        before = len(self.entries)
        self.apply(pruned)
        return changes if len(self.entries) == before else [*changes, pruned]

    # --- applying changes ---------------------------------------------------------------------------------------------

    def apply(self, change: Change) -> None:
        """Apply a change that was just decided, or was read from the log."""
        match change:
            case Put(entry=entry):
                self.entries[entry.token] = entry
            case Taken(token=token):
                holder = FencingToken(change.participant, change.incarnation, change.session)
                self._replace(
                    token,
                    places=self.entries[token].places_if_taken(holder),
                    participant=change.participant,
                    incarnation=change.incarnation,
                    session=change.session,
                    claim_id=change.claim_id,
                    claimed_at=change.at,
                )
            case Ended(token=token):
                self._replace(
                    token,
                    state=change.state,
                    result=change.result,
                    reason=change.reason,
                    ended_at=change.at,
                    settled=change.settled,
                )
            case Accepted(token=token, intent=intent, places=places):
                self._replace(token, accepted=intent)
                if places is not None:
                    # Its turn is yet to commit.
                    self._replace(token, places=places, closed_after=-1)
                    if self.entries[token].kind is Kind.QUESTION:  # it may have been spared while its turn slept
                        self._spared.discard(token)
            case Closed(after=after, tokens=tokens):
                for token in tokens:
                    if token in self.entries:
                        self._replace(token, closed_after=after, closed_in=change.incarnation)
            case Reopened(base=base):
                for entry in list(self.entries.values()):
                    if entry.closed_after >= base and entry.closed_in < change.incarnation:
                        self._replace(entry.token, closed_after=-1)
            case Pruned():
                self._drop(self.tokens_to_delete(change))
            case Archived():
                self.archived = change.generation
                self._drop(change.tokens)
            case Spared(tokens=tokens):
                self._spared.update(token for token in tokens if token in self.entries)
            case Fenced():
                self._writer = None
                self.fence.incarnation = max(self.fence.incarnation, change.incarnation)
                self.fence.sessions[change.participant] = max(
                    self.fence.sessions.get(change.participant, 0), change.session
                )
            case _:
                assert_never(change)

    def dump(self) -> Iterator[Change]:
        """The changes that rebuild this ledger from an empty one."""
        for participant in sorted(self.fence.sessions):
            yield Fenced(participant, self.fence.incarnation, self.fence.sessions[participant])
        for entry in self.entries.values():
            yield Put(entry)
        if self._spared:
            yield Spared(tuple(sorted(self._spared)))
        if self.archived:
            yield Archived(self.archived)

    def _drop(self, tokens: Iterable[str]) -> None:
        for token in tokens:
            del self.entries[token]
            self._spared.discard(token)

    def _replace(self, token: str, **changes: object) -> None:
        # Copy instead of mutating: callers may still hold the old entry.
        self.entries[token] = msgspec.structs.replace(self.entries[token], **changes)

    def _admitted(self, fence: FencingToken) -> list[Change]:
        fenced = None if fence is self._writer else self.admit(fence)
        return [] if fenced is None else [fenced]

    def _entry(self, token: str) -> Entry:
        entry = self.entries.get(token)
        if entry is None:
            raise Refused("no-effect", f"there is no effect {token[:64]!a}")
        return entry


encode_change = msgspec.msgpack.Encoder().encode
decode_changes = msgspec.msgpack.Decoder(list[Change]).decode
"""Decodes one batch of the log."""
