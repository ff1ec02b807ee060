"""Decides which errors a workflow must see again in every run. No I/O.

A retry normally repeats the call that has failed. But a saga that has cancelled its car must not then get its flight.

Rules:
    * An *action* is a step that is not repeatable, a send, an output, a call, or a child's start or cancellation.
    * An error or an expired ``asyncio.timeout`` is *final* once an action has followed it. The replay history says so
      before that action takes effect.
    * The function's own error cannot be replayed, and a deploy may fix it. If an action starts while it is being
      handled, the retry needs a confirmation all the same.
    * An error needs a moment to leave a ``gather``. What the other branches start in that moment is no reaction to it.
    * A step's error is *unnoticed* if it has waited in a failed asyncio task during all later actions. If the workflow
      fails with it, it is retried under `participant.agents.workflows.retry_check`.
    * Only an operator's confirmation reopens any other final error, and only if the workflow has failed with it.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from participant.agents.replay.history import LIMIT, ReplayHistory
from participant.agents.steps.failed_steps import next_round
from participant.effects.entries import took_effect
from protocol.calls import CALL, encode
from protocol.epochs.journal import FAILURE, FinishedStep, Position, with_call_note

FAILURE_POSITION: Final[Position] = (FAILURE, "", 0, b"")
_KEY_PREFIX: Final = b"cleancut final error\0"
_NOTICED: Final = b"final"
_UNNOTICED: Final = b"unnoticed"
_ACTIONS_NAMED_MAX: Final = 5


class LastFailure(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a workflow's journal keeps of its last failed attempt."""

    progress: int = 0
    """The most results that a failed attempt has received."""
    final: tuple[Position, ...] = ()
    """The final errors with which it has failed."""
    actions: str = ""
    """What it has done after them, or after an error of its own. If there is any, a retry needs a confirmation."""
    number: int = 0
    """How many attempts had failed before."""
    is_confirmed: bool = False
    own_error: str = ""
    """Describes the error, if it is the function's own and has `actions`. No run starts before a confirmation."""

    def to_entry(self, turn_id: bytes) -> FinishedStep:
        """Build its entry in the journal."""
        return FinishedStep(turn_id, FAILURE, "", 0, "done", encode(self), "", b"", "")


def last_failure(journal: Iterable[FinishedStep]) -> LastFailure:
    """Read the entry, if the journal has one."""
    for entry in journal:
        if entry.kind == FAILURE:
            return msgspec.msgpack.decode(entry.result, type=LastFailure)
    return LastFailure()


def confirmed(steps: tuple[FinishedStep, ...]) -> tuple[FinishedStep, ...]:
    """Return a dead letter's journal, changed so that its retry repeats the calls whose errors were final."""
    failure = last_failure(steps)
    if failure.is_confirmed or not failure.actions:
        return steps
    journal = {entry.position: entry for entry in steps}
    for entry in steps:
        if entry.kind == CALL and (CALL, "", 0, entry.key) in failure.final:
            journal[entry.position] = with_call_note(entry, error="", sentence="", entries=0, since=0)
        elif entry.position in failure.final and not took_effect(entry):
            next_round(journal, entry)
    journal[FAILURE_POSITION] = replace(failure, is_confirmed=True).to_entry(steps[0].message_id)
    return tuple(journal.values())


class _Action(NamedTuple):
    description: str
    events_seen: int
    is_in_branch: bool


class FinalErrors:
    """The final errors of one run.

    Args:
        history: The run's replay history.
        raised: The growing list of the errors that its calls have raised.
        is_unretrieved: Whether an error has ended an asyncio task, whose outcome nothing has read yet.
    """

    def __init__(
        self,
        history: ReplayHistory,
        raised: Sequence[tuple[Exception, Position]],
        is_unretrieved: Callable[[Position], bool],
    ) -> None:
        self._history = history
        self._raised = raised
        self._is_unretrieved = is_unretrieved
        self._unnoticed: deque[Position] = deque()
        self._errors_seen = 0
        self._events_seen = 0
        self._actions: list[_Action] = []
        """Those since the first error."""
        self._first_action: dict[Position, int] = {}
        """For each error, the index of the action that followed it."""
        self._handled: dict[int, tuple[BaseException, int]] = {}
        """By their ids, the exceptions in whose ``except`` or ``finally`` an action began, each with its index."""
        self._outer_exception = sys.exception()
        """Set if the event loop itself runs in an ``except`` block."""
        self.action_count = 0

    def __contains__(self, position: object) -> bool:
        return bool(self._history.reads.get(_key(position)))

    def note_action(self, description: str, *, is_in_branch: bool = False) -> None:
        """Make all errors so far final. `is_in_branch`: it is a step or call of a task that the function started."""
        history = self._history
        errors = [position for _, position in self._raised[self._errors_seen :]]
        errors += (event.of for event in history.events[self._events_seen : history.at] if event.of[0] == LIMIT)
        self._errors_seen = len(self._raised)
        self._events_seen = history.at
        self.action_count += 1
        for position in errors:
            self._first_action.setdefault(position, len(self._actions))
            if self._is_unretrieved(position):
                self._unnoticed.append(position)
                self._mark(position, _UNNOTICED)
            else:
                self._mark(position, _NOTICED)
        # Looking at all of them would take quadratic time. The retry's check catches any that this misses.
        while self._unnoticed and not self._is_unretrieved(self._unnoticed[0]):
            self._mark(self._unnoticed.popleft(), _NOTICED)
        exception = sys.exception()
        if isinstance(exception, Exception) and exception is not self._outer_exception:
            self._handled.setdefault(id(exception), (exception, len(self._actions)))
        if self._first_action or self._handled:
            self._actions.append(_Action(description, history.at, is_in_branch))

    def _mark(self, position: Position, mark: bytes) -> None:
        if self._history.reads.get(_key(position)) not in {mark, _NOTICED}:
            self._history.replace_read(_key(position), mark)

    def are_unnoticed(self, errors: Iterable[Position]) -> bool:
        """Whether no run has retrieved any of these errors before an action."""
        reads = self._history.reads
        return all(position in self._first_action and reads[_key(position)] == _UNNOTICED for position in errors)

    def seen(self) -> list[Position]:
        """Return the final errors that this run has acted on."""
        return [position for position in self._first_action if position in self]

    def among(self, fatal: Iterable[Position]) -> list[Position]:
        """Return which of the errors that have ended the attempt are final."""
        final = []
        for position in sorted(fatal):
            if self._was_only_overtaken(position):
                self.reopen(position)
            elif position in self:
                final.append(position)
        return final

    def _was_only_overtaken(self, position: Position) -> bool:
        """Whether only other branches have acted since an error, and the function has waited for none of them."""
        if position not in self._first_action:
            return False
        later = self._actions[self._first_action[position] :]
        return all(action.is_in_branch and action.events_seen == self._history.at for action in later)

    def reopen(self, position: Position) -> None:
        """Let a retry repeat the call at this position."""
        self._history.replace_read(_key(position), b"")

    def actions_after(self, errors: Collection[Position]) -> str:
        """Describe what this run has done since the first of these errors."""
        first = min(self._first_action.get(position, len(self._actions)) for position in errors)
        return self._describe_from(first)

    def actions_after_own(self, is_fatal: Callable[[BaseException], bool]) -> str:
        """Describe what this run has done since it began to handle the exception that ends it, or return ""."""
        indexes = (index for exception, index in self._handled.values() if is_fatal(exception))
        return self._describe_from(min(indexes, default=len(self._actions)))

    def _describe_from(self, first: int) -> str:
        names = [action.description for action in self._actions[first:]]
        if len(names) > _ACTIONS_NAMED_MAX:
            names[_ACTIONS_NAMED_MAX:] = [f"and {len(names) - _ACTIONS_NAMED_MAX} more"]
        return ", ".join(names)


def _key(position: object) -> bytes:
    return _KEY_PREFIX + encode(position)
