"""What the history keeps of a turn, and how one tells that a rollback has undone it. Pure."""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Callable, Iterable, Mapping
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from protocol.calls import ANSWER_TYPE, CALL, LOOK_TYPE, decode_answer, decode_note
from protocol.envelope import Envelope
from protocol.epochs.course import IN_DOUBT, Course, course_in, without_course
from protocol.epochs.journal import ROUND, FinishedStep
from protocol.headers import LABEL

COMMITTED: Final = "committed"
WAITING: Final = "waiting"
RUNNING: Final = "running"
NOTES: Final = frozenset({WAITING, RUNNING})
"""The outcomes of *notes*, which tell the list of tasks of a turn that has not ended: it waits for a person, or it does not."""
RETRIED: Final = "retried"
DROPPED: Final = "dropped"
"""Outcomes of records that are no turns: somebody has decided about a message that had failed."""
UNDONE: Final = "undone"
REDONE: Final = "redone"
"""Outcomes of records that are no turns either: an undo has taken the message's turns back, or a redo has returned them."""
FILES: Final = "files"
"""The outcome of a record that says which files of a workspace were replaced or left alone. It changes no state."""
FORGOTTEN: Final = "forgotten"
"""The outcome of a tombstone: a record which says that all earlier ones of its agent are to go."""
TAG: Final = 40
"""No record of the log of turns has this tag, so a `Turn` lies there as it is."""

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
    """For people."""
    result: bytes
    reason: str
    """Why it has failed. If it is done: notes (`protocol.epochs.journal.note_in`)."""
    target: str = ""
    request: bytes = b""
    """The id of a call's message."""
    attempt: int = 1
    """Only of records without a `course`."""
    failed_with: str = ""
    """The error of the attempt before."""
    course: Course | None = None
    """None: it is a call, or this was not recorded."""

    @property
    def in_doubt(self) -> bool:
        """Whether it may have happened, and has no result."""
        return self.course is not None and self.course.how == IN_DOUBT


class Turn(msgspec.Struct, array_like=True, tag=TAG, gc=False):
    """One record. Append-only."""

    number: int
    """Its end in microseconds since 1970, raised if need be to be above that of the participant's record before."""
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
    """That have changed. Only a log of turns finds that out."""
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
    """Of its agent, if a restore has renamed that."""
    parked: bool = False
    """It is open, and waits for a decision."""

    @property
    def began(self) -> int:
        """When its last attempt began, or an earlier one of its steps. Nanoseconds since 1970."""
        return min([self.number * 1000 - self.took, *(each.began for each in self.steps if each.began)])

    @property
    def order(self) -> tuple[int, int, int]:
        """Grows with each turn of one agent, whatever the clocks of its hosts say."""
        return self.incarnation, self.after, self.number


encode_turn: Final = msgspec.msgpack.Encoder().encode
decode_turn: Final = msgspec.msgpack.Decoder(Turn).decode
decode_turns: Final = msgspec.msgpack.Decoder(list[Turn]).decode


def step_of(entry: FinishedStep, answered: Mapping[bytes, int]) -> Step:
    """An entry of a turn's journal. `answered` has the time at which each request got its answer."""
    kind, name, ordinal, state = entry.kind, entry.name, entry.ordinal, entry.state
    if kind != CALL:
        kind = kind.removeprefix(ROUND)
        step = Step(kind, name, ordinal, state, entry.began, entry.ended, entry.shown, b"", entry.reason)
        step.course = entry.course
        if state == "done":
            step.result, step.reason = entry.result, entry.reason and without_course(entry.reason)
            step.course = entry.course or course_in(entry.reason)
        return step
    note = decode_note(entry.result)
    answer, ended = note.answer, answered.get(entry.key, 0)
    result, reason = (b"", "") if answer is None else (answer.value, answer.reason or (answer.error and answer.type))
    result = b"" if name == LOOK_TYPE else result  # it may hold another agent's state
    reason = note.sentence or reason or ""
    state = "failed" if reason else state
    return Step(kind, name, ordinal, state, note.since, ended, "", result, reason, note.target, entry.key)


def followed(before: Step | None, now: Step) -> Step:
    """One step, from what was known of it and what has become of it since."""
    if before is None:
        return now
    course = now.course or before.course
    ran_again = course is not None and (before.course is None or course.runs > before.course.runs)
    raised = before.reason if before.state in {"failed", "open"} and now.kind != CALL else ""
    failed_with = raised if raised and (ran_again or raised != now.reason) else before.failed_with
    return replace(now, began=before.began or now.began, failed_with=failed_with, course=course)


def note_of(turn: Turn, outcome: str, number: int, steps: list[Step]) -> Turn:
    """A note of an open turn. Of its message it keeps only what the list of tasks shows."""
    labels = tuple(each for each in turn.message.headers if each[0].startswith(LABEL))
    message = replace(turn.message, body=encode_turn(None), headers=labels)
    took = max(0, number * 1000 - turn.began)
    return replace(turn, number=number, took=took, message=message, outcome=outcome, steps=steps)


def as_note(turn: Turn) -> Turn:
    """The note for a record with the outcome ``open``. It has the time of its beginning, which stays the same."""
    needed = [x for x in turn.steps if x.state == "open" and (x.kind == "question" or x.in_doubt)]
    return note_of(turn, WAITING if needed or turn.parked else RUNNING, turn.number - turn.took // 1000, needed[:1])


def mapped(turn: Turn, value: Callable[[bytes], bytes], text: Callable[[str], str]) -> Turn:
    """A record in which each encoded value, and each text that may quote one, has gone through a function."""

    def message(envelope: Envelope) -> Envelope:
        if envelope.type != ANSWER_TYPE:
            headers = tuple((name, each if name.startswith(LABEL) else text(each)) for name, each in envelope.headers)
            return replace(envelope, body=value(envelope.body), headers=headers)
        answer = decode_answer(envelope.body)
        kept = replace(answer, value=answer.value and value(answer.value), error=b"")
        return replace(envelope, body=encode_turn(kept))

    def step(each: Step) -> Step:
        reason = each.reason if each.state == "done" and each.kind != CALL else each.reason and text(each.reason)
        result = each.result and value(each.result)
        arguments, failed_with = each.arguments and text(each.arguments), each.failed_with and text(each.failed_with)
        return replace(each, arguments=arguments, result=result, reason=reason, failed_with=failed_with)

    return replace(
        turn,
        message=message(turn.message),
        reason=turn.reason and text(turn.reason),
        steps=list(map(step, turn.steps)),
        sends=list(map(message, turn.sends)),
        timers=[(delay, message(each)) for delay, each in turn.timers],
        outputs=[(identity, sink, value(payload)) for identity, sink, payload in turn.outputs],
    )


def without_type(result: object) -> object:
    """A step's decoded result. That of a step without an annotation is recorded together with its type."""
    if isinstance(result, dict) and list(result) == ["__result_type__", "__value__"]:
        return result["__value__"]
    return result


def left_out(value: bytes) -> bytes:
    """What stands in place of a value that is not kept."""
    return encode_turn({"left_out_bytes": len(value)})


class Line:
    """The incarnations that the newest one comes from, each up to an epoch."""

    def __init__(self, links: Iterable[Links]) -> None:
        known = {incarnation: base for each in links for incarnation, base in each.items()}
        self.newest = self._oldest = max(known, default=0)
        self._until: dict[int, int] = {}
        while self._oldest in known and known[self._oldest][0] < self._oldest:
            self._oldest, epoch = known[self._oldest]
            self._until[self._oldest] = epoch

    def undone(self, turn: Turn) -> bool:
        """Whether a rollback has gone back to before this turn."""
        return self.has_undone(turn.incarnation, turn.after)

    def has_undone(self, incarnation: int, after: int) -> bool:
        """The same for all turns of an incarnation that came after this epoch."""
        return self._oldest <= incarnation < self.newest and self._until.get(incarnation, 0) <= after
