"""Notices when a deploy may have given one of a workflow's waits the outcome of another. No I/O.

Sleeps, receives and timeouts are known by their numbers, and a reworded question by its place. So if a deploy removes a
short pause, the 30-day wait behind it gets that pause's record, and ends at once. At that moment nothing tells this
from a pause that was made longer. What tells them apart is whether the code then comes to the wait that was *open*.

Rules:
    * Edited code *departs* from the records if it skips a wait, takes the answer to another text or a message that its
      filter refuses, or takes the expiry of a shorter wait.
    * From then on it is *unproven*, and may do nothing new, until it has reached all open waits.
    * A wait that has only moved into the number of an open one does not count as that one.
    * A question was not reworded if the code still asks its old text. Then another question has taken its answer.
    * Once the open waits are reached, the records describe the new code. The next deploy is compared with that.
    * A wait behind the open ones is new. It passes over the number of a removed wait, and so over its outcome.

``tests/integration/in_process/deploys/wait_scenarios`` has examples. Times and lengths are in nanoseconds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from participant.agents.replay.history import LIMIT, RecordedCall, ReplayHistory, Traits
from participant.effects.entries import Kind, intent_digest
from participant.legacy.edits.removed_waits import RemovedWaits
from protocol.calls import CALL, encode
from protocol.epochs.journal import OUTPUT, SEND, Position

if TYPE_CHECKING:
    from participant.agents.steps.matching import Matcher

FOREVER: Final = (1 << 63) - 1
"""The length of a ``receive`` without a timeout."""
WAIT_KINDS: Final = frozenset({"sleep", Kind.QUESTION.value, LIMIT})
"""A receive and a wait for a child are recorded as sleeps."""
_BEGUN: Final = b"cleancut wait\0"
_CLOSED: Final = b"cleancut wait closed\0"
_SKIPPED: Final = b"cleancut wait skipped"
_PASSED_OVER: Final = b"cleancut wait passed over\0"
_RECEIVE: Final = b"receive "


class Past(Protocol):
    """What the rules need to know about the earlier runs of a workflow."""

    history: ReplayHistory
    matcher: Matcher
    waits_reached: set[Position]

    @property
    def code_version(self) -> int:
        """The version of the running code."""
        ...

    def is_current(self, traits: Traits) -> bool:
        """Whether the running code has made a record."""
        ...

    def was_started(self, position: Position) -> bool:
        """Whether an earlier run has claimed or finished a step or question."""
        ...


class _Record(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """Describes a wait. Releases up to 0.6.0 wrote none. Fields may only be appended."""

    code_version: int
    length: int = 0
    text: bytes = b""
    """The digest of a question."""


_decode_record: Final = msgspec.msgpack.Decoder(_Record).decode
_decode_position: Final = msgspec.msgpack.Decoder(Position).decode


class EditedWaits:
    """Compares the waits of one run with their records. The replay must not have begun."""

    def __init__(self, past: Past) -> None:
        self._past = past
        self._history = history = past.history
        self._records: dict[Position, _Record] = {
            _decode_position(key.removeprefix(_BEGUN)): _decode_record(data)
            for key, data in history.reads.items()
            if key.startswith(_BEGUN)
        }
        self.removed = RemovedWaits(past)
        self._changes: dict[Position, _Record] = {}
        """Kept back while a wait is missing, so that a held run leaves the records as they were."""
        self._displaced: set[Position] = set()
        """The open waits that this code seems to have passed under another number."""
        self._skipped: set[Position] = set()
        self._has_added = False
        self._lent_texts: set[bytes] = set()
        """The texts whose answers this run has given to other texts."""
        self._latest_question: Position | None = None
        self._child_waits = {event_of(wait): wait for wait in history.sleeps() if _is_for_child(wait)}
        """By the positions of their events."""
        self._replayed = set(history.ahead)
        open_waits = [wait for wait in self._records if self._is_open(wait)]
        self._is_guess = not open_waits
        """Whether the missing waits are only candidates, of which one is enough."""
        self.missing = set(filter(self._is_of_other_code, open_waits) if open_waits else self._guess_open())
        """The open waits of other code that this run has not reached."""
        self._last = [*self._records][-1:]
        self._last_ended = [] if open_waits or self.missing else self._last
        self._has_come_to_last = False
        self.departure = "skips an earlier wait" if history.reads.get(_SKIPPED) else ""
        """How this run has first departed from the records."""
        if self.departure:
            self._displaced |= self.missing  # the events that have shown which ones may be gone
        self._settle_if_reached()

    # --- what was open ------------------------------------------------------------------------------------------------

    def _is_of_other_code(self, wait: Position) -> bool:
        return self._records[wait].code_version != self._past.code_version

    @property
    def has_other_code(self) -> bool:
        """Whether another version of the code has begun some of the waits."""
        return any(map(self._is_of_other_code, self._records))

    def was_asked(self, question: Position) -> bool:
        """Whether an earlier run has shown a question, and has not just been held before it."""
        return question in self._records or self._past.was_started(question)

    def was_asked_by_other_code(self, question: Position) -> bool:
        """Whether the latest wording of a question that was asked comes from another version of the code."""
        if question in self._records:
            return self._is_of_other_code(question)
        call = self._past.matcher.earlier.get(question)
        return call is not None and not self._past.is_current(call.traits)

    def is_last_without_event(self, wait: Position) -> bool:
        """Whether this is the last wait that earlier runs have begun, and none has recorded its end."""
        return wait in self._last and wait not in self._replayed

    def is_revived(self, wait: Position) -> bool:
        """Whether an earlier run has given this wait up, at an event that this run has skipped."""
        return bool(self._skipped) and not self._history.ahead and event_of(wait) not in self._replayed

    def length_before_deploy(self, wait: Position, length: int) -> int | None:
        """Return the length with which other code has begun a wait. None if it has ended, or belongs to this code."""
        reads = self._history.reads
        # A crash may lose the event that a held run has skipped. The wait has still ended.
        was_skipped = reads.get(_SKIPPED) and reads.get(_CLOSED + encode(wait))
        if event_of(wait) in self._replayed or was_skipped:
            return None
        if wait not in self._records:
            return length  # earlier releases recorded none
        return self._records[wait].length if self._is_of_other_code(wait) else None

    def lane_of(self, wait: Position) -> str:
        """Return the lane in which a missing wait was open."""
        if wait[0] == CALL:
            return self._history.requests[wait[3]].lane
        return self._past.matcher.earlier[wait].traits.lane if wait[0] == Kind.QUESTION else wait[1]

    def _is_open(self, wait: Position) -> bool:
        return event_of(wait) not in self._history.ahead and not self._history.reads.get(_CLOSED + encode(wait))

    def _guess_open(self) -> list[Position]:
        """Return what may be open without a record: a call, or a wait of an earlier release."""
        past = self._past
        calls = past.matcher.earlier
        started = [call for position, call in calls.items() if past.was_started(position)]
        requests = self._history.requests
        # If this code has acted already, an earlier release has let it continue, and an upgrade must not hold it.
        if started and past.is_current(started[-1].traits):
            return []
        if requests and next(reversed(requests.values())).code_version == past.code_version:
            return []
        questions = [position for position in calls if position[0] == Kind.QUESTION]
        if not self._history.events:
            # After a crash only the effect ledger may be left, which lists the open question first.
            questions.sort(key=lambda question: not self._is_answered(question))
        sends = f"{SEND} ", f"{OUTPUT} "
        replies = [(CALL, "", 0, key) for key, request in requests.items() if not request.name.startswith(sends)]
        return list(filter(self._is_open, self._history.sleeps()[-1:] + questions[-1:] + replies[-1:]))

    @property
    def is_unproven(self) -> bool:
        """Whether the run must do nothing new."""
        self._reach_matched()
        return bool(self.missing and self.departure)

    @property
    def has_lost_a_wait(self) -> bool:
        """Whether the code has certainly skipped or moved a wait."""
        return bool(self._skipped or self._displaced)

    def _reach_matched(self) -> None:
        for wait in list(filter(self._is_matched, self.missing)):
            self._reach(wait)

    def _is_matched(self, wait: Position) -> bool:
        """Whether the run has reached a wait that is known by more than its number."""
        if wait[0] == Kind.QUESTION:
            return wait not in self._past.matcher.unmatched
        return wait[0] == CALL and wait in self._past.waits_reached

    def _reach(self, wait: Position) -> None:
        self._has_come_to_last = True
        self.missing.discard(wait)
        if wait[0] == CALL:
            self._lent_texts.clear()  # as `begin` does for other waits
        if self._is_guess:
            self.missing.clear()
        self._settle_if_reached()

    def _settle_if_reached(self) -> None:
        if self.missing:
            return
        for wait, record in self._changes.items():
            self._write(wait, record)
        self._changes.clear()
        self._set_flag(_SKIPPED, is_set=False)

    # --- what this run does -------------------------------------------------------------------------------------------

    def depart(self, how: str) -> None:
        """Note a departure. `how` completes the words "this code"."""
        self.departure = self.departure or how

    def skip(self, event: Position, *, is_overtaken: bool) -> None:
        """Note that the replay has dropped a recorded event. `is_overtaken`: the code has come to a later one."""
        event = self._child_waits.get(event, event)
        if event[0] not in WAIT_KINDS:
            return
        self._set_flag(_CLOSED + encode(event), is_set=True)
        # A step that is added, or has a new key, drops all events behind it, although the code still has their waits.
        if self.missing and is_overtaken:
            self._skipped.add(event)
            self.depart("skips an earlier wait")
            self._set_flag(_SKIPPED, is_set=True)  # after a crash, the event may be gone

    def remove(self, waits: list[Position], step: Position) -> None:
        """Note that the code has come to a step without these waits. A crash may have left one of them looking open."""
        self.removed.add(waits, step)
        for wait in waits:
            self._set_flag(_CLOSED + encode(wait), is_set=True)
            if wait in self.missing:
                self._reach(wait)

    def compare_length(self, wait: Position, length: int, now: int, *, has_expired: bool) -> None:
        """Compare a sleep or a receive with the record that it takes, which is not that of an open wait."""
        recorded = self._records.get(wait)
        for later in self.missing:
            if not _is_same_series(later, wait):
                continue
            is_changed = recorded is not None and recorded.length != length
            if wait in self._skipped or (is_changed and self._has_length(later, length)):
                self._displaced.add(later)
                self.depart("has moved the open wait to the place of an earlier one")
        is_ended_sleep = not wait[3] and wait in self._replayed  # its event may have been dropped
        if (has_expired or is_ended_sleep) and self._may_be_longer(wait, length, now):
            self.depart("takes the expiry of a shorter wait")

    def _has_length(self, wait: Position, length: int) -> bool:
        return wait in self._records and self._records[wait].length == length

    def _may_be_longer(self, wait: Position, length: int, now: int) -> bool:
        if wait in self._records:
            return length > self._records[wait].length
        # Earlier releases recorded only the end of a sleep, and the start of any other wait.
        if wait[3]:
            return self._time_until(wait, now) + length > 0
        return any(0 < self._time_until(later, now) <= length for later in self.missing if _is_same_series(later, wait))

    def _time_until(self, wait: Position, now: int) -> int:
        return (self._history.recorded_time(wait) or now) - now

    def arrive(self, wait: Position, length: int, now: int) -> None:
        """Note that a sleep or a receive has no outcome yet, and so may be one that was open."""
        if wait in self.missing:
            is_known = wait in self._records
            is_same = self._has_length(wait, length) if is_known else length >= self._time_until(wait, now)
            if is_same or wait not in self._displaced:
                self._reach(wait)
        elif self._history.recorded_time(wait) is None:
            # A wait gets a new position if a deploy adds a type to its union, or starts another task first.
            for other in sorted(self.missing):
                is_same_sleep = not (wait[3] or other[3]) and self._has_length(other, length)
                is_same_child = _is_for_child(wait) and wait[3] == other[3]
                if is_same_sleep or is_same_child or _types_of(wait) & _types_of(other):
                    self._set_flag(_CLOSED + encode(other), is_set=True)
                    self._reach(other)
                    break

    def compare_text(self, question: Position, text: bytes, first_text: bytes) -> None:
        """Compare a question with the one whose answer it takes."""
        recorded = self._records.get(question)
        if text != first_text:
            self._lent_texts.add(first_text)
        if text != (first_text if recorded is None else recorded.text):
            self.depart("takes the answer to another question")
            # If the deploy came between two waits, the last one has to serve as the proof.
            self.missing.update(filter(self._is_of_other_code, self._last_ended))
            self._last_ended = []

    def has_lost_answer(self, question: Position, text: bytes, first_text: bytes) -> bool:
        """Whether an earlier question of this run has taken the answer to this one."""
        recorded = self._records.get(question)
        own_text = first_text if recorded is None else recorded.text
        has_own_record = self.was_asked(question) and text == own_text
        return text in self._lent_texts and not has_own_record

    def _is_past_records(self) -> bool:
        """Whether the waits that this run has not begun are removed ones. Dropped events alone do not show that."""
        self._reach_matched()
        return self._has_come_to_last and not (self.missing or self._has_added or self._history.ahead)

    def passes_over(self, wait: Position, *, was_met: bool = False) -> bool:
        """Whether a new wait must take the next number. `was_met`: a timeout of this number has ended in time."""
        if wait in self.removed:
            return True
        history = self._history
        key = _PASSED_OVER + encode(wait)
        if cause := history.reads.get(key):
            # Code that still has the removed wait comes here before that event.
            return _decode_position(cause) not in history.ahead
        # An expiry follows its timeout to a lower number, and leaves the old deadline behind.
        has_expired = wait[0] == LIMIT and wait in self._replayed
        has_ended = was_met or has_expired or history.reads.get(_CLOSED + encode(wait))
        if not has_ended or (wait in self._records and not self._is_of_other_code(wait)):
            return False
        if not (self._is_past_records() and history.at):
            return False
        latest = history.events[history.at - 1].of
        if latest in self._replayed:
            return False
        history.record_read(key, encode(latest))
        return True

    def forget_removed_questions(self) -> None:
        """Keep the answers that the replay has passed over from a new question behind the open waits."""
        unmatched = self._past.matcher.unmatched
        for position in list(filter(self.is_removed_question, unmatched)):
            del unmatched[position]

    def is_removed_question(self, position: Position) -> bool:
        """Whether an unmatched record is a question of other code, which this code has left behind."""
        if position[0] != Kind.QUESTION or not self._history.reads.get(_CLOSED + encode(position)):
            return False
        if position in self.removed:
            return True
        calls = self._past.matcher.earlier
        traits = calls[position].traits
        # The traits name the code that first asked at this position. A rolled-back deploy may have asked again.
        was_asked_by_other_code = position in self._records and self._is_of_other_code(position)
        if self._past.is_current(traits) and not was_asked_by_other_code:
            return False
        latest = self._latest_question
        is_behind = latest is not None and calls[latest].traits.lane == traits.lane and latest[2] > position[2]
        return self._is_past_records() or (is_behind and not self.missing)

    def begin(self, wait: Position, *, length: int = 0, text: bytes = b"") -> None:
        """Record a wait that may proceed."""
        if wait[0] == Kind.QUESTION:
            self._reach_matched()
            if wait in self._past.matcher.earlier:
                self._latest_question = wait
        elif _is_for_child(wait):
            self._child_waits[event_of(wait)] = wait
        record = _Record(self._past.code_version, length, text)
        earlier = self._records.get(wait)
        if wait in self._last:
            self._has_come_to_last = True
            self._last_ended = []
        if not (self.missing or self._history.ahead):
            if not self._is_answered(wait):
                self._lent_texts.clear()  # behind the open waits, an old text is a new question
            self._set_flag(_CLOSED + encode(wait), is_set=False)
        if earlier is not None:
            is_edited = self._is_of_other_code(wait) and (earlier.length, earlier.text) != (length, text)
            if not is_edited:
                return
        if self.missing:
            self._changes[wait] = record
        else:
            self._write(wait, record)

    def is_unneeded_answer(self, position: Position) -> bool:
        """Whether an unmatched record is an answer without which this run has reached its open waits."""
        is_answer = position[0] == Kind.QUESTION and self._is_answered(position)
        has_reached_open_waits = self._has_come_to_last and not self.missing
        return is_answer and (has_reached_open_waits or position in self.removed)

    def _is_answered(self, wait: Position) -> bool:
        matcher = self._past.matcher
        return wait in matcher.earlier and matcher.has_ended(matcher.earlier[wait])

    def give_up(self, event: Position) -> None:
        """Note that the function has stopped waiting, as for the loser of a race."""
        wait = self._child_waits.get(event, event)
        if wait not in self.missing:
            self._set_flag(_CLOSED + encode(wait), is_set=True)

    def add_call(self) -> None:
        """Note that the run does something new, without having departed."""
        self._has_added = True
        if not self._history.ahead:
            # The deploy has removed the open waits. If one comes after all, `begin` opens it again.
            for wait in sorted(self.missing):
                self._set_flag(_CLOSED + encode(wait), is_set=True)
                self._reach(wait)

    def forget_held_calls(self) -> None:
        """Drop the calls that a held run has only wanted. To ``ctx.patched`` they would look like passed lines."""

        def is_held(call: RecordedCall) -> bool:
            is_known = call.position in self._past.matcher.earlier or call.traits.former_position is not None
            return not (is_known or call.traits.repeatable)

        if not self._has_added:
            self._history.forget_calls(is_held)

    def _write(self, wait: Position, record: _Record) -> None:
        self._records[wait] = record
        self._history.replace_read(_BEGUN + encode(wait), encode(record))

    def _set_flag(self, key: bytes, *, is_set: bool) -> None:
        if bool(self._history.reads.get(key)) != is_set:
            self._history.replace_read(key, b"1" if is_set else b"")


def event_of(wait: Position) -> Position:
    """Return the position of the event with which a wait ends."""
    return (CALL, "", 0, intent_digest(encode(wait))) if _is_for_child(wait) else wait


def _types_of(wait: Position) -> set[bytes]:
    """Return the names of the classes that a ``receive`` takes. Any other wait has none."""
    return set(wait[3].removeprefix(_RECEIVE).split(b" | ")) if wait[3].startswith(_RECEIVE) else set()


def _is_for_child(wait: Position) -> bool:
    return wait[0] == "sleep" and bool(wait[3]) and not wait[3].startswith(_RECEIVE)


def _is_same_series(one: Position, other: Position) -> bool:
    """Whether two waits differ only in their numbers."""
    return one[:2] == other[:2] and one[3] == other[3]
