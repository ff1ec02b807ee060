"""What an agent did in turns that were undone, and who gets it of those that are done again. Pure.

A rollback undoes turns; what they did outside stays done. A turn that is done again comes to the same places, and finds there what it did. But
messages may come in another order, and then another turn acts: of the parts that a join waits for, another one is the last. Its place
is new, and what is to be done there may have been done.

Theory of operation:
    * An entry is *undone* if its turn was, and no turn since has come to it. Each is given once. Whoever gets it goes on with it under the
      token by which the world outside knows it, be it with its result, failed, or without an end.
    * First comes what was done at the same place with the same intent.
    * Else, if the turn is done again, comes what was done under the same name with the same arguments:
        - what nobody will ask for at its own place, because that turn is over by now: the oldest;
        - then what somebody may still ask for: the newest. Should its own place ask after all, it gets another one that is undone, or
          does it anew, under a token of its own. So as many are done as are asked for: two equal charges for two equal orders are two.
    * A message that came from outside after the rollback is no work that is done again, nor is what follows from it: an order that is equal
      to an undone one is another order.
    * Another turn's entry is the same step only if all parts are known to be equal, the object of a method, too.
    * It is *unclear*, and for a person to decide:
        - where a part cannot be compared, unless the step may be done again under any token;
        - where turns that are over have left several with different results, or one with the same intent and other arguments.
    * What has a key goes to that key alone. But a turn may have been waiting while new code came, which gives a key where the old one gave
      none, or the other way round: it goes on with what it did under the same name with the same intent.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from participant.effects.entries import UNKNOWN_ARGUMENTS, Kind, State, next_token, same_objects, step_around

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable

    from participant.effects.entries import Entry, Place
    from protocol.restore.ancestry import Ancestry

_TOLD_MAX: Final = 3


class Descent(NamedTuple):
    """What the present comes from, as one participant knows it."""

    ancestry: Ancestry
    participant: str = ""
    """That went on from its log of turns; empty: nobody did."""
    session: int = 0
    """That it began with."""
    base: int = 0
    """Epoch from which the log was replayed."""
    logged: Container[tuple[int, bytes]] = ()
    """Session and message of the turns behind it that made steps, and are in the log. Session 0 is the one
    that wrote the base: the record that names it lies before the base, and is not replayed."""
    line: int = 0
    """The session that began the log. Earlier ones have left in order, and lost nothing."""

    def place(self, entry: Entry) -> Place | None:
        """That has an entry in the present; None: it is undone. Once the ledger has heard of the rollback."""
        if entry.after < 0 and not entry.places:
            # An older build did not say when it was claimed. What a rollback has opened again was undone.
            return None if entry.closed_after < 0 < entry.closed_in else entry.had_by[0]
        return next((place for place in reversed(entry.had_by) if self._has(place)), None)

    def agent_of(self, entry: Entry) -> str:
        """The present name of the agent that had it last."""
        last = entry.had_by[-1]
        return self.ancestry.called(last.agent, last.incarnation) if self.ancestry.named else last.agent

    def _has(self, place: Place) -> bool:
        return (
            bool(place.participant)
            and not self.ancestry.undone(place.incarnation, place.after)
            and not self._lost(place)
        )

    def _lost(self, place: Place) -> bool:
        """Whether an earlier session came to it here, and the log of turns has none of that."""
        return (
            (place.participant, place.incarnation) == (self.participant, self.ancestry.incarnation)
            and self.line <= place.session < self.session
            and place.after >= self.base
            and (place.session, place.message_id) not in self.logged
            and (0, place.message_id) not in self.logged
        )

    def lost(self, entry: Entry) -> tuple[Place, ...]:
        """The places of an entry whose turn the log does not have, for the ledger: the log forgets what an epoch has. Empty: it is none."""
        *others, last = entry.had_by
        return (*others, msgspec.structs.replace(last, participant="")) if self._lost(last) else ()

    def just_lost(self, entry: Entry) -> bool:
        """Whether its turn was of this incarnation: all that led to it comes again."""
        last = entry.had_by[-1]
        return last.incarnation == self.ancestry.incarnation and (not last.participant or self._lost(last))


class Wanted(NamedTuple):
    """A step or question as a turn comes to it."""

    place: str
    """Token of its place."""
    message_id: bytes
    kind: Kind
    name: str
    key: bytes
    intent: bytes
    arguments: bytes
    """See `Entry.arguments`."""
    tells: bool
    """The intent tells it from others of its name."""
    again: bool
    """The turn is work that is done again."""
    replays: bool
    """What was done at its place is taken, whatever it was."""
    anew: bool = False
    """The step had failed, and is to be done anew: a failure at another place is no answer."""
    is_another: Callable[[Entry], bool] = lambda _: False
    """Whether an entry of the same name is that of another function."""
    objects: bytes = b""
    """See `same_objects`."""
    objects_of: Callable[[Entry], bytes] = lambda _: b""
    harmless: bool = False
    """It may be done again under any token."""

    def is_same(self, entry: Entry) -> bool | None:
        """Whether an entry of the same name and intent had the same arguments and objects. None: nobody can tell."""
        if UNKNOWN_ARGUMENTS in (entry.arguments, self.arguments):
            return None
        if entry.arguments != self.arguments:
            return False
        # Within a turn, lanes and order tell calls apart.
        own = entry.had_by[-1].message_id == self.message_id
        return own or same_objects(self.objects_of(entry), self.objects)


class Found(NamedTuple):
    """What a place has."""

    token: str
    entry: Entry | None = None
    """Undone until now: the ledger is to hear that it is this place's."""
    unclear: str = ""
    """Why a person has to say whether it was done."""


class UndoneEffects:
    """Of one agent, since the last rollback."""

    def __init__(self) -> None:
        self._left: dict[str, Entry] = {}
        """Undone entries by token, oldest first."""
        self._by_place: dict[str, list[Entry]] = {}
        """The same by the token of their places, and by their own."""
        self._by_intent: dict[tuple[Kind, str, bytes], dict[str, Entry]] = {}
        """The same by what was to be done, those with keys left out."""
        self._placed: dict[str, str] = {}
        """Place -> token that it has."""
        self._begun: dict[bytes, dict[str, Entry]] = {}
        """What turns did that may run again, by message and token, until they come to it."""
        self._passing: dict[bytes, list[str]] = {}
        """Places that need not be remembered when the turn of this message is over."""
        self._unclear: set[str] = set()
        """Places about which a person has to decide."""
        self._taken: set[str] = set()
        """Tokens that another place has than their own."""
        self._over: set[bytes] = set()
        """Messages whose turns are over: all, until it is known which have left something."""
        self._undone: Counter[bytes] = Counter()
        """Messages whose turns have left something, and how much."""
        self._have_steps: set[str] = set()
        """Tokens of the steps inside which something was done."""
        self._known = False
        self._history: Descent | None = None
        self.partial = False
        """The ledger has more entries than were learned. The caller adds those that a turn may need."""
        self.unread: dict[bytes, None] = {}
        """Messages whose turns are over, and for which `add_left_by` is still to be called."""
        self._turns: set[bytes] = set()
        """Messages for which `add_turn` was called, until their turns are over."""

    def learn(
        self, entries: Iterable[Entry], history: Descent, *, partial: bool = False, running: Container[bytes] = ()
    ) -> None:
        """Take note of what the ledger has of the agent, by time of claim.

        `running` are messages whose turns have begun. The ledger may know of a commit that a crash has taken from the log.
        """
        self._history = history
        self.add(entries, begun=True, running=running)
        self.partial, self.unread = partial, dict.fromkeys(sorted(self._over) if partial else ())
        self._over &= self._undone.keys()
        self._known = True

    def add(self, entries: Iterable[Entry], *, begun: bool = False, running: Container[bytes] = ()) -> None:
        """Take note of entries, perhaps again. With `begun`, their turns have not come to any step since the rollback."""
        assert self._history is not None, "learned before"
        for entry in entries:
            # A step that a cancellation has released may be the only link from the step around it to those inside it.
            released = entry.state is State.RELEASED
            if (released and not step_around(entry.name)) or entry.token in self._left:
                continue  # it did not happen, or is known
            place = self._history.place(entry)
            if place is None and entry.token in self._taken:
                continue
            if place is None or (begun and (entry.closed_after < 0 or entry.had_by[-1].message_id in running)):
                self._begun.setdefault(entry.had_by[-1].message_id, {})[entry.token] = entry
            if released or entry.kind is Kind.TRAIL:
                continue
            if place is None:
                self._left[entry.token] = entry
                self._have_steps.add(step_around(entry.name))
                self._undone.update(_messages(entry))
                for token in _tokens(entry):
                    self._by_place.setdefault(token, []).append(entry)
                if not entry.key and entry.state is not State.EXPIRED:
                    self._by_intent.setdefault((entry.kind, entry.name, entry.intent), {})[entry.token] = entry
            elif place.token != entry.token:
                self._placed[place.token] = entry.token
                self._taken.add(entry.token)

    def of_turn(self, message_id: bytes) -> list[Entry]:
        """What earlier runs of a turn have left, and no run has come to since."""
        return list(self._begun.get(message_id, {}).values())

    def open_questions(self) -> list[Entry]:
        """Questions without a key or an end, whose turns were not undone."""
        begun = (entry for entries in self._begun.values() for entry in entries.values())
        asked = (entry for entry in begun if entry.kind is Kind.QUESTION and not entry.ended and not entry.key)
        return [entry for entry in asked if entry.token not in self._left]

    def has_turn(self, message_id: bytes) -> bool:
        """Whether `add_turn` was called for it."""
        return message_id in self._turns

    def add_turn(self, message_id: bytes, entries: Iterable[Entry]) -> None:
        """Take note of what earlier turns of a message did. Its turn comes to its first step now."""
        self._turns.add(message_id)
        self.add(entries, begun=True)

    def add_left_by(self, message_id: bytes, entries: Collection[Entry]) -> None:
        """Take note of the entries of one of `unread`."""
        del self.unread[message_id]
        self.add(entries)
        if any(entry.token in self._left for entry in entries):
            self._over.add(message_id)

    def may_match(self, wanted: Wanted) -> bool:
        """Whether a call may get what was done at another place."""
        if any(entry.intent == wanted.intent for entry in self._by_place.get(wanted.place, ())):
            return False
        logged = self._history is not None and bool(self._history.participant)
        return wanted.again or logged or wanted.place in self._by_place or wanted.place in self._taken

    def may_give(self, entry: Entry, wanted: Wanted) -> bool:
        """Whether an entry for the same call is still to be had."""
        assert self._history is not None, "learned before"
        gone = entry.token in self._taken or (wanted.anew and entry.state is State.FAILED)
        another = wanted.is_another(entry) or wanted.is_same(entry) is False
        return not gone and self._history.place(entry) is None and not another

    @property
    def empty(self) -> bool:
        """Nothing that is known here gives a place another token than its own."""
        return self._known and not (self._left or self._placed or self._taken or self._begun)

    @property
    def is_plain(self) -> bool:
        """Nothing is undone, and each place has its own token."""
        return self._known and not (self._left or self._taken)

    @property
    def over(self) -> bool:
        """Each place has its own token from here on."""
        return self.empty and not self.partial

    def turn_over(self, message_id: bytes) -> None:
        """The message will not be handled again."""
        if not self._known or message_id in self._undone:
            self._over.add(message_id)
        if self.partial:
            self.unread[message_id] = None
            self._turns.discard(message_id)
        self._begun.pop(message_id, None)
        for place in self._passing.pop(message_id, ()):
            del self._placed[place]

    def come_to(self, wanted: Wanted) -> None:
        """A turn comes to a place: what it has is not for the turn's later steps."""
        self._begun.get(wanted.message_id, {}).pop(self._placed.get(wanted.place, wanted.place), None)

    def matches(self, wanted: Wanted) -> bool:
        """Whether it matters what the ledger has under the place's own token."""
        return wanted.place not in self._placed and (
            (wanted.kind, wanted.name, wanted.intent) in self._by_intent or self._keyed_otherwise(wanted) is not None
        )

    def find(self, wanted: Wanted, *, known: bool) -> Found:
        """What a place has from here on.

        Args:
            wanted: The place, and what is to be done there.
            known: The ledger has an entry under the place's own token.
        """
        place = wanted.place
        if place in self._placed:
            return Found(self._placed[place])
        own = self._by_place.get(place, ())
        entry = next((each for each in reversed(own) if wanted.intent in (each.intent, each.accepted)), None)
        diverged = next((each for each in reversed(own) if each.had_by[-1].token == place), None)
        if entry is None and (wanted.replays or wanted.key):
            entry = diverged
        if entry is None and not known:
            entry = self._keyed_otherwise(wanted)
        unclear = ""
        if entry is None and (not known or place in self._left or place in self._taken):
            entry, unclear = self._match(wanted, again=wanted.again or diverged is not None or place in self._taken)
        if entry is None and diverged is not None:
            entry, unclear = diverged, ""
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
        return Found(token, entry, unclear)

    def asks(self, place: str) -> bool:
        """Whether a person is to decide about this place, or has."""
        return place in self._unclear

    def decided(self, place: str, entry: Entry) -> Entry | None:
        """A person says that what is to be done at a place was done; of what was undone, that is not given again.

        Args:
            place: Its token.
            entry: With what the person said.

        Returns:
            Which it was: the one with that result, or the oldest.
        """
        self._unclear.discard(place)
        alike = self._by_intent.get((entry.kind, entry.name, entry.intent), {}).values()
        over = list(filter(self._is_orphan, alike))
        found = next((each for each in over if each.result == entry.result), over[0] if over else None)
        if found is not None:
            self._give(found)
            self._taken.add(found.token)
        return found

    def _match(self, wanted: Wanted, *, again: bool) -> tuple[Entry | None, str]:
        """Of what was done at other places, what this one gets; or why that is unclear."""
        assert self._history is not None, "learned before"
        like = [
            entry
            for entry in self._by_intent.get((wanted.kind, wanted.name, wanted.intent), {}).values()
            if (again or self._history.just_lost(entry))
            and not (wanted.anew and entry.state is State.FAILED)
            and not wanted.is_another(entry)
        ]
        compared = [(entry, wanted.is_same(entry)) for entry in like]
        same = [entry for entry, is_same in compared if is_same]
        over = list(filter(self._is_orphan, same))
        ended = [entry for entry in over if entry.ended]
        if len({(entry.state, entry.result, entry.reason) for entry in ended}) > 1:
            return None, _told(ended, "their results differ")
        if over:
            return (ended or over)[0], ""
        if same:
            return ([entry for entry in same if entry.ended] or same)[-1], ""
        vague = [
            entry
            for entry, is_same in compared
            if (self._may_be_twice(entry, wanted) if is_same is None else wanted.tells and self._is_orphan(entry))
        ]
        return None, _told(vague, "not all arguments and objects are known to be the same") if vague else ""

    def _is_orphan(self, entry: Entry) -> bool:
        """Whether all turns that have had it are over, and have not come to it again."""
        return self._over.issuperset(_messages(entry))

    def _may_be_twice(self, entry: Entry, wanted: Wanted) -> bool:
        """Whether harm is done if this call repeats that entry. The steps inside it would get new tokens, too."""
        if entry.had_by[-1].message_id == wanted.message_id:
            return False
        return not wanted.harmless or self.partial or entry.token in self._have_steps

    def _keyed_otherwise(self, wanted: Wanted) -> Entry | None:
        """What the same turn did before its code gave the step a key, or took it away."""
        what = wanted.kind, wanted.name, wanted.intent, not wanted.key
        begun = (each for each in self.of_turn(wanted.message_id) if each.state is not State.RELEASED)
        return next((each for each in begun if (each.kind, each.name, each.intent, bool(each.key)) == what), None)

    def _give(self, entry: Entry) -> None:
        self._begun.get(entry.had_by[-1].message_id, {}).pop(entry.token, None)
        if self._left.pop(entry.token, None) is None:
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
        what = (entry.kind, entry.name, entry.intent)
        alike = self._by_intent.get(what, {})
        alike.pop(entry.token, None)
        if not alike:
            self._by_intent.pop(what, None)

    def _free(self, place: str) -> str:
        """The place's own token; the next one where that stands for something else."""
        token = place
        while token in self._taken or token in self._left:
            token = next_token(token)
        return token


def _tokens(entry: Entry) -> set[str]:
    """Of the places that have had it."""
    return {entry.token, *(place.token for place in entry.places)}


def _messages(entry: Entry) -> set[bytes]:
    """Whose turns have come to it."""
    return {entry.message_id, *(place.message_id for place in entry.places)}


def _told(entries: list[Entry], why: str) -> str:
    shown = ", ".join(f"{entry.token} {entry.shown}" for entry in entries[:_TOLD_MAX])
    more = f" and {len(entries) - _TOLD_MAX} more" if len(entries) > _TOLD_MAX else ""
    return f"may have been done in a turn that was undone ({shown}{more}), and {why}"
