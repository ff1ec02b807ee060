"""Records of the history as the API and the commands show them. It needs no class of the user's."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from protocol.calls import ANSWER_TYPE, CALL, UNDO_FIELD, decode_answer
from protocol.envelope import Envelope
from protocol.epochs.contents import decode_value
from protocol.epochs.course import IN_DOUBT, RECORDED, RESOLVED, SETTLED, Course
from protocol.epochs.journal import ANSWERED_BY, INCLUDES, USED, note_in
from protocol.errors import ObjectCorrupt
from protocol.headers import labels_in
from protocol.history import records
from protocol.history.reader import HistoryReader, Listing
from protocol.history.segments import Edges, turns_in
from protocol.history.summaries import state_of_task
from protocol.offline.reader import shown, shown_timer
from protocol.ports import ObjectStore

_MS: Final = 1_000_000
_CANCEL_TIMER: Final = "cleancut.cancel-timer"


class Usage(msgspec.Struct):
    """What steps have reported with `report_usage`."""

    input_tokens: int = 0
    """That a model has read."""
    output_tokens: int = 0
    """That it has written."""
    cost: float = 0.0
    """In the program's own currency."""
    model: str = ""
    """Empty: none was named, or several."""


class Message(msgspec.Struct, kw_only=True):
    """A message."""

    id: str
    """In hex."""
    source: str
    """The agent that sent it; ``outside/ingest`` for outside input."""
    type: str
    """Its registered name."""
    target: str = ""
    """The agent that it is for."""
    version: int = 1
    """Of the type."""
    body: Any = None
    """Its fields."""


class Timer(Message, kw_only=True):
    """A message that a turn has set a timer for."""

    in_ms: int
    """From the end of the turn."""
    in_ns: int
    """The same in nanoseconds."""
    key: str
    """Empty: it has none."""
    every: str
    """Its schedule; empty: it comes once."""


class Output(msgspec.Struct):
    """What a turn has given to a sink."""

    id: str
    """In hex."""
    sink: str
    """Its name."""
    payload: Any
    """What the agent emitted."""


class Step(msgspec.Struct, kw_only=True):
    """A step, a question or a call."""

    kind: str
    """``step``, ``question`` or ``call``."""
    name: str
    """Of the step; of a call, the type of its message."""
    ordinal: int
    """From 0, among those of one kind and name in the turn."""
    state: str
    """``done``, ``failed`` or ``expired``; ``cancelled``: the turn has stopped waiting for it; ``open``: it has no end."""
    how: str | None = None
    """[How that came about](docs/reference/history.md#how-an-end-came-about): ``ran``, ``recorded``, ``resolved``, ``settled``, ``in-doubt``, ``cancelled``, ``answered`` or ``expired``. Null: it is under way, or a call, or this was not recorded."""
    runs: int | None = None
    """How often the step's function was called for this message; 0 if it is ``recorded``. Null: it is no step, or this was not recorded."""
    runs_exact: bool = False
    """False: there may have been more calls, as before a crash."""
    decided_by: str | UnsetType = UNSET
    """Who has settled or answered it, named as in ``answered_by``."""
    decision: str | UnsetType = UNSET
    """What somebody has said of a step in doubt: ``happened`` or ``did-not-happen``."""
    summary: str = ""
    """All this in words, such as ``settled as done by ann, ran once``."""
    attempt: int = 1
    """From 1: the call that came to this end, also in an earlier turn. Where ``runs`` is null, it may be too high."""
    failed_with: str | UnsetType = UNSET
    """The error of the attempt before."""
    began_ms: float | None = None
    """Null: not known."""
    ended_ms: float | None = None
    """Null: not known."""
    arguments: str = ""
    """What a step was called with, or the text of a question."""
    question: Any | UnsetType = UNSET
    """What an open question asks."""
    result: Any | UnsetType = UNSET
    """Or the answer."""
    reason: str | UnsetType = UNSET
    """Why it has no result."""
    target: str | UnsetType = UNSET
    """The agent that was called."""
    request: str | UnsetType = UNSET
    """The id of a call's message."""
    answered_by: str | UnsetType = UNSET
    """The name of the token with which a question was answered, or else its role; ``program`` for `Participant.answer`."""
    usage: Usage | UnsetType = UNSET
    """What the step has reported, with the steps inside it."""


class Turn(msgspec.Struct, kw_only=True):
    """One turn. From a log of turns, it has only some of these."""

    number: int
    """It grows from turn to turn. ``before`` takes it."""
    at_ms: int
    """When it ended."""
    at: int
    """The same in nanoseconds."""
    message: Message
    """That it handled."""
    outcome: str
    """``committed``, ``cancelled``, ``rejected``, ``dead-letter`` or ``stopped``; ``retried``, ``dropped``, ``settled``, ``undone`` or ``redone``: no handler ran, but somebody has decided. ``files``: a notice about a workspace. In a task also ``open``: it has not ended."""
    attempt: int
    """From 1."""
    agent: str = ""
    """Whose turn it was."""
    part: int = 1
    """From 1. Each ``ctx.commit()`` ends a turn, and the message goes on in the next part."""
    began_ms: float = 0.0
    """When its last attempt began, or an earlier one of its steps."""
    took_ms: float = 0.0
    """From then to its end."""
    origin: str = ""
    """The token of its task; empty: it comes from no input."""
    labels: dict[str, str] = {}
    """Of its task."""
    reason: str = ""
    """Why it has not committed."""
    decided_by: str | UnsetType = UNSET
    """Who has cancelled, retried, dropped or settled it."""
    undone: bool = False
    """A rollback or an undo has gone back to before it."""
    taken_back: bool | UnsetType = UNSET
    """It was an undo."""
    incarnation: int = 0
    """In which it ran."""
    epoch: int = 0
    """The newest one from before it."""
    fields: list[str] | UnsetType = UNSET
    """That have changed. They are known with durability ``turn``."""
    steps: list[Step] = []
    """With its questions and calls."""
    sends: list[Message] = []
    """Messages that it sent."""
    reply: Any | UnsetType = UNSET
    """What it has answered to a call."""
    timers: list[Timer] = []
    """That it set."""
    cancelled_timers: list[str] = []
    """Keys that it gave to ``ctx.cancel_timer``."""
    outputs: list[Output] = []
    """That it gave to sinks."""
    left_out: int = 0
    """Steps, sends, timers and outputs beyond those that a record has room for."""
    usage: Usage = msgspec.field(default_factory=Usage)
    """Of all its steps."""
    depth: int | UnsetType = UNSET
    """In a task: 0 for the turn on the input, 1 for those that it has caused, and so on."""
    parent: int | UnsetType | None = UNSET
    """In a task: the index of the turn that caused it; null: none, or it is not known."""


class Unanswered(msgspec.Struct):
    """Where turns may be missing from."""

    participant: str
    """That could not be asked for its newest turns; or the key of a damaged object."""
    why: str
    """For people."""


class AgentHistory(msgspec.Struct, kw_only=True):
    """Turns of one agent."""

    agent: str
    """Its id."""
    participant: str
    """That hosts it; empty: none does."""
    turns: list[Turn]
    """The oldest first."""
    more: bool
    """Whether there are older ones."""
    kept: bool = False
    """False: the cluster keeps no history, and these come from a log of turns."""
    unanswered: list[Unanswered] = []
    """Empty if nothing is missing."""


class Task(msgspec.Struct, kw_only=True):
    """All that came of one input."""

    token: str
    """The input's token, or else its id."""
    state: str | None = None
    """As in the list of tasks. Null: turns are left out, or all are undone."""
    labels: dict[str, str] = {}
    """That came with the input."""
    began_ms: float
    """Of the first turn."""
    ended_ms: float
    """Of the last one so far."""
    usage: Usage
    """Of all steps. One that several turns have had counts once."""
    turns: list[Turn]
    """Each is followed by those that it has caused."""
    more: bool
    """The task is too large, and its later turns are left out."""
    unanswered: list[Unanswered] = []
    """Empty if nothing is missing."""

    def why_empty(self) -> tuple[str, str]:
        """What to say of a task without turns, and a hint."""
        missing = "".join(f"; {each.participant}: {each.why}" for each in self.unanswered[:3])
        hint = "its input may still wait, or be too old; or its agents were forgotten, or have history=False"
        return f"the history has no turn of {self.token[:200]!r}{missing}", hint


class Edge(msgspec.Struct):
    """Messages from agents of one kind to those of another."""

    source: str
    """A kind, or ``outside``."""
    target: str
    """A kind."""
    messages: int
    """That were handled, also in turns that were undone."""


class Graph(msgspec.Struct):
    """Who writes to whom."""

    edges: list[Edge]
    """Over all the history that is kept."""
    unanswered: list[Unanswered] = []
    """Empty if nothing is missing."""


class Lookup:
    """Answers one question about the history. Its methods block, and raise `StoreError`. See `HistoryReader`."""

    def __init__(self, store: ObjectStore, listing: Listing, links: records.Links) -> None:
        self.source = store, listing, links
        self._reader = partial(HistoryReader, store, listing, links)
        self.unstored: list[records.Turn] = []
        self.unanswered: list[Unanswered] = []
        self._edges = Edges()
        self._cut: list[int] = []
        """The last number of each participant's answer that had no room for all."""

    def take(self, answer: dict[str, Any]) -> None:
        """Add a participant's answer to `protocol.control.operator_requests.ReadRecords`."""
        self.unstored += [records.decode_turn(bytes.fromhex(each)) for each in answer.get("records", ())]
        self.unstored += [turn for each in answer.get("blocks", ()) for turn in turns_in(bytes.fromhex(each))]
        self.unanswered += [Unanswered(*each) for each in answer.get("missing", ())]
        self._edges.update({(source, target): count for source, target, count in answer.get("edges", ())})
        self._cut += filter(None, [answer.get("cut_at")])

    def agent(self, agent: str, participant: str, *, before: int, limit: int) -> AgentHistory:
        """A page of an agent's turns."""
        reader = self._reader(self.unstored)
        found, more = reader.of_agent(agent, before=before, limit=limit)
        return AgentHistory(
            agent=agent,
            participant=participant,
            turns=[each for each in _shown_turns(found, reader.line) if each.number >= max(self._cut, default=0)],
            more=more or bool(self._cut),
            kept=True,
            unanswered=self.missing(reader),
        )

    def task(self, token: str) -> Task:
        """A task. It has no turns if none is known."""
        reader = self._reader(self.unstored)
        found, more = reader.of_task(token)
        return _task(token, found, reader.line, self.missing(reader), more=more or bool(self._cut))

    def graph(self) -> Graph:
        """Who writes to whom."""
        reader = self._reader()
        edges = [Edge(*edge, count) for edge, count in sorted((reader.edges() + self._edges).items())]
        return Graph(edges, self.missing(reader))

    def missing(self, reader: HistoryReader) -> list[Unanswered]:
        """What could not be asked or read."""
        return [*self.unanswered, *(Unanswered(*each) for each in sorted(reader.damaged.items()))]


def _shown_turns(found: Sequence[records.Turn], line: records.Line) -> list[Turn]:
    """A turn is marked if the last word among these records is that an undo has taken its message back."""
    words = (each for each in found if each.outcome in {records.UNDONE, records.REDONE} and not line.undone(each))
    last = {(each.message.target, each.message.id): each for each in sorted(words, key=lambda each: each.order)}
    turns = [shown_turn(each, line) for each in found]
    for record, turn in zip(found, turns, strict=True):
        word = last.get((record.message.target, record.message.id))
        stands = not turn.undone and record.outcome not in {records.UNDONE, records.REDONE, records.FILES}
        if stands and word is not None and word.outcome == records.UNDONE and record.order < word.order:
            turn.undone = turn.taken_back = True
    return turns


def shown_turn(turn: records.Turn, line: records.Line) -> Turn:
    """One record."""
    at, began = turn.number * 1000, turn.began
    steps = sorted((_step(each, turn.incarnation) for each in turn.steps), key=lambda each: each.began_ms or 0)
    answer = next((decode_answer(each.body) for each in turn.sends if each.type == ANSWER_TYPE), None)
    return Turn(
        number=turn.number,
        at_ms=at // _MS,
        at=at,
        message=Message(**_message(turn.message)),
        outcome=turn.outcome,
        attempt=turn.attempt,
        agent=turn.message.target,
        part=turn.message.commits + 1,
        began_ms=began / _MS,
        took_ms=(at - began) / _MS,
        origin=turn.message.origin,
        labels=labels_in(turn.message.headers),
        reason=turn.reason,
        decided_by=turn.by or UNSET,
        undone=line.undone(turn),
        incarnation=turn.incarnation,
        epoch=turn.after,
        fields=UNSET if turn.fields is None else sorted({*turn.fields} - {UNDO_FIELD}),
        steps=steps,
        sends=[Message(**_message(each)) for each in turn.sends if each.type != ANSWER_TYPE],
        reply=_value(answer.value) if answer is not None and answer.value else UNSET,
        timers=[
            Timer(in_ms=delay // _MS, in_ns=delay, **shown_timer(each), **_message(each))
            for delay, each in turn.timers
            if each.type != _CANCEL_TIMER
        ],
        cancelled_timers=[shown_timer(each)["key"] for _, each in turn.timers if each.type == _CANCEL_TIMER],
        outputs=[Output(identity.hex(), sink, _value(payload)) for identity, sink, payload in turn.outputs],
        left_out=turn.left_out,
        usage=_total([turn]),
    )


def _task(
    token: str, found: Sequence[records.Turn], line: records.Line, unanswered: list[Unanswered], *, more: bool
) -> Task:
    # A turn may have ended between a participant's answer and the look into the store.
    ended = {(each.incarnation, each.message.turn_id) for each in found if each.outcome == records.COMMITTED}
    found = [each for each in found if each.outcome != "open" or (each.incarnation, each.message.turn_id) not in ended]
    turns = _shown_turns(found, line)
    senders: defaultdict[bytes, list[int]] = defaultdict(list)
    for index, turn in enumerate(found):
        sent = (*turn.sends, *(each for _, each in turn.timers))
        for identity in {*(each.id for each in sent), *(each.request for each in turn.steps)}:
            senders[identity].append(index)
    children: defaultdict[int | None, list[int]] = defaultdict(list)
    # A turn that runs again has the times of its recorded steps, so the turns of one message go by their ends.
    began = {turn.message.id: turns[index].began_ms for index, turn in reversed([*enumerate(found)])}
    for index, turn in sorted(enumerate(found), key=lambda each: began[each[1].message.id]):
        # After a rollback, two turns may have sent the message. An incarnation gets it from itself or an earlier one.
        could = senders[turn.message.id]
        fitness = [(found[each].incarnation <= turn.incarnation, found[each].order, each) for each in could]
        children[max(fitness)[2] if could else None].append(index)
    ordered: list[Turn] = []
    stack: list[tuple[int, int | None, int]] = [(index, None, 0) for index in reversed(children[None])]
    while stack:
        index, parent, depth = stack.pop()
        stack += [(child, len(ordered), depth + 1) for child in reversed(children[index])]
        ordered.append(msgspec.structs.replace(turns[index], parent=parent, depth=depth))
    standing = [each for each in found if not line.undone(each)]
    return Task(
        token=token,
        state=state_of_task(standing) if standing and not more else None,
        labels={name: value for each in turns for name, value in each.labels.items()},
        began_ms=min((each.began_ms for each in turns), default=0),
        ended_ms=max((each.at for each in turns), default=0) / _MS,
        usage=_total(found),
        turns=ordered,
        more=more,
        unanswered=unanswered,
    )


def _total(turns: Iterable[records.Turn]) -> Usage:
    # A step that a later turn has found recorded has the same end there, and was paid once.
    steps = {(turn.message.target, x.ended, x.arguments, x.reason): x for turn in turns for x in turn.steps}.values()
    notes = [(each.name, each.reason) for each in steps if each.state == "done" and each.kind == "step"]
    included = {f"(in step {note_in(text, INCLUDES)})" for _, text in notes}
    used = (note_in(text, USED) for name, text in notes if name[name.rfind("(") :] not in included)
    found = [msgspec.json.decode(each, type=Usage) for each in used if each]
    models = {each.model for each in found} - {""}
    return Usage(
        sum(each.input_tokens for each in found),
        sum(each.output_tokens for each in found),
        round(sum(each.cost for each in found), 12),
        models.pop() if len(models) == 1 else "",
    )


def _step(step: records.Step, incarnation: int) -> Step:
    notes, reason = (step.reason, "") if step.state == "done" and step.kind != CALL else ("", step.reason)
    used = note_in(notes, USED)
    course = None if step.course is None else step.course.seen_in(incarnation)
    known, counted = course or Course(), course is not None and step.kind == "step"
    by = known.by or note_in(notes, ANSWERED_BY)
    return Step(
        kind=step.kind,
        name=step.name,
        ordinal=step.ordinal,
        state=step.state,
        how=known.how or None,
        runs=(0 if known.how == RECORDED else known.runs) if counted else None,
        runs_exact=counted and (known.exact or known.how == RECORDED),
        decided_by=by or UNSET,
        decision=known.decision or UNSET,
        summary=_summary(step, course, by),
        attempt=step.attempt if course is None else max(1, course.runs),
        failed_with=step.failed_with or UNSET,
        began_ms=step.began / _MS or None,
        ended_ms=step.ended / _MS or None,
        arguments=step.arguments,
        question=_value(step.result) if step.state == "open" and step.result else UNSET,
        result=_value(step.result) if step.state != "open" and step.result else UNSET,
        reason=reason or UNSET,
        target=step.target or UNSET,
        request=step.request.hex() or UNSET,
        answered_by=note_in(notes, ANSWERED_BY) or UNSET,
        usage=msgspec.json.decode(used, type=Usage) if used else UNSET,
    )


def _summary(step: records.Step, course: Course | None, by: str) -> str:
    by = by and f" by {by}"
    recorded = course is not None and course.how == RECORDED
    if step.kind != "step":
        return "taken from the record, " * recorded + (f"answered{by}" if by else step.state)
    if course is None:
        return "raised" if step.state == "failed" else step.state  # it may have happened all the same
    times = "at least " * (not course.exact) + {1: "once", 2: "twice"}.get(course.runs, f"{course.runs} times")
    hows = {IN_DOUBT: "in doubt", RESOLVED: "found done by its resolver", SETTLED: f"settled as done{by}"}
    words = [hows.get(course.how, step.state)]
    if recorded:
        words = [f"{'error ' * (step.state == 'failed')}taken from the record", "not called again"]
        words += [f"had run {times}"] * (course.runs > 1) + [hows[SETTLED]] * (course.decision == "happened")
    elif not course.runs:
        words.append("not called" if course.exact else "may have run")
    elif times != "once" or course.how in hows:
        words.append(f"ran {times}")
    if course.decision == "did-not-happen":
        words.append(f"an earlier call settled as not done{by}")
    return ", ".join(words)


def _message(message: Envelope) -> dict[str, Any]:
    names = {"source": message.source, "target": message.target, "type": message.type}
    return {"id": message.id.hex(), **names, "version": abs(message.version), "body": _value(message.body)}


def _value(data: bytes) -> Any:  # noqa: ANN401 - any value
    try:
        value = decode_value(data, "value")
    except ObjectCorrupt:
        return shown(data)
    return shown(records.without_type(value))
