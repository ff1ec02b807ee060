"""Assigns the recorded steps of rolled-back turns to the turns that run after the rollback. No I/O.

A rollback undoes turns, but not their external effects. A replayed turn reaches the same positions (``place`` in the
code), derives the same step ids (*tokens*), and finds its records. But messages may arrive in another order, and then
another turn acts: in a join, a different part may now be the last. That turn's position is new, yet its step may
already have run. The *intent* is the digest of the arguments that must not change.

Rules:
    * An entry is *undone* if its turn was rolled back, and no turn has reached it since. Each is assigned once. The
      call that gets it continues under the id that the external service knows, whether it is done, failed or
      unfinished.
    * The first choice is the entry at the same position with the same intent.
    * Otherwise, a turn that repeats rolled-back work gets an entry with the same name and arguments:
        - first the oldest *orphan*: an entry whose own turn has ended without asking for it;
        - then the newest of the others. If its own position asks after all, that gets another undone entry, or runs
          the step under a new id. So the number of effects equals the number of calls: two equal orders, two charges.
    * Input that arrived after the rollback, and all that it causes, is new work, even if it equals undone work.
    * Another turn's entry is the same step only if all parts are known to be equal, including a method's object.
    * A match is *unclear*, and an operator must decide, if:
        - a part cannot be compared, unless the step may be repeated under any id;
        - there are several orphans with different results, or one with the same intent and other arguments.
    * An entry with a key goes only to that key. But a deploy may add or remove a key while a turn waits. That turn
      then continues with its own entry of the same name and intent.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from participant.effects.entries import (
    UNKNOWN_ARGUMENTS,
    Kind,
    State,
    next_token,
    same_objects,
    step_around,
    took_effect,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable

    from participant.effects.entries import Entry, Place
    from protocol.restore.ancestry import Ancestry

_LISTED_MAX: Final = 3


class RecoveryHistory(NamedTuple):
    """The rollbacks and log recovery that led to the present state. It decides which turns were undone."""

    ancestry: Ancestry
    participant: str = ""
    """The participant that recovered from its turn log, if any."""
    session: int = 0
    """The session that started with that recovery."""
    base: int = 0
    """Epoch from which the log was replayed."""
    logged: Container[tuple[int, bytes]] = ()
    """The session and id of each logged turn after `base` that took steps. Session 0 stands for the session that
    wrote `base`: the record that names it precedes `base`, and is not replayed."""
    line: int = 0
    """The session that started the log. Earlier ones shut down gracefully, and lost nothing."""

    def place(self, entry: Entry) -> Place | None:
        """The position that now owns an entry, or None if it is undone. The ledger must know of the rollback."""
        if entry.after < 0 and not entry.places:
            # Older releases did not record the claim's epoch. An entry that a rollback has reopened was undone.
            return None if entry.closed_after < 0 < entry.closed_in else entry.assignments[0]
        return next((place for place in reversed(entry.assignments) if self._has(place)), None)

    def agent_of(self, entry: Entry) -> str:
        """The present name of the agent that had it last."""
        last = entry.assignments[-1]
        return self.ancestry.current_name(last.agent, last.incarnation) if self.ancestry.named else last.agent

    def _has(self, place: Place) -> bool:
        return (
            bool(place.participant)
            and not self.ancestry.undone(place.incarnation, place.after)
            and not self._lost(place)
        )

    def _lost(self, place: Place) -> bool:
        """Whether an earlier session of this participant reached the position in a turn that was never logged."""
        return (
            (place.participant, place.incarnation) == (self.participant, self.ancestry.incarnation)
            and self.line <= place.session < self.session
            and place.after >= self.base
            and (place.session, place.message_id) not in self.logged
            and (0, place.message_id) not in self.logged
        )

    def lost(self, entry: Entry) -> tuple[Place, ...]:
        """The entry's positions with the last marked as lost, or () if its turn was not lost.

        The mark must be stored in the ledger, because the turn log is truncated after each epoch.
        """
        *others, last = entry.assignments
        return (*others, msgspec.structs.replace(last, participant="")) if self._lost(last) else ()

    def just_lost(self, entry: Entry) -> bool:
        """Whether the entry's turn was lost in a crash in this incarnation, so all that led to it is redelivered."""
        last = entry.assignments[-1]
        return last.incarnation == self.ancestry.incarnation and (not last.participant or self._lost(last))


class StepRequest(NamedTuple):
    """A step or question that a turn has reached, and that needs an id."""

    place: str
    """The id derived from its position."""
    message_id: bytes
    kind: Kind
    name: str
    key: bytes
    intent: bytes
    arguments: bytes
    """See `Entry.arguments`."""
    tells: bool
    """The intent is non-empty, and so distinguishes it from others with its name."""
    again: bool
    """The turn repeats work that was rolled back."""
    replays: bool
    """It accepts the entry at its position even if the arguments differ."""
    is_retry: bool = False
    """It is a retry of a failed step, so it must not be given a failure from another position."""
    is_another: Callable[[Entry], bool] = lambda _: False
    """Whether an entry of the same name is that of another function."""
    objects: bytes = b""
    """See `same_objects`."""
    objects_of: Callable[[Entry], bytes] = lambda _: b""
    harmless: bool = False
    """It may be done again under any token."""
    corrected: Callable[[Entry, bool | None], bool | None] = lambda _, by_digests: by_digests
    """See `participant.agents.steps.other_turns.is_same_effect`."""

    def is_same(self, entry: Entry) -> bool | None:
        """Whether an entry of the same name and intent had the same arguments and objects. None: nobody can tell."""
        return self.corrected(entry, self._has_same_digests(entry))

    def _has_same_digests(self, entry: Entry) -> bool | None:
        if UNKNOWN_ARGUMENTS in (entry.arguments, self.arguments):
            return None
        if entry.arguments != self.arguments:
            return False
        # Within a turn, lanes and order tell calls apart.
        own = entry.assignments[-1].message_id == self.message_id
        return own or same_objects(self.objects_of(entry), self.objects)


class Assignment(NamedTuple):
    """The id that is assigned to a position."""

    token: str
    entry: Entry | None = None
    """The entry that was taken over, if any. The caller must record the reassignment in the ledger."""
    unclear: str = ""
    """Why an operator must decide whether the step ran."""


class UndoneEffects:
    """One agent's undone entries and their reassignments since the last rollback."""

    def __init__(self) -> None:
        self._unassigned: dict[str, Entry] = {}
        """Undone entries by token, oldest first."""
        self._by_place: dict[str, list[Entry]] = {}
        """Undone entries by their own id, and by the id of each position that has owned them."""
        self._by_intent: dict[tuple[Kind, str, bytes], dict[str, Entry]] = {}
        """Undone entries without a key, by kind, name and intent."""
        self._intents: dict[tuple[str, bytes], bytes] | None = None
        """Their intents by name and canonical digest, once `recorded_intent` has needed them."""
        self._placed: dict[str, str] = {}
        """The id assigned to each position."""
        self._begun: dict[bytes, dict[str, Entry]] = {}
        """The entries of turns that may run again, by message and id, until the replay reaches them."""
        self._passing: dict[bytes, list[str]] = {}
        """By message, the positions to remove from `_placed` when its turn ends."""
        self._unclear: set[str] = set()
        """Positions about which an operator has to decide."""
        self._taken: set[str] = set()
        """Ids that are assigned to a position other than their own."""
        self._over: set[bytes] = set()
        """Messages whose turns have ended. After `learn`, only those that have undone entries."""
        self._undone: Counter[bytes] = Counter()
        """The number of undone entries of each message."""
        self._have_steps: set[str] = set()
        """Tokens of the steps inside which something was done."""
        self._known = False
        self._history: RecoveryHistory | None = None
        self.partial = False
        """The ledger has more entries than were learned. The caller adds those that a turn may need."""
        self.unread: dict[bytes, None] = {}
        """Messages whose turns are over, and for which `add_left_by` is still to be called."""
        self._turns: set[bytes] = set()
        """Messages for which `add_turn` was called, until their turns are over."""

    def learn(
        self,
        entries: Iterable[Entry],
        history: RecoveryHistory,
        *,
        partial: bool = False,
        running: Container[bytes] = (),
    ) -> None:
        """Load the agent's ledger entries, ordered by claim time.

        `running` are messages whose turns have started. The ledger may show a commit that the log lost in a crash.
        """
        self._history = history
        self.add(entries, begun=True, running=running)
        self.partial = partial
        self.unread = dict.fromkeys(sorted(self._over) if partial else ())
        self._over &= self._undone.keys()
        self._known = True

    def add(self, entries: Iterable[Entry], *, begun: bool = False, running: Container[bytes] = ()) -> None:
        """Index entries, which may be known already. `begun`: their turns have reached no step since the rollback."""
        assert self._history is not None, "learned before"
        for entry in entries:
            # A nested step that a cancellation released may be the only link between its outer and inner steps.
            released = entry.state is State.RELEASED
            if (released and not step_around(entry.name)) or entry.token in self._unassigned:
                continue  # it did not happen, or is known
            place = self._history.place(entry)
            if place is None and entry.token in self._taken:
                continue
            if place is None or (begun and (entry.closed_after < 0 or entry.assignments[-1].message_id in running)):
                self._begun.setdefault(entry.assignments[-1].message_id, {})[entry.token] = entry
            if released or entry.kind is Kind.REPLAY_HISTORY:
                continue
            if place is None:
                self._unassigned[entry.token] = entry
                self._have_steps.add(step_around(entry.name))
                self._undone.update(_messages(entry))
                for token in _tokens(entry):
                    self._by_place.setdefault(token, []).append(entry)
                if not entry.key and entry.state is not State.EXPIRED:
                    self._by_intent.setdefault((entry.kind, entry.name, entry.intent), {})[entry.token] = entry
                    self._intents = None
            elif place.token != entry.token:
                self._placed[place.token] = entry.token
                self._taken.add(entry.token)

    def recorded_intent(self, name: str, intent: bytes, digest: bytes, digest_of: Callable[[Entry], bytes]) -> bytes:
        """The intent under which an undone step has these arguments. It differs if a deploy has added a field."""
        if (Kind.STEP, name, intent) in self._by_intent:
            return intent
        if self._intents is None:
            entries = (next(iter(alike.values())) for alike in self._by_intent.values())
            self._intents = {(entry.name, digest_of(entry)): entry.intent for entry in entries}
        return self._intents.get((name, digest), intent)

    def of_turn(self, message_id: bytes) -> list[Entry]:
        """The entries from earlier runs of a turn that no run has reached since."""
        return list(self._begun.get(message_id, {}).values())

    def open_questions(self) -> list[Entry]:
        """Unanswered questions without a key, whose turns were not undone."""
        begun = (entry for entries in self._begun.values() for entry in entries.values())
        asked = (entry for entry in begun if entry.kind is Kind.QUESTION and not entry.ended and not entry.key)
        return [entry for entry in asked if entry.token not in self._unassigned]

    def has_turn(self, message_id: bytes) -> bool:
        """Whether `add_turn` was called for it."""
        return message_id in self._turns

    def add_turn(self, message_id: bytes, entries: Iterable[Entry]) -> None:
        """Index the entries from a message's earlier runs. Called when its turn reaches its first step."""
        self._turns.add(message_id)
        self.add(entries, begun=True)

    def add_left_by(self, message_id: bytes, entries: Collection[Entry]) -> None:
        """Index the entries of a message in `unread`."""
        del self.unread[message_id]
        self.add(entries)
        if any(entry.token in self._unassigned for entry in entries):
            self._over.add(message_id)

    def has_entry_at(self, place: str, intent: bytes) -> bool:
        """Whether an undone entry with this intent has had this position."""
        return any(entry.intent == intent for entry in self._by_place.get(place, ()))

    def may_match(self, wanted: StepRequest) -> bool:
        """Whether a call may be given an entry from another position."""
        if self.has_entry_at(wanted.place, wanted.intent):
            return False
        logged = self._history is not None and bool(self._history.participant)
        return wanted.again or logged or wanted.place in self._by_place or wanted.place in self._taken

    def may_give(self, entry: Entry, wanted: StepRequest) -> bool:
        """Whether an entry with the same name and intent is still available for this call."""
        assert self._history is not None, "learned before"
        gone = entry.token in self._taken or (
            wanted.is_retry and entry.state is State.FAILED and not took_effect(entry)
        )
        another = wanted.is_another(entry) or wanted.is_same(entry) is False
        return not gone and self._history.place(entry) is None and not another

    @property
    def empty(self) -> bool:
        """Whether no loaded entry or assignment is left."""
        return self._known and not (self._unassigned or self._placed or self._taken or self._begun)

    @property
    def is_plain(self) -> bool:
        """Whether nothing is undone, and each position has its own id."""
        return self._known and not (self._unassigned or self._taken)

    @property
    def over(self) -> bool:
        """Whether each position has its own id from now on, so that this object can be dropped."""
        return self.empty and not self.partial

    def turn_over(self, message_id: bytes) -> None:
        """Record that a message will not be handled again."""
        if not self._known or message_id in self._undone:
            self._over.add(message_id)
        if self.partial:
            self.unread[message_id] = None
            self._turns.discard(message_id)
        self._begun.pop(message_id, None)
        for place in self._passing.pop(message_id, ()):
            del self._placed[place]

    def mark_reached(self, wanted: StepRequest) -> None:
        """Record that a turn has reached a position, so that its entry is not offered to the turn's later steps."""
        self._begun.get(wanted.message_id, {}).pop(self._placed.get(wanted.place, wanted.place), None)

    def matches(self, wanted: StepRequest) -> bool:
        """Whether there are candidates for this call, so that `find` needs an accurate `known`."""
        return wanted.place not in self._placed and (
            (wanted.kind, wanted.name, wanted.intent) in self._by_intent or self._keyed_otherwise(wanted) is not None
        )

    def find(self, wanted: StepRequest, *, known: bool) -> Assignment:
        """Assign an id to a position, by the rules in the module's docstring.

        Args:
            wanted: The call and its position.
            known: Whether the ledger has an entry under the position's own id.
        """
        place = wanted.place
        if place in self._placed:
            return Assignment(self._placed[place])
        own = self._by_place.get(place, ())
        entry = next(
            (candidate for candidate in reversed(own) if wanted.intent in (candidate.intent, candidate.accepted)), None
        )
        diverged = next((candidate for candidate in reversed(own) if candidate.assignments[-1].token == place), None)
        if entry is None and (wanted.replays or wanted.key):
            entry = diverged
        if entry is None and not known:
            entry = self._keyed_otherwise(wanted)
        unclear = ""
        if entry is None and (not known or place in self._unassigned or place in self._taken):
            entry, unclear = self._match(wanted, again=wanted.again or diverged is not None or place in self._taken)
        if entry is None and diverged is not None:
            entry = diverged
            unclear = ""
        if entry is None:
            token = self._free(place)
        else:
            token = entry.token
            self._give(entry)
        self._placed[place] = token
        if unclear:
            self._unclear.add(place)
        if token != place:
            self._taken.add(token)
        if token == place or not wanted.key:
            self._passing.setdefault(wanted.message_id, []).append(place)
        return Assignment(token, entry, unclear)

    def asks(self, place: str) -> bool:
        """Whether the match at this position is unclear, and so is up to an operator."""
        return place in self._unclear

    def decided(self, place: str, entry: Entry) -> Entry | None:
        """Consume an orphan, because an operator has decided that the unclear step did run.

        Args:
            place: The position's id.
            entry: The settled entry, with the operator's result.

        Returns:
            The orphan with that result, or else the oldest, if there is any.
        """
        self._unclear.discard(place)
        alike = self._by_intent.get((entry.kind, entry.name, entry.intent), {}).values()
        orphans = list(filter(self._is_orphan, alike))
        consumed = next(
            (orphan for orphan in orphans if orphan.result == entry.result), orphans[0] if orphans else None
        )
        if consumed is not None:
            self._give(consumed)
            self._taken.add(consumed.token)
        return consumed

    def _match(self, wanted: StepRequest, *, again: bool) -> tuple[Entry | None, str]:
        """Choose an entry from another position. Returns it, or the reason why the choice is unclear."""
        assert self._history is not None, "learned before"
        candidates = [
            entry
            for entry in self._by_intent.get((wanted.kind, wanted.name, wanted.intent), {}).values()
            if (again or self._history.just_lost(entry))
            and not (wanted.is_retry and entry.state is State.FAILED and not took_effect(entry))
            and not wanted.is_another(entry)
        ]
        compared = [(entry, wanted.is_same(entry)) for entry in candidates]
        same = [entry for entry, is_same in compared if is_same]
        orphans = list(filter(self._is_orphan, same))
        ended = [entry for entry in orphans if entry.ended]
        if len({(entry.state, entry.result, entry.reason) for entry in ended}) > 1:
            return None, _describe_unclear(ended, "their results differ")
        if orphans:
            return (ended or orphans)[0], ""
        if same:
            return ([entry for entry in same if entry.ended] or same)[-1], ""
        vague = [
            entry
            for entry, is_same in compared
            if (self._may_be_twice(entry, wanted) if is_same is None else wanted.tells and self._is_orphan(entry))
        ]
        return None, _describe_unclear(vague, "not all arguments and objects are known to be the same") if vague else ""

    def _is_orphan(self, entry: Entry) -> bool:
        """Whether all turns that have owned the entry ended without reaching it again."""
        return self._over.issuperset(_messages(entry))

    def _may_be_twice(self, entry: Entry, wanted: StepRequest) -> bool:
        """Whether harm is done if this call repeats that entry. The steps inside it would get new tokens, too."""
        if entry.assignments[-1].message_id == wanted.message_id:
            return False
        return not wanted.harmless or self.partial or entry.token in self._have_steps

    def _keyed_otherwise(self, wanted: StepRequest) -> Entry | None:
        """The entry that the same turn recorded before new code added or removed the step's key."""
        identity = wanted.kind, wanted.name, wanted.intent, not wanted.key
        begun = (entry for entry in self.of_turn(wanted.message_id) if entry.state is not State.RELEASED)
        return next(
            (entry for entry in begun if (entry.kind, entry.name, entry.intent, bool(entry.key)) == identity), None
        )

    def _give(self, entry: Entry) -> None:
        self._begun.get(entry.assignments[-1].message_id, {}).pop(entry.token, None)
        if self._unassigned.pop(entry.token, None) is None:
            return  # it was not undone
        for token in _tokens(entry):
            self._by_place[token].remove(entry)
            if not self._by_place[token]:
                del self._by_place[token]
        for message in _messages(entry):
            self._undone[message] -= 1
            if not self._undone[message]:
                del self._undone[message]
                self._over.discard(message)
        identity = (entry.kind, entry.name, entry.intent)
        alike = self._by_intent.get(identity, {})
        alike.pop(entry.token, None)
        if not alike:
            self._by_intent.pop(identity, None)

    def _free(self, place: str) -> str:
        """The position's own id, or the first substitute that is not in use."""
        token = place
        while token in self._taken or token in self._unassigned:
            token = next_token(token)
        return token


def _tokens(entry: Entry) -> set[str]:
    """The ids of all positions that have owned the entry."""
    return {entry.token, *(place.token for place in entry.places)}


def _messages(entry: Entry) -> set[bytes]:
    """The ids of all turns that have reached the entry."""
    return {entry.message_id, *(place.message_id for place in entry.places)}


def _describe_unclear(entries: list[Entry], why: str) -> str:
    shown = ", ".join(f"{entry.token} {entry.shown}" for entry in entries[:_LISTED_MAX])
    more = f" and {len(entries) - _LISTED_MAX} more" if len(entries) > _LISTED_MAX else ""
    return f"may have been done in a turn that was undone ({shown}{more}), and {why}"
