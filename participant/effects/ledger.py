"""The rules of the effect ledger: who may claim, who may end, what is found. Pure: every change is a record to be kept.

How a backend uses it::

    change, answer = ledger.claim(entry, fence)    # decided and applied in memory
    ... make `change` durable, if there is one; also whatever was appended before
    return answer                                  # only now

    ledger.apply(change)                           # on the way back, in order

Rules:
    * A new token is claimed. What is claimed already is *known*, with its entry: the caller decides what that means.
    * Only the holder of a claim, who knows its claim id, ends it; the first end counts, whoever comes later is told what it
      was. Questions are the exception: whoever has a valid fencing token may answer them.
    * A fencing token older than the newest one seen changes nothing: of an older incarnation, or an older session of its
      participant (I22).
    * An entry lives until no kept epoch could bring its position back: its turn has committed after the cut of epoch n, and
      every kept epoch is newer than n. A rollback to epoch b makes entries with n >= b open again.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import TypeAlias, assert_never

import msgspec

from participant.effects.entries import Entry, Kind, Place, State
from protocol.errors import LimitExceeded, Refused
from protocol.limits import EFFECTS_MAX
from protocol.outputs.output import FenceState, FencingToken

_WHERE = "the effect ledger"


class Lasts(IntEnum):
    """Who may ask for an entry after its turn has committed."""

    PLAIN = 0
    """Only a turn that a rollback brings back."""
    KEYED = 1
    """Any turn with its key."""
    SPARED = 2
    """The retry of a dead letter."""


# --- changes, as they lie in a log ------------------------------------------------------------------------------------


class Put(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """This is an entry: it was claimed, or a log begins anew with it."""

    entry: Entry


class Taken(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Another life goes on with a claim that has no end."""

    token: str
    participant: str
    incarnation: int
    session: int
    claim_id: bytes
    at: int


class Ended(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """A claim's end."""

    token: str
    state: State
    result: bytes
    reason: str
    at: int
    settled: bool


class Accepted(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """An operator accepts another intent for a recorded result; or an entry has other places."""

    token: str
    intent: bytes
    places: tuple[Place, ...] | None = None
    """None: they stay. An older build reads the rest, which changes nothing then: it can go on with this log."""


class Closed(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The turn of these has committed, in this incarnation, when this was the newest epoch."""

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
    def up_to(self) -> Lasts:
        """Entries that last longer stay."""
        return (Lasts.KEYED if self.keys else Lasts.PLAIN) if self.expired else Lasts.SPARED


class Archived(msgspec.Struct, array_like=True, frozen=True, tag=10):
    """The archive has been added to so many times, and has these entries from now on."""

    generation: int
    tokens: tuple[str, ...] = ()


class Spared(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """These never expire."""

    tokens: tuple[str, ...]


class Fenced(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """The newest that was seen of somebody."""

    participant: str
    incarnation: int
    session: int


Change: TypeAlias = Put | Taken | Ended | Accepted | Closed | Reopened | Pruned | Archived | Spared | Fenced


# --- answers ----------------------------------------------------------------------------------------------------------


class Claimed(msgspec.Struct, frozen=True):
    """It is the caller's now: do it."""

    entry: Entry


class Known(msgspec.Struct, frozen=True):
    """Somebody has been here: with a result, or without one."""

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
        """See `Archived.generation`. The backend puts an archived entry back before it asks about its token."""
        self._spared: set[str] = set()
        self._writer: FencingToken | None = None
        """The token that was admitted last. It comes with each claim and each end, and needs no second check."""

    # --- deciding -----------------------------------------------------------------------------------------------------

    def admit(self, fence: FencingToken) -> Fenced | None:
        """Check who writes, and remember it.

        Raises:
            FencedError: It is older than what was seen.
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
            FencedError: The caller is older than what was seen.
            LimitExceeded: There are too many entries.
        """
        changes = self._admitted(fence)
        known = self.entries.get(entry.token)
        if known is None and len(self.entries) >= EFFECTS_MAX:
            raise LimitExceeded(
                f"{len(self.entries)} effects are kept in memory; at most {EFFECTS_MAX}. Settle those in doubt, and see in the "
                "participant's log why the others are not archived"
            )
        if known is not None and known.state is not State.RELEASED:
            mine = known.state is State.CLAIMED and known.claim_id == entry.claim_id
            return changes, Claimed(known) if mine else Known(known)
        put = Put(entry)
        self.apply(put)
        return [*changes, put], Claimed(self.entries[entry.token])

    def take(
        self, token: str, fence: FencingToken, claim_id: bytes, *, before: bytes, at: int
    ) -> tuple[list[Change], Claimed | Known]:
        """Go on with a claim that has no end; its former holder can end it no more.

        Args:
            token: Which.
            fence: Who writes.
            claim_id: What the claim is held by from now on.
            before: What it was held by when the caller decided to take it: of two that want it, one gets it.
            at: Wall clock, nanoseconds.

        Raises:
            FencedError: The caller is older than what was seen.
            Refused: No such entry.
        """
        changes = self._admitted(fence)
        entry = self._entry(token)
        if entry.state is State.CLAIMED and entry.claim_id == claim_id:
            return changes, Claimed(entry)  # asked again: the answer was lost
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
        """Give a claim its end.

        Args:
            token: Which.
            fence: Who writes.
            claim_id: What the claim was made with; not looked at for questions.
            state: Any but `CLAIMED`.
            result: Encoded.
            reason: Why it failed.
            at: Wall clock, nanoseconds.

        Returns:
            `Claimed` with the entry: this is its end. `Known`: it had one before, or is somebody else's now.

        Raises:
            FencedError: The caller is older than what was seen.
            Refused: No such entry.
        """
        assert state is not State.CLAIMED, "an end is something else"
        changes = self._admitted(fence)
        entry = self._entry(token)
        if entry.state is not State.CLAIMED or (entry.kind is Kind.STEP and entry.claim_id != claim_id):
            return changes, Known(entry)
        ended = Ended(token, state, result, reason, at, settled=False)
        self.apply(ended)
        return [*changes, ended], Claimed(self.entries[token])

    def settle(
        self, token: str, fence: FencingToken, state: State, *, result: bytes = b"", reason: str = "", at: int
    ) -> tuple[list[Change], Claimed | Known]:
        """An operator says how a claim without end has ended: `DONE` with a result, or `RELEASED`: it did not happen.

        Raises:
            FencedError: The caller is older than what was seen.
            Refused: No such entry.
        """
        assert state in {State.DONE, State.RELEASED}, "an operator knows"
        changes = self._admitted(fence)
        entry = self._entry(token)
        if entry.state is not State.CLAIMED:
            return changes, Known(entry)
        ended = Ended(token, state, result, reason, at, settled=True)
        self.apply(ended)
        return [*changes, ended], Claimed(self.entries[token])

    def accept(self, token: str, fence: FencingToken, intent: bytes) -> tuple[list[Change], Known]:
        """An operator accepts the recorded result for another intent.

        Raises:
            FencedError: The caller is older than what was seen.
            Refused: No such entry, or it has no result.
        """
        changes = self._admitted(fence)
        entry = self._entry(token)
        if not entry.ended:
            raise Refused("no-result", f"effect {token} has no result that could be taken")
        accepted = Accepted(token, intent)
        self.apply(accepted)
        return [*changes, accepted], Known(self.entries[token])

    def place(self, token: str, places: tuple[Place, ...], fence: FencingToken) -> tuple[list[Change], Known]:
        """What was done in a turn that was undone has these places from here on: see `Entry.placed`.

        Raises:
            FencedError: The caller is older than what was seen.
            Refused: No such entry.
        """
        changes = self._admitted(fence)
        placed = Accepted(token, self._entry(token).accepted, places)
        self.apply(placed)
        return [*changes, placed], Known(self.entries[token])

    def loose(self) -> Iterator[Entry]:
        """Entries that a turn may come to at another place than their own.

        Their turn has not committed since the last rollback, as far as is known here; or another place has had them.
        """
        return (entry for entry in self.entries.values() if entry.loose)

    def close(self, tokens: Iterable[str], after: int, fence: FencingToken) -> list[Change]:
        """The turn of these has committed, after the cut of epoch `after` and before any later one."""
        changes = self._admitted(fence)
        closed = Closed(after, tuple(tokens), fence.incarnation)
        self.apply(closed)
        return [*changes, closed]

    def reopen(self, base: int, fence: FencingToken) -> list[Change]:
        """The cluster was rolled back to this epoch; 0: to the start.

        What has been closed since, in the caller's incarnation, stays closed: participants say this one after the other.
        """
        changes = self._admitted(fence)
        reopened = Reopened(base, fence.incarnation)
        self.apply(reopened)
        return [*changes, reopened]

    def prune(self, oldest: int, fence: FencingToken) -> list[Change]:
        """No epoch older than this one is kept: forget what none could bring back."""
        return self.forget(Pruned(oldest), fence)

    def expire(self, oldest: int, fence: FencingToken, *, keys: bool = False) -> list[Change]:
        """As `prune`, but entries stay that a later turn may ask for: spared ones, and without `keys` those with a key."""
        return self.forget(Pruned(oldest, expired=True, keys=keys), fence)

    def lasts(self, entry: Entry) -> Lasts:
        """How long it stays."""
        return Lasts.SPARED if entry.token in self._spared else Lasts.KEYED if entry.key else Lasts.PLAIN

    def going(self, pruned: Pruned) -> list[str]:
        """Tokens that this change deletes."""
        old = (entry for entry in self.entries.values() if 0 <= entry.closed_after < pruned.oldest)
        return [entry.token for entry in old if self.lasts(entry) <= pruned.up_to]

    def spare(self, tokens: Iterable[str], fence: FencingToken) -> list[Change]:
        """The turn of these has ended as a dead letter, which may be retried at any time."""
        changes = self._admitted(fence)
        spared = Spared(tuple(tokens))
        self.apply(spared)
        return [*changes, spared]

    def forget(self, pruned: Pruned, fence: FencingToken) -> list[Change]:
        """`prune` or `expire`."""
        changes = self._admitted(fence)
        before = len(self.entries)
        self.apply(pruned)
        return changes if len(self.entries) == before else [*changes, pruned]

    # --- keeping ------------------------------------------------------------------------------------------------------

    def apply(self, change: Change) -> None:
        """Take a change over: one that was just decided, or read back."""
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
                self._drop(self.going(change))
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
        """Changes that make this ledger out of an empty one."""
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
        # Not changed in place: whoever was given an entry has it as it was.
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
"""A log's batch."""
