"""The history record of a turn, and the test for whether a rollback has undone it. No I/O."""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from protocol.calls import ANSWER_TYPE, CALL, LOOK_TYPE, decode_answer, decode_note
from protocol.envelope import Envelope
from protocol.epochs.course import IN_DOUBT, Course, course_in, without_course
from protocol.epochs.journal import RECEIVE, ROUND, FinishedStep
from protocol.headers import LABEL

COMMITTED: Final = "committed"
WAITING: Final = "waiting"
RUNNING: Final = "running"
NOTES: Final = frozenset({WAITING, RUNNING})
"""Outcomes of *notes*: progress records that show an unfinished turn in the task list. `WAITING` needs input."""
RETRIED: Final = "retried"
DROPPED: Final = "dropped"
"""Outcomes that record an operator's decision about a failed message, rather than a turn."""
UNDONE: Final = "undone"
REDONE: Final = "redone"
"""Outcomes that record an undo or redo of a message's turns."""
FILES: Final = "files"
"""The outcome of a record that says which files of a workspace were replaced or left alone. It changes no state.

With steps, it adds skipped questions to the record of a turn. Released readers ignore no other outcome in their counts.
"""
SKIPPED: Final = "skipped"
"""The state of a question that an earlier run of a turn has asked, and that its last run has not reached."""
FORGOTTEN: Final = "forgotten"
"""The outcome of a tombstone, which marks all earlier records of its agent for deletion."""
QUEUED: Final = "queued: "
"""Begins the reason of a message that cannot start, because another one blocks its agent."""
SAGA: Final = "saga"
"""The kind of a `Step` that shows a saga's compensation. Its name lists the actions, and its reason says why."""
COMPENSATING: Final = "compensating"
COMPENSATED: Final = "compensated"
"""Its states. If a compensation is refused, it is ``failed``, and lists the actions that still stand."""
TAG: Final = 40
"""Distinct from all other turn log tags, so a `Turn` can be logged without a wrapper."""

CALLED_AGAIN: Final = " (a regenerated reply calls it again)"
"""Shown after the error of a step with `Step.no_effect`."""

Links: TypeAlias = dict[int, tuple[int, int]]
"""Incarnation -> the incarnation and the epoch that it began from; (0, 0): from the start."""


class Step(msgspec.Struct, array_like=True, gc=False):
    """A step, a question or a call. Append-only."""

    kind: str
    name: str
    ordinal: int
    state: str
    began: int
    """Nanoseconds since 1970; 0: not known."""
    ended: int
    arguments: str
    """Formatted for display."""
    result: bytes
    reason: str
    """Why it has failed. If it is done: notes (`protocol.epochs.journal.note_in`)."""
    target: str = ""
    request: bytes = b""
    """The id of a call's message."""
    attempt: int = 1
    """Used only in records without a `course`."""
    failed_with: str = ""
    """The error of the attempt before."""
    course: Course | None = None
    """None: it is a call, or this was not recorded."""
    no_effect: bool | None = None
    """Whether the function declares that this error means that nothing was done. None below data format 8."""

    @property
    def had_no_effect(self) -> bool:
        """`no_effect`, also for an old record, which has it only at the end of its reason."""
        if self.no_effect is None:
            return self.state == "failed" and self.reason.endswith(CALLED_AGAIN)
        return self.no_effect

    @property
    def in_doubt(self) -> bool:
        """Whether it may have happened, and has no result."""
        return self.course is not None and self.course.how == IN_DOUBT


class Turn(msgspec.Struct, array_like=True, tag=TAG, gc=False):
    """One record. Append-only."""

    number: int
    """End time in microseconds since 1970, increased if necessary to be strictly monotonic per participant."""
    took: int
    """Nanoseconds."""
    incarnation: int
    after: int
    """The newest epoch that does not have the turn."""
    message: Envelope
    outcome: str
    reason: str
    attempt: int
    fields: list[str] | None = None
    """The state fields that changed. Known only with a turn log."""
    steps: list[Step] = []
    sends: list[Envelope] = []
    timers: list[tuple[int, Envelope]] = []
    """Each with its delay in nanoseconds."""
    outputs: list[tuple[bytes, str, bytes]] = []
    """Id, sink and payload."""
    left_out: int = 0
    """Steps, sends, timers and outputs that the record had no room for."""
    by: str = ""
    """Who has decided on the outcome."""
    first_name: str = ""
    """The agent's original name, if a restore renamed it."""
    parked: bool = False
    """It is open, and waits for a decision."""
    status: str = ""
    """In a note: the status that a workflow has just set."""
    substate: str = ""
    """One of `protocol.substates`, if its outcome does not imply it. Data formats before 8 lack it."""
    is_blocked: bool = False
    """Only in a live note: its agent handles no messages, and `reason` says why."""

    @property
    def began(self) -> int:
        """When its last attempt began, or an earlier one of its steps. Nanoseconds since 1970."""
        return min([self.number * 1000 - self.took, *(step.began for step in self.steps if step.began)])

    @property
    def order(self) -> tuple[int, int, int]:
        """Grows with each turn of one agent, whatever the clocks of its hosts say."""
        return self.incarnation, self.after, self.number


encode_turn: Final = msgspec.msgpack.Encoder().encode
decode_turn: Final = msgspec.msgpack.Decoder(Turn).decode
decode_turns: Final = msgspec.msgpack.Decoder(list[Turn]).decode


def step_of(entry: FinishedStep, answered: Mapping[bytes, int]) -> Step:
    """An entry of a turn's journal. `answered` has the time at which each request got its answer."""
    kind = entry.kind
    name = entry.name
    ordinal = entry.ordinal
    state = entry.state
    if kind != CALL:
        kind = kind.removeprefix(ROUND)
        step = Step(kind, name, ordinal, state, entry.began, entry.ended, entry.shown, b"", entry.reason)
        step.course = entry.course
        if state == "done":
            step.result, step.reason = entry.result, entry.reason and without_course(entry.reason)
            step.course = entry.course or course_in(entry.reason)
        return step
    note = decode_note(entry.result)
    answer = note.answer
    ended = answered.get(entry.key, 0)
    result, reason = (b"", "") if answer is None else (answer.value, answer.reason or (answer.error and answer.type))
    result = b"" if name == LOOK_TYPE else result  # it may hold another agent's state
    reason = note.sentence or reason or ""
    state = "failed" if reason else state
    return Step(kind, name, ordinal, state, note.since, ended, "", result, reason, note.target, entry.key)


def merge_step(before: Step | None, now: Step) -> Step:
    """Merge a step's earlier record with its latest state."""
    if before is None:
        return now
    course = now.course or before.course
    ran_again = course is not None and (before.course is None or course.runs > before.course.runs)
    raised = before.reason if before.state in {"failed", "open"} and now.kind not in {CALL, SAGA} else ""
    failed_with = raised if raised and (ran_again or raised != now.reason) else before.failed_with
    return replace(now, began=before.began or now.began, failed_with=failed_with, course=course)


def open_receives(types: Iterable[str]) -> list[Step]:
    """The steps that show for which message types a workflow waits."""
    return [Step(RECEIVE, name, 0, "open", 0, 0, "", b"", "") for name in dict.fromkeys(types)]


def note_of(turn: Turn, outcome: str, number: int, steps: list[Step]) -> Turn:
    """A note of an open turn. Of its message it keeps only what the list of tasks shows."""
    labels = tuple(header for header in turn.message.headers if header[0].startswith(LABEL))
    message = replace(turn.message, body=encode_turn(None), headers=labels)
    took = max(0, number * 1000 - turn.began)
    return replace(turn, number=number, took=took, message=message, outcome=outcome, steps=steps)


def blocked_by_stop(agent: str) -> str:
    """Return the reason for the ``open`` record of a message whose agent has stopped."""
    return f"{QUEUED}{agent} has stopped; `cleancut status` shows the cause and the remedy"


def blocked_by_parking(agent: str) -> str:
    """Like `blocked_by_stop`, for a message behind a parked turn."""
    return f"{QUEUED}{agent} has a parked turn; `cleancut steps list --in-doubt` shows the step that needs a decision"


def blocked_by_hold(agent: str, until: str) -> str:
    """Like `blocked_by_stop`, for a message behind one that holds its agent."""
    return f"{QUEUED}{agent} is held until {until}; `cleancut status` shows the cause"


def as_note(turn: Turn) -> Turn:
    """Convert an ``open`` record to a note, numbered by the turn's start time so that the number is stable."""
    open_steps = (step for step in turn.steps if step.state == "open")
    needed = [step for step in open_steps if step.kind in {"question", RECEIVE} or step.in_doubt]
    return note_of(turn, WAITING if needed or turn.parked else RUNNING, turn.number - turn.took // 1000, needed[:1])


def mapped(turn: Turn, value: Callable[[bytes], bytes], text: Callable[[str], str]) -> Turn:
    """A record in which each encoded value, and each text that may quote one, has gone through a function."""

    def message(envelope: Envelope) -> Envelope:
        if envelope.type != ANSWER_TYPE:
            headers = tuple(
                (name, content if name.startswith(LABEL) else text(content)) for name, content in envelope.headers
            )
            return replace(envelope, body=value(envelope.body), headers=headers)
        answer = decode_answer(envelope.body)
        kept = replace(answer, value=answer.value and value(answer.value), error=b"")
        return replace(envelope, body=encode_turn(kept))

    def step(entry: Step) -> Step:
        reason = entry.reason if entry.state == "done" and entry.kind != CALL else entry.reason and text(entry.reason)
        result = entry.result and value(entry.result)
        arguments = entry.arguments and text(entry.arguments)
        failed_with = entry.failed_with and text(entry.failed_with)
        return replace(entry, arguments=arguments, result=result, reason=reason, failed_with=failed_with)

    return replace(
        turn,
        message=message(turn.message),
        reason=turn.reason and text(turn.reason),
        status=turn.status and text(turn.status),
        steps=list(map(step, turn.steps)),
        sends=list(map(message, turn.sends)),
        timers=[(delay, message(timer)) for delay, timer in turn.timers],
        outputs=[(identity, sink, value(payload)) for identity, sink, payload in turn.outputs],
    )


def without_type(result: object) -> object:
    """A step's decoded result. That of a step without an annotation is recorded together with its type."""
    if isinstance(result, dict) and list(result) == ["__result_type__", "__value__"]:
        return result["__value__"]
    return result


def left_out(value: bytes) -> bytes:
    """Return the placeholder for an omitted value."""
    return encode_turn({"left_out_bytes": len(value)})


class NewestEpoch(NamedTuple):
    """The epoch to which a crash would take a cluster without turn logs. `incarnation` is the current one."""

    incarnation: int
    number: int
    started_at: int
    """Nanoseconds since 1970."""


class Lineage:
    """The lineage of the newest incarnation: its ancestors, each with the epoch that was restored from it."""

    def __init__(self, links: Iterable[Links]) -> None:
        known = {incarnation: base for mapping in links for incarnation, base in mapping.items()}
        self.newest = self._oldest = max(known, default=0)
        self._until: dict[int, int] = {}
        while self._oldest in known and known[self._oldest][0] < self._oldest:
            self._oldest, epoch = known[self._oldest]
            self._until[self._oldest] = epoch

    def undone(self, turn: Turn) -> bool:
        """Whether a rollback has gone back to before this turn."""
        return self.has_undone(turn.incarnation, turn.after)

    def has_undone(self, incarnation: int, after: int) -> bool:
        """Whether a rollback has undone the turns of this incarnation after epoch `after`."""
        return self._oldest <= incarnation < self.newest and self._until.get(incarnation, 0) <= after
