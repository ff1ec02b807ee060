"""The turn history in the form shown by the API and CLI. Decoded without the user's classes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from protocol.calls import ANSWER_TYPE, CALL, UNDO_FIELD, decode_answer
from protocol.envelope import Envelope
from protocol.epochs.contents import decode_value
from protocol.epochs.course import IN_DOUBT, RECORDED, RESOLVED, SETTLED, Course
from protocol.epochs.journal import ANSWERED_BY, USED, note_in, shown_state
from protocol.errors import ObjectCorrupt
from protocol.headers import labels_in
from protocol.history import records
from protocol.history.reader import TASK_TURNS_MAX, HistoryReader, Listing
from protocol.history.segments import Edges, turns_in
from protocol.history.totals import Totals, Usage, tally_of, totals_of, usage_of
from protocol.history.withheld import has_mark, is_framework_step, without_blocked
from protocol.offline.reader import shown, shown_timer
from protocol.ports import ObjectStore
from protocol.substates import task_substate
from protocol.task_counts import TaskCounts

if TYPE_CHECKING:
    from protocol.offline.task_census import TaskCensus

_MS: Final = 1_000_000
_CANCEL_TIMER: Final = "cleancut.cancel-timer"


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
    """The version of its type."""
    body: Any = None
    """Its fields."""


class Timer(Message, kw_only=True):
    """A message that a turn has set a timer for."""

    in_ms: int
    """Delay from the end of the turn."""
    in_ns: int
    """The same in nanoseconds."""
    key: str
    """The timer's key; empty if it has none."""
    every: str
    """Its schedule; empty for a one-shot timer."""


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
    """``step``, ``question`` or ``call``; ``saga`` for a block that compensates."""
    name: str
    """The step's name, or the message type of a call. A saga lists the steps and calls that it has compensated or,
    if it has failed, those that still stand."""
    ordinal: int
    """From 0, among those of one kind and name in the turn."""
    state: str
    """``done``, ``failed``, ``expired``, ``cancelled`` (the turn stopped waiting), ``open`` (no outcome yet) or
    ``skipped`` (a question that only an earlier run of the turn has asked). A saga is ``compensating``,
    ``compensated`` or ``failed``."""
    outcome: str = ""
    """As ``state``, but ``result-lost`` for a failed step that has happened, and ``withdrawn`` for an expired question
    that its turn has taken back."""
    how: str | None = None
    """[How the outcome was reached](docs/reference/history.md#how-an-end-came-about): ``ran``, ``recorded``,
    ``resolved``, ``settled``, ``in-doubt``, ``cancelled``, ``answered`` or ``expired``. Null if it is still running, is
    a call, or this was not recorded.
    """
    runs: int | None = None
    """How often the step's function was called for this message; 0 if it is ``recorded``. Null: it is not a step, or
    this was not recorded."""
    runs_exact: bool = False
    """False: there may have been more calls, as before a crash."""
    decided_by: str | UnsetType = UNSET
    """Who has settled or answered it, named as in ``answered_by``."""
    decision: str | UnsetType = UNSET
    """The operator's decision on a step in doubt: ``happened`` or ``did-not-happen``."""
    summary: str = ""
    """A readable summary, such as ``settled as done by ann, ran once``."""
    attempt: int = 1
    """The attempt (from 1) that produced this outcome, even in an earlier turn. May be too high if ``runs`` is null."""
    failed_with: str | UnsetType = UNSET
    """The error of the attempt before."""
    began_ms: float | None = None
    """Start time; null if unknown."""
    ended_ms: float | None = None
    """End time; null if unknown."""
    arguments: str = ""
    """What a step was called with, or the text of a question."""
    question: Any | UnsetType = UNSET
    """What an open question asks."""
    result: Any | UnsetType = UNSET
    """The step's result, or the answer to a question or call."""
    reason: str | UnsetType = UNSET
    """Why it has no result, or why a saga compensates."""
    target: str | UnsetType = UNSET
    """The agent that was called."""
    request: str | UnsetType = UNSET
    """The id of a call's message."""
    answered_by: str | UnsetType = UNSET
    """The name of the token with which a question was answered, or else its role; ``program`` for
    `Participant.answer`."""
    usage: Usage | UnsetType = UNSET
    """What the step has reported, with the steps inside it."""


class Turn(msgspec.Struct, kw_only=True):
    """One turn. Turns read from a turn log have only some of these fields."""

    number: int
    """Increases with each turn. Pass it as ``before`` to paginate."""
    at_ms: int
    """When it ended."""
    at: int
    """The same in nanoseconds."""
    message: Message
    """The message that the turn handled."""
    outcome: str
    """``committed``, ``cancelled``, ``rejected``, ``dead-letter`` or ``stopped``. ``retried``, ``dropped``,
    ``settled``, ``undone`` and ``redone`` record a decision, for which no handler ran. ``files`` is a notice about a
    workspace. In a task, ``open`` marks an unfinished turn.
    """
    attempt: int
    """The attempt number, from 1."""
    substate: str | UnsetType = UNSET
    """[More about](docs/reference/tasks.md#states) an ``open`` or ``cancelled`` turn, such as ``held``."""
    agent: str = ""
    """Whose turn it was."""
    part: int = 1
    """From 1. Each ``ctx.commit()`` ends a turn, and handling continues in the next part."""
    turn_id: str | UnsetType = UNSET
    """After the first part: the ``message`` of its steps in ``GET /v1/effects``. Otherwise that is the message's id."""
    began_ms: float = 0.0
    """When its last attempt began, or an earlier one of its steps."""
    took_ms: float = 0.0
    """Duration from ``began_ms`` to the end."""
    origin: str = ""
    """The token of its task; empty: it comes from no input."""
    labels: dict[str, str] = {}
    """The labels of its task."""
    reason: str = ""
    """Why it has not committed."""
    decided_by: str | UnsetType = UNSET
    """Who has cancelled, retried, dropped or settled it."""
    undone: bool = False
    """A rollback or an undo has gone back to before it."""
    taken_back: bool | UnsetType = UNSET
    """It was reverted by an undo rather than a rollback."""
    incarnation: int = 0
    """The incarnation in which it ran."""
    epoch: int = 0
    """The newest epoch before the turn."""
    fields: list[str] | UnsetType = UNSET
    """The state fields that changed. Available with durability ``turn``."""
    steps: list[Step] = []
    """Its steps, questions and calls."""
    sends: list[Message] = []
    """Messages that it sent."""
    reply: Any | UnsetType = UNSET
    """What it has answered to a call."""
    timers: list[Timer] = []
    """The timers that it set."""
    cancelled_timers: list[str] = []
    """Keys that it gave to ``ctx.cancel_timer``."""
    outputs: list[Output] = []
    """The outputs that it emitted."""
    left_out: int = 0
    """Number of steps, sends, timers and outputs omitted because of the record size limit."""
    usage: Usage = msgspec.field(default_factory=Usage)
    """Total usage of its steps."""
    depth: int | UnsetType = UNSET
    """In a task: 0 for the turn on the input, 1 for those that it has caused, and so on."""
    parent: int | UnsetType | None = UNSET
    """In a task: the index of the turn that caused it; null: none, or it is not known."""


class Unanswered(msgspec.Struct):
    """A source that could not be read, so turns may be missing."""

    participant: str
    """The participant that could not be queried, or the key of a corrupt object."""
    why: str
    """The reason."""


class AgentHistory(msgspec.Struct, kw_only=True):
    """Turns of one agent."""

    agent: str
    """Its id."""
    participant: str
    """The agent's host; empty if it has none."""
    turns: list[Turn]
    """The oldest first."""
    more: bool
    """Whether there are older ones."""
    kept: bool = False
    """False: the cluster keeps no history, and these come from a turn log."""
    unanswered: list[Unanswered] = []
    """Empty if nothing is missing."""


class Task(msgspec.Struct, kw_only=True):
    """The totals of all turns caused by one input, and a page of these turns."""

    token: str
    """The input's token, or else its id."""
    state: str | None = None
    """As in the list of tasks. Null if rollbacks have undone all of its turns."""
    substate: str | None = None
    """As in the list of tasks."""
    labels: dict[str, str] = {}
    """The input's labels."""
    roots: list[str] = []
    """The agents at which it started. There are several if its token was used more than once."""
    began_ms: float
    """Start of the first turn."""
    ended_ms: float
    """End of the latest turn."""
    usage: Usage
    """Total usage. A step that appears in several turns counts once."""
    turn_count: int = 0
    """The number of finished turns, without those that were rolled back."""
    outcomes: dict[str, int] = {}
    """How many of its messages have each ``outcome`` as their latest. An undo or redo counts separately."""
    kinds: dict[str, TaskCounts] = {}
    """Its finished messages, by the kind of the receiving agent."""
    turns: list[Turn]
    """One page. Each turn is followed by those of the page that it has caused. Open turns are on the last page."""
    more: bool
    """Whether later turns are left out."""
    after: int | None = None
    """The cursor for the next page."""
    unanswered: list[Unanswered] = []
    """Empty if nothing is missing."""

    def why_empty(self) -> tuple[str, str]:
        """Return the error message and hint for a task without turns."""
        missing = "".join(f"; {source.participant}: {source.why}" for source in self.unanswered[:3])
        hint = "its input may still wait, or be too old; or its agents were forgotten, or have history=False"
        return f"the history has no turn of {self.token[:200]!r}{missing}", hint


class Edge(msgspec.Struct):
    """Messages from agents of one kind to those of another."""

    source: str
    """A kind, or ``outside``."""
    target: str
    """A kind."""
    messages: int
    """Number of messages handled, including in turns that were undone."""


class Graph(msgspec.Struct):
    """Message flow between agent kinds."""

    edges: list[Edge]
    """Over all the history that is kept."""
    unanswered: list[Unanswered] = []
    """Empty if nothing is missing."""


class Lookup:
    """Runs one history query. Methods block and raise `StoreError`. See `HistoryReader`."""

    def __init__(self, store: ObjectStore, listing: Listing, links: records.Links) -> None:
        self.source = store, listing, links
        self._reader = partial(HistoryReader, store, listing, links)
        self.unstored: list[records.Turn] = []
        self.unanswered: list[Unanswered] = []
        self.overrides: dict[str, str] = {}
        """The states of paused and cancelled tasks, from the ledger."""
        self.durable_until: records.NewestEpoch | None = None
        """Set if a crash can undo the turns after this epoch, and their hosts have not all said which those are."""
        self.count_timers: Callable[[TaskCensus, Collection[str]], Mapping[tuple[str, str], int]] | None = None
        """If the program is stopped: counts the timers of some tasks, by task and agent."""
        self._edges = Edges()
        self._cut: list[int] = []
        """The last record number of each participant response that was truncated."""
        self._more_open = ""
        """A participant that has left out some open turns."""

    @property
    def truncated(self) -> bool:
        """Whether a participant has more records than it could send."""
        return bool(self._cut)

    def take(self, answer: dict[str, Any]) -> None:
        """Add a participant's answer to `protocol.control.operator_requests.ReadRecords`."""
        self.unstored += [records.decode_turn(bytes.fromhex(data)) for data in answer.get("records", ())]
        self.unstored += [turn for data in answer.get("blocks", ()) for turn in turns_in(bytes.fromhex(data))]
        self.unanswered += [Unanswered(*source) for source in answer.get("missing", ())]
        self._edges.update({(source, target): count for source, target, count in answer.get("edges", ())})
        self._more_open = answer.get("more_open") or self._more_open
        self._cut += filter(None, [answer.get("cut_at")])

    def agent(self, agent: str, participant: str, *, before: int, limit: int) -> AgentHistory:
        """A page of an agent's turns."""
        reader = self._reader(self.unstored)
        turns, more = reader.of_agent(agent, before=before, limit=limit)
        turns = without_blocked(turns, _marks_of_last_task(reader, turns) if before else ())
        return AgentHistory(
            agent=agent,
            participant=participant,
            turns=[turn for turn in _shown_turns(turns, reader.line) if turn.number >= max(self._cut, default=0)],
            more=more or self.truncated,
            kept=True,
            unanswered=self.missing(reader),
        )

    def task(self, token: str, *, after: int = 0, limit: int = TASK_TURNS_MAX) -> Task:
        """A task, with a page of the turns whose number is above `after`. It has no turns if none is known."""
        unfinished = [turn for turn in self.unstored if turn.outcome == "open" and turn.message.origin == token]
        reader = self._reader([turn for turn in self.unstored if turn.outcome != "open"])
        turns, more = reader.of_task(token, after=after, limit=limit)
        tallies = reader.tallies(token) if more or after else [tally_of([*reader.first_note, *turns])]
        totals = totals_of(tallies, unfinished, reader.line)
        missing = self.missing(reader)
        if not more:
            # An open turn gets a new number in each response, so a cursor cannot point into them.
            turns = sorted((*turns, *unfinished[:limit]), key=lambda turn: turn.number)
            if self._more_open or len(unfinished) > limit:
                missing.append(Unanswered(self._more_open or token, "it has more open turns than are shown"))
        turns = without_blocked(turns, _marks_of_last_task(reader, turns) if more else ())
        state = self.overrides.get(token, totals.state)
        return Task(
            token=token,
            state=state,
            substate=state and task_substate(state, totals.substates),
            roots=totals.roots,
            labels=totals.labels,
            began_ms=totals.began_ms,
            ended_ms=totals.ended_ms,
            usage=totals.usage,
            turn_count=totals.turns,
            outcomes=dict(totals.outcomes),
            kinds=totals.counts_by_kind(),
            turns=_tree(turns, reader.line),
            more=more or self.truncated,
            after=turns[-1].number if more else None,
            unanswered=missing,
        )

    def totals(self, token: str) -> tuple[Totals, list[Unanswered]]:
        """The totals of a task's finished turns, and the sources that they lack."""
        reader = self._reader(self.unstored)
        tallies = reader.tallies(token)
        return totals_of(tallies, (), reader.line), self.missing(reader)

    def totals_by_task(self, tokens: Sequence[str]) -> dict[str, Totals]:
        """Add up the finished turns of several tasks."""
        reader = self._reader(self.unstored)
        return {token: totals_of(tallies, (), reader.line) for token, tallies in reader.tallies_of(tokens).items()}

    def graph(self) -> Graph:
        """Return the message flow between agent kinds."""
        reader = self._reader()
        edges = [Edge(*edge, count) for edge, count in sorted((reader.edges() + self._edges).items())]
        return Graph(edges, self.missing(reader))

    def missing(self, reader: HistoryReader) -> list[Unanswered]:
        """What could not be asked or read."""
        return [*self.unanswered, *(Unanswered(*item) for item in sorted(reader.damaged.items()))]


def _marks_of_last_task(reader: HistoryReader, page: Sequence[records.Turn]) -> list[records.Turn]:
    """A page may end between a graph's answer and the turn in which its guardrail blocks it."""
    if not any(is_framework_step(step.name) for turn in page for step in turn.steps):
        return []
    return reader.matching(page[-1].message.origin, has_mark, TASK_TURNS_MAX)


def _shown_turns(history: Sequence[records.Turn], line: records.Lineage) -> list[Turn]:
    """Convert records for display, marking the turns whose latest undo or redo record is an undo."""
    decisions = (
        record for record in history if record.outcome in {records.UNDONE, records.REDONE} and not line.undone(record)
    )
    last = {
        (record.message.target, record.message.id): record
        for record in sorted(decisions, key=lambda record: record.order)
    }
    turns = [shown_turn(record, line) for record in history]
    for record, turn in zip(history, turns, strict=True):
        decision = last.get((record.message.target, record.message.id))
        undoable = not turn.undone and record.outcome not in {records.UNDONE, records.REDONE, records.FILES}
        if undoable and decision is not None and decision.outcome == records.UNDONE and record.order < decision.order:
            turn.undone = turn.taken_back = True
    return turns


def shown_turn(turn: records.Turn, line: records.Lineage) -> Turn:
    """Convert one record for display."""
    at = turn.number * 1000
    began = turn.began
    steps = sorted((_step(step, turn.incarnation) for step in turn.steps), key=lambda step: step.began_ms or 0)
    answer = next((decode_answer(sent.body) for sent in turn.sends if sent.type == ANSWER_TYPE), None)
    return Turn(
        number=turn.number,
        at_ms=at // _MS,
        at=at,
        message=Message(**_message(turn.message)),
        outcome="notice" if turn.outcome == records.FILES and steps else turn.outcome,
        attempt=turn.attempt,
        substate=turn.substate or UNSET,
        agent=turn.message.target,
        part=turn.message.commits + 1,
        turn_id=turn.message.turn_id.hex() if turn.message.commits else UNSET,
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
        sends=[Message(**_message(sent)) for sent in turn.sends if sent.type != ANSWER_TYPE],
        reply=_value(answer.value) if answer is not None and answer.value else UNSET,
        timers=[
            Timer(in_ms=delay // _MS, in_ns=delay, **shown_timer(timer), **_message(timer))
            for delay, timer in turn.timers
            if timer.type != _CANCEL_TIMER
        ],
        cancelled_timers=[shown_timer(timer)["key"] for _, timer in turn.timers if timer.type == _CANCEL_TIMER],
        outputs=[Output(identity.hex(), sink, _value(payload)) for identity, sink, payload in turn.outputs],
        left_out=turn.left_out,
        usage=usage_of([tally_of([turn])]) if turn.steps else Usage(cost=0),
    )


def _tree(history: Sequence[records.Turn], line: records.Lineage) -> list[Turn]:
    """Order the turns of a task depth first, and link each to the one that caused it."""
    # A turn may have ended between a participant's answer and the store read.
    ended = {(record.incarnation, record.message.turn_id) for record in history if record.outcome == records.COMMITTED}
    history = [
        record
        for record in history
        if record.outcome != "open" or (record.incarnation, record.message.turn_id) not in ended
    ]
    turns = _shown_turns(history, line)
    senders: defaultdict[bytes, list[int]] = defaultdict(list)
    for index, turn in enumerate(history):
        sent = (*turn.sends, *(timer for _, timer in turn.timers))
        for identity in {*(item.id for item in sent), *(item.request for item in turn.steps)}:
            senders[identity].append(index)
    children: defaultdict[int | None, list[int]] = defaultdict(list)
    # A replayed turn keeps the times of its recorded steps, so one message's turns are ordered by end time.
    began = {turn.message.id: turns[index].began_ms for index, turn in reversed([*enumerate(history)])}
    for index, turn in sorted(enumerate(history), key=lambda pair: began[pair[1].message.id]):
        # After a rollback, two turns may have sent the message. Prefer the latest in this or an earlier incarnation.
        candidates = senders[turn.message.id]
        fitness = [
            (history[sender].incarnation <= turn.incarnation, history[sender].order, sender) for sender in candidates
        ]
        children[max(fitness)[2] if candidates else None].append(index)
    ordered: list[Turn] = []
    stack: list[tuple[int, int | None, int]] = [(index, None, 0) for index in reversed(children[None])]
    while stack:
        index, parent, depth = stack.pop()
        stack += [(child, len(ordered), depth + 1) for child in reversed(children[index])]
        ordered.append(msgspec.structs.replace(turns[index], parent=parent, depth=depth))
    return ordered


def _step(step: records.Step, incarnation: int) -> Step:
    outcome = step.state
    step = msgspec.structs.replace(step, state=shown_state(outcome))
    notes, reason = (step.reason, "") if step.state == "done" and step.kind != CALL else ("", step.reason)
    used = note_in(notes, USED)
    course = None if step.course is None else step.course.seen_in(incarnation)
    known = course or Course()
    counted = course is not None and step.kind == "step"
    by = known.by or note_in(notes, ANSWERED_BY)
    return Step(
        kind=step.kind,
        name=step.name,
        ordinal=step.ordinal,
        state=step.state,
        outcome=outcome,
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
    if step.state == records.SKIPPED:
        return "skipped, although it was answered" if step.result else "skipped"
    if step.kind != "step":
        return "taken from the record, " * recorded + (f"answered{by}" if by else step.state)
    if course is None:
        return "raised" if step.state == "failed" else step.state  # it may have happened all the same
    times = "at least " * (not course.exact) + {1: "once", 2: "twice"}.get(course.runs, f"{course.runs} times")
    labels = {IN_DOUBT: "in doubt", RESOLVED: "found done by its resolver", SETTLED: f"settled as done{by}"}
    parts = [labels.get(course.how, step.state)]
    if recorded:
        parts = [f"{'error ' * (step.state == 'failed')}taken from the record", "not called again"]
        parts += [f"had run {times}"] * (course.runs > 1) + [labels[SETTLED]] * (course.decision == "happened")
    elif not course.runs:
        parts.append("not called" if course.exact else "may have run")
    elif times != "once" or course.how in labels:
        parts.append(f"ran {times}")
    if course.decision == "did-not-happen":
        parts.append(f"an earlier call settled as not done{by}")
    return ", ".join(parts)


def _message(message: Envelope) -> dict[str, Any]:
    names = {"source": message.source, "target": message.target, "type": message.type}
    return {"id": message.id.hex(), **names, "version": abs(message.version), "body": _value(message.body)}


def _value(data: bytes) -> Any:  # noqa: ANN401 - any value
    try:
        value = decode_value(data, "value")
    except ObjectCorrupt:
        return shown(data)
    return shown(records.without_type(value))
