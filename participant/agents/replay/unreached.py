"""Finds the records that a run must still reach. No I/O.

This module gathers the facts about each unreached record. `participant.agents.replay.binding` decides.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Protocol

import msgspec

from participant.agents.mailbox.cancelling import is_undoing
from participant.agents.replay.binding import Facts, Moment, Sort, binds
from participant.agents.replay.history import Standing, is_about
from participant.agents.steps.comparison import differs_only_in_name, match_of
from participant.agents.steps.identity import Match
from participant.effects.entries import Kind
from protocol.calls import CALL, decode_note
from protocol.epochs.journal import OUTPUT, SEND

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from participant.agents.replay.earlier import EarlierRuns
    from participant.agents.replay.history import RecordedCall, RecordedRequest, RecordedTimeout, ReplayHistory, Traits
    from participant.agents.steps.matching import Matcher
    from participant.agents.steps.rules import Call
    from protocol.epochs.journal import FinishedStep, Position


class Past(Protocol):
    """What the earlier runs of a turn have recorded, compared with this run. `RunRecords` documents it."""

    exist: bool
    history_digest: int
    earlier: EarlierRuns
    history: ReplayHistory
    matcher: Matcher
    called_anew: frozenset[str]
    waits_reached: set[Position]

    @property
    def journal(self) -> Mapping[Position, FinishedStep]: ...

    @property
    def code_version(self) -> int: ...

    @property
    def has_other_code(self) -> bool: ...

    def is_current(self, traits: Traits) -> bool: ...

    def is_harmless(self, record: RecordedCall) -> bool: ...

    def is_behind(self, calls_started: int) -> bool: ...

    def was_started(self, position: Position) -> bool: ...

    def has_succeeded(self, position: Position) -> bool: ...

    def has_same_input(self, traits: Traits | RecordedRequest) -> bool: ...

    def follows_unseen_error(self, traits: Traits | RecordedRequest) -> bool: ...

    def unreached_requests(self) -> Iterator[tuple[bytes, RecordedRequest]]: ...


class Situation(msgspec.Struct, frozen=True):
    """What the table needs to know about the run that asks."""

    is_cancelled: bool
    is_automatic_retry: bool


class Unreached:
    """Answers for one run. The answers change as the run reaches its records."""

    def __init__(self, past: Past, situation: Callable[[], Situation]) -> None:
        self.past = past
        self._situation = situation
        self.expired: dict[Position, float] = {}
        """The timeouts that have expired in this run, with their durations. The replay machine adds them."""

    def steps(self, moment: Moment, new_step: Call | None = None) -> Iterator[RecordedCall]:
        """Yield the steps and questions that bind the run at this moment, in their recorded order."""
        situation = self._situation()
        for record in self.past.matcher.unmatched.values():
            if self._step_binds(moment, record, situation, new_step):
                yield record

    def undoing_steps(self, moment: Moment) -> Iterator[RecordedCall]:
        """Yield those of `steps` that a failed attempt has taken in its cleanup, or as a compensation."""
        for record in self.steps(moment):
            if record.traits.failed_attempts != self.past.history.failures and self._has_undone(record.traits.lane):
                yield record

    def undoing_requests(self, moment: Moment, *, undoes: bool) -> Iterator[RecordedRequest]:
        """Yield the calls that bind even an operator's retry, because they undo, or the new side effect `undoes`."""
        if self.past.history.standing is not Standing.OWN:
            return
        situation = Situation(self._situation().is_cancelled, is_automatic_retry=True)
        for request_id, request in self.past.unreached_requests():
            if (undoes or is_undoing(request.lane)) and self._request_binds(moment, request_id, situation):
                yield request

    def requests(self, moment: Moment) -> Iterator[RecordedRequest]:
        """Yield the calls and sends that bind the run at this moment, oldest first."""
        situation = self._situation()
        for request_id, request in self.past.unreached_requests():
            if self._request_binds(moment, request_id, situation):
                yield request

    def exist(self, moment: Moment) -> bool:
        """Whether any record binds the run at this moment."""
        return any(self.steps(moment)) or any(self.requests(moment))

    def includes(self, moment: Moment, position: Position) -> bool:
        """Whether the record at this position binds the run at this moment."""
        past = self.past
        if position[0] == CALL:
            is_unreached = position[3] in past.history.requests and position not in past.waits_reached
            return is_unreached and self._request_binds(moment, position[3], self._situation())
        record = past.matcher.unmatched.get(position)
        return record is not None and self._step_binds(moment, record, self._situation(), None)

    def are_inside(self, timeout: Position, seconds: float) -> bool:
        """Whether the run has yet to reach a call that an earlier run made inside this timeout."""
        inside = reversed(self._inside_timeouts.get(timeout, ()))
        calls = (position for position, recorded in inside if is_about(seconds, recorded))
        return any(self.includes(Moment.ENCLOSING_TIMEOUT, position) for position in calls)

    def precede_cancellation(self) -> bool:
        """Whether the run must replay further before its handler may be cancelled."""
        return self.exist(Moment.CANCELLATION) or bool(self.unseen_outcomes())

    def unseen_outcomes(self) -> set[Position]:
        """Return the finished calls whose outcomes this run has not received."""
        history = self.past.history
        ended = self.past.earlier.ended
        unseen = ended and ended.difference(event.of for event in history.events[: history.at])
        return unseen and {position for position in unseen if not self._may_be_removed(position)}

    def _may_be_removed(self, position: Position) -> bool:
        """Whether a ``repeatable`` step was replaced, or an edit may have removed it, as a script allows."""
        past = self.past
        record = past.matcher.earlier.get(position)
        if record is None or not record.traits.repeatable:
            return False
        if past.history.is_outdated(position):
            return True
        if past.history.script_origin is None:
            return False
        return past.is_harmless(record) and past.has_other_code

    def _step_binds(self, moment: Moment, record: RecordedCall, situation: Situation, new_step: Call | None) -> bool:
        past = self.past
        position = record.position
        traits = record.traits
        if self._may_be_removed(position):
            return False
        has_new_name = new_step is not None and differs_only_in_name(record, new_step)
        facts: Facts = {
            "failed_attempt": traits.failed_attempts != past.history.failures,
            "edited": has_new_name or not past.is_current(traits),
            "cancelled": situation.is_cancelled and not self._has_undone(traits.lane),
            "automatic_retry": situation.is_automatic_retry,
            # The input also differs while this run has yet to get a reply. A similar record may then be this very call.
            "same_input": past.has_same_input(traits) or _resembles(record, new_step),
            "follows_error": past.follows_unseen_error(traits),
            "timed_out": any(map(self._has_expired, traits.timeouts)),
            "started": past.was_started(position),
            "claimed": position in past.earlier.tokens,
            "succeeded": past.has_succeeded(position),
            "has_failed": position in past.earlier.failed,
        }
        return binds(moment, self._sort_of(record), facts)

    def _sort_of(self, record: RecordedCall) -> Sort:
        if record.position[0] != Kind.STEP:
            return Sort.QUESTION
        is_harmless = record.traits.repeatable or self.past.is_harmless(record)
        return Sort.HARMLESS_STEP if is_harmless else Sort.SIDE_EFFECT

    def _request_binds(self, moment: Moment, request_id: bytes, situation: Situation) -> bool:
        past = self.past
        request = past.history.requests[request_id]
        sort = Sort.SEND if request.name.startswith((f"{SEND} ", f"{OUTPUT} ")) else Sort.CALL
        entry = past.journal.get((CALL, request.name, 0, request_id)) if sort is Sort.CALL else None
        facts: Facts = {
            "edited": request.code_version != past.code_version,
            "cancelled": situation.is_cancelled and not self._has_undone(request.lane),
            "automatic_retry": situation.is_automatic_retry,
            "same_input": past.has_same_input(request),
            "follows_error": past.follows_unseen_error(request),
            "may_have_acted": request.name not in past.called_anew and _may_have_acted(entry),
            "in_journal": entry is not None,
        }
        return binds(moment, sort, facts)

    def _has_undone(self, lane: str) -> bool:
        """Whether a lane's records may be refunds. A cancellation does not explain why a run leaves those out."""
        return is_undoing(lane) and self.past.history.standing is Standing.OWN

    def _has_expired(self, timeout: RecordedTimeout) -> bool:
        seconds = self.expired.get(timeout.position)
        return seconds is not None and is_about(seconds, timeout.seconds)

    @cached_property
    def _inside_timeouts(self) -> dict[Position, list[tuple[Position, float]]]:
        """By timeout: the calls that earlier runs made inside it, each with the timeout's duration at that time."""
        calls = [(position, record.traits.timeouts) for position, record in self.past.matcher.earlier.items()]
        calls += [((CALL, "", 0, key), request.timeouts) for key, request in self.past.unreached_requests()]
        inside: dict[Position, list[tuple[Position, float]]] = {}
        for position, timeouts in calls:
            for timeout in timeouts:
                inside.setdefault(timeout.position, []).append((position, timeout.seconds))
        return inside


def _resembles(record: RecordedCall, call: Call | None) -> bool:
    if call is None or record.position[1] != call.name or not record.traits.identity:
        return False
    return match_of(record, call) is not Match.DIFFERENT


def _may_have_acted(entry: FinishedStep | None) -> bool:
    if entry is None:
        return True  # a rollback removes the entry, but not what the other agent's steps have done
    note = decode_note(entry.result)
    if note.read:
        return False
    return note.answer is None or (bool(note.answer.value) and not note.answer.read)
