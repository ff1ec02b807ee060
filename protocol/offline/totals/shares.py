"""Reads one agent's share of a quantity: the amount in its fields, and its unfinished work. No user code runs.

A share depends only on the agent's record, so a rule reads it again only when that has changed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from protocol.calls import (
    ANSWER_TYPE,
    CALL,
    CANCEL_TYPE,
    CANCELLED,
    CHILD,
    LOOK_TYPE,
    ONE_WAY,
    REJECTED,
    SIGNAL,
    UNDO_FIELD,
    UNDO_PREFIX,
    Answer,
    decode_answer,
    decode_note,
)
from protocol.envelope import MIGRATION_TYPE, OUTSIDE, Envelope
from protocol.epochs.contents import (
    decode_envelope,
    decode_journal,
    decode_letters,
    decode_mailbox,
    decode_sent,
    decode_timers,
    msgpack_of,
)
from protocol.epochs.journal import CANCEL, DATA_FIELD, RECEIVE, REPLAY_HISTORY, REPLY, SEND, FinishedStep, decode_trace
from protocol.errors import UnknownAgent
from protocol.limits import MIB
from protocol.offline.field_paths import FieldPath
from protocol.offline.field_values import UnreadableField
from protocol.offline.reader import EpochReader, field_value
from protocol.offline.totals.amounts import Amount, amount_of, plus
from protocol.offline.totals.movements import Pending, Request, Work
from protocol.values.field_types import FieldType

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot, ChunkRef, FieldRef

Read: TypeAlias = "Callable[[Iterable[ChunkRef]], bytes]"
"""Returns the bytes of chunks, joined."""

WORKFLOW_FIELDS: Final = frozenset({"outcome", "input_digest", "early"})
"""Those that the agent of a workflow has in every release (`participant.workflows.agent`)."""
_WORKFLOW_FIELDS_READ: Final = frozenset({"outcome", "early", "late", "rounds_ended"})
_UNRECEIVED: Final = "workflow.Unreceived"
_OWN_PREFIXES: Final = ("cleancut.", UNDO_PREFIX, "workflow.")
_READABLE: Final = ("msgpack", "json")
STATE_BYTES_MAX: Final = 64 * MIB
"""The largest state that is handed to a class for its migration."""


class Holder(msgspec.Struct, frozen=True):
    """A kind whose agents hold a quantity."""

    version: int
    """Its class's state version."""
    defaults: dict[str, str]
    """Each field that holds the quantity, with its default as a decimal number."""
    other_fields: frozenset[str]
    """The class's other fields."""
    paths: tuple[str, ...] = ()
    """For a workflow: the parts of its data that hold the quantity, such as ``data.deposit``."""
    data_type: FieldType | None = None


class Wanted(msgspec.Struct, frozen=True):
    """What a reader without the user's classes must know of a quantity."""

    holders: dict[str, Holder]
    """By kind."""
    types: frozenset[str]
    """The registered names of the messages that move it."""
    inputs: dict[str, frozenset[str]] = {}
    """The kind of each workflow that moves it -> those of the types that start it."""


class SavedPart(msgspec.Struct, gc=False):
    """A saved field."""

    shape: str
    """``value``, ``keyed`` or ``whole``."""
    segments: list[bytes]
    removed: bytes
    """msgpack of the removed keys."""
    preserved: bool
    """Whether the code that saved it lacked the field."""
    checked: bool
    """As `FieldRef.checked`."""


class SavedState(msgspec.Struct, gc=False):
    """A state that only the agent's class can read, as that of a sleeper that has missed a migration."""

    agent: str
    version: int
    fields: dict[str, SavedPart]


class Share(NamedTuple):
    """One agent's part of a total."""

    held: Amount | SavedState
    work: Work | None


class _Receipt(msgspec.Struct, array_like=True):
    """The `FinishedStep.identity` of a received message (`participant.agents.workflows.receipts`)."""

    slot: str
    message: Envelope


class _Continuation(msgspec.Struct, array_like=True):
    """What a cancelled child has saved (`participant.agents.workflows.continuation`)."""

    parent: str
    task: str
    request: msgspec.Raw
    first_turn_id: bytes
    history_digest: int
    journal: list[FinishedStep]


_decode_receipt: Final = msgspec.msgpack.Decoder(_Receipt).decode
_decode_continuation: Final = msgspec.msgpack.Decoder(_Continuation).decode
_decode_cancelled: Final = msgspec.msgpack.Decoder(list[tuple[bytes, int]]).decode
_decode_unreceived: Final = msgspec.msgpack.Decoder(dict[str, bytes]).decode


def cache_key(wanted: Wanted) -> tuple[str, bytes]:
    """Return a key that is equal for two quantities if every agent has the same share of both."""
    return "shares", msgspec.msgpack.encode(wanted, order="deterministic")


def chunks_of(record: AgentSnapshot, wanted: Wanted) -> list[ChunkRef]:
    """Return all chunks that `share_of` may read."""
    holder = wanted.holders.get(_kind_of(record.id))
    if holder is None:
        fields = []
    elif _needs_class(record, holder):
        fields = [] if _obstacle_for_class(record) else _user_fields(record)
    else:
        fields = [field for field in record.fields if field.name in holder.defaults]
    if _is_workflow(record):
        fields += (field for field in record.fields if field.name in _WORKFLOW_FIELDS_READ and field not in fields)
    return [*_chunks_in(fields), *record.mailbox, *record.timers, *record.journal, *record.letters]


def share_of(record: AgentSnapshot, wanted: Wanted, read: Read) -> Share:
    """Read an agent's share. Raises `StoreError`."""
    has_work = record.mailbox or record.timers or record.journal or record.letters or _is_workflow(record)
    work = AgentWork(record, wanted, read).work() if has_work else None
    holder = wanted.holders.get(_kind_of(record.id))
    # Version 0 is an agent that is forgotten, or not created yet.
    if holder is None or not record.state_version:
        return Share(0, work)
    try:
        return Share(_held(record, holder, read), work)
    except ValueError as error:
        work = work or Work()
        work.doubts.append(f"{record.id} cannot be read: {error}")
        return Share(0, work)


def work_in_flight(reader: EpochReader, wanted: Wanted, is_erased: Callable[[str], bool] = lambda _: False) -> Work:
    """Read the messages that no agent holds."""
    work = Work()
    started: set[str] = set()
    for message in _in_flight(reader):
        if is_erased(message.source) or is_erased(message.target):
            if message.type in wanted.types or message.type == ANSWER_TYPE:
                work.doubts.append("a message of an erased agent is left out")
            continue
        if message.type in wanted.types and _starts_workflow(message):
            if message.target in started or _has_started(reader, message.target, wanted):
                work.void.append(message.id)
                continue
            started.add(message.target)
        _add_message(work, message, wanted)
    return work


def _has_started(reader: EpochReader, agent: str, wanted: Wanted) -> bool:
    try:
        return AgentWork(reader.agent_snapshot(agent), wanted, reader.read).has_started()
    except UnknownAgent:
        return False


def _in_flight(reader: EpochReader) -> Iterator[Envelope]:
    for member in reader.members:
        for incoming in reader.incoming(member):
            if incoming.messages:
                yield from reader.channel(incoming.source, member)
        yield from reader.unrouted(member)


def _kind_of(agent: str) -> str:
    return agent.partition("/")[0]


# --- state ------------------------------------------------------------------------------------------------------------


def _held(record: AgentSnapshot, holder: Holder, read: Read) -> Amount | SavedState:
    """Raises `ValueError` if the state cannot be read without running pickles, or holds no number."""
    if _needs_class(record, holder):
        if obstacle := _obstacle_for_class(record):
            raise ValueError(f"only its class can read its state, and {obstacle}")
        parts = {field.name: _saved_part(field, read) for field in _user_fields(record)}
        return SavedState(record.id, record.state_version, parts)
    saved = {field.name: field for field in record.fields if field.segments}
    held: Amount = 0
    for name, default in holder.defaults.items():
        field = saved.get(name)
        if field is not None and field.serializer not in _READABLE:
            raise ValueError(f"its {name} is saved with {field.serializer}, which a total never loads")
        try:
            value = default if field is None else field_value(record.id, field, read)
            for part in _parts_of(value, record, holder) if field is not None else [value]:
                held = plus(held, amount_of(part))
        except (ValueError, UnreadableField) as error:
            raise ValueError(f"{name}: {error}") from None
    return held


def _parts_of(value: object, record: AgentSnapshot, holder: Holder) -> list[object]:
    if holder.data_type is None:
        return [value]
    paths = (FieldPath(path, _kind_of(record.id), {DATA_FIELD: holder.data_type}) for path in holder.paths)
    return [path.locate(value, check_names=True)[0] for path in paths]


def _needs_class(record: AgentSnapshot, holder: Holder) -> bool:
    if record.state_version != holder.version:
        return True
    names = {field.name for field in record.fields}
    if names.issuperset(holder.defaults):
        return False
    # A field that a deploy has added has its default. One that it has renamed has not.
    return any(
        field.name not in holder.defaults and field.name not in holder.other_fields and not field.preserved
        for field in _user_fields(record)
    )


def _obstacle_for_class(record: AgentSnapshot) -> str:
    fields = _user_fields(record)
    if any(field.serializer not in _READABLE for field in fields):
        return "that is pickled"
    if sum(ref.bytes for ref in _chunks_in(fields)) > STATE_BYTES_MAX:
        return f"that has over {STATE_BYTES_MAX // MIB} MiB. It is migrated when it gets a message"
    return ""


def _user_fields(record: AgentSnapshot) -> list[FieldRef]:
    return [field for field in record.fields if field.name != UNDO_FIELD]


def _chunks_in(fields: Iterable[FieldRef]) -> list[ChunkRef]:
    return [ref for field in fields for part in (*field.segments, field.removed) for ref in part]


def _saved_part(field: FieldRef, read: Read) -> SavedPart:
    segments = [msgpack_of(field, read(segment), field.name) for segment in field.segments]
    removed = msgpack_of(field, read(field.removed), field.name)
    return SavedPart(field.shape, segments, removed, field.preserved, field.checked)


# --- work -------------------------------------------------------------------------------------------------------------


def _is_workflow(record: AgentSnapshot) -> bool:
    return len(record.fields) >= len(WORKFLOW_FIELDS) and {field.name for field in record.fields} >= WORKFLOW_FIELDS


def _add_message(work: Work, message: Envelope, wanted: Wanted, *, is_dead_letter: bool = False) -> None:
    """Add a message that no finished turn has handled."""
    if message.version == SIGNAL:
        _add_signal(work, message, wanted)
    elif message.type == _UNRECEIVED:
        inner = decode_envelope(_decode_unreceived(message.body)["envelope"], message.target)
        _add_message(work, inner, wanted, is_dead_letter=True)
    elif message.type in wanted.types and not _is_new_input(message):
        work.pending.append(
            Pending(
                message.id,
                message.source,
                message.target,
                message.type,
                abs(message.version),
                bytes(message.body),
                is_call=message.is_request,
                is_dead_letter=is_dead_letter,
            )
        )
    elif message.type in wanted.types or _may_move(message.target, message.type, wanted) or _may_carry(message):
        _list_as_not_counted(work, message.type)


def _list_as_not_counted(work: Work, name: str) -> None:
    work.not_counted[name] = work.not_counted.get(name, 0) + 1


def _is_new_input(message: Envelope) -> bool:
    """Whether no turn has paid for a message: it comes from outside, or a schedule repeats it."""
    timer = message.timer
    return message.source == OUTSIDE or (timer is not None and (timer.of_tick or timer.schedule is not None))


def _may_move(target: str, name: str, wanted: Wanted) -> bool:
    """Whether the handler of a message can change the quantity's fields."""
    return _kind_of(target) in wanted.holders and not name.startswith(_OWN_PREFIXES)


def _may_carry(message: Envelope) -> bool:
    """Whether an agent starts a workflow with this message, and so may hand an amount to it."""
    is_start = message.is_child_start or _starts_workflow(message)
    return is_start and message.source != OUTSIDE and not message.type.startswith(_OWN_PREFIXES)


def _add_signal(work: Work, signal: Envelope, wanted: Wanted) -> None:
    if signal.type == CANCEL_TYPE:
        work.cancelled += (message_id for message_id, _ in _decode_cancelled(signal.body))
    elif signal.type == ANSWER_TYPE:
        answer = decode_answer(signal.body)
        if answer.to not in wanted.types or answer.read:
            return
        _doubt_if_half_handled(work, signal.source, answer)
        if answer.value:
            work.answers.append((answer.request, answer.value))
        elif answer.error or answer.reason == REJECTED:
            work.void.append(answer.request)


def _doubt_if_half_handled(work: Work, callee: str, answer: Answer) -> None:
    is_start = answer.to == _kind_of(callee)  # what a workflow has done is known from its own journal
    if answer.changed and not is_start:
        work.doubts.append(
            f"{callee} has committed a part of {answer.to} and given it up, and its caller has not ended"
        )


class AgentWork:
    """Collects the unfinished work of one agent."""

    def __init__(self, record: AgentSnapshot, wanted: Wanted, read: Read) -> None:
        self._record = record
        self._agent = agent = record.id
        self._wanted = wanted
        self._read = read
        self._work = Work()
        self._messages: list[Envelope] = []
        """The oldest first."""
        self._entries: list[FinishedStep] = []
        self._dead: set[bytes] = set()
        if record.journal:
            self._entries += decode_journal(read(record.journal), f"finished steps of {agent}")
        for letter in decode_letters(read(record.letters), f"dead letters of {agent}") if record.letters else ():
            self._messages.append(letter.message)
            self._entries += letter.steps
            self._dead.add(letter.message.id)
        if record.mailbox:
            self._messages += decode_mailbox(read(record.mailbox), f"mailbox of {agent}")
        if record.timers:
            self._messages += [message for _, message in decode_timers(read(record.timers), f"timers of {agent}")]

    def work(self) -> Work | None:
        """Return the work, or None if nothing concerns the quantity."""
        if _is_workflow(self._record):
            self._add_workflow()
        else:
            for message in self._messages:
                self._add_handler_message(message)
        if self._entries:
            self._add_requests(self._work, self._entries)
            self._add_cancellations()
        if _is_workflow(self._record) and _kind_of(self._agent) in self._wanted.holders:
            self._doubt_if_round_has_moved()
        return None if self._work == _NO_WORK else self._work

    def _doubt_if_round_has_moved(self) -> None:
        """A total takes the messages of an open turn back, but a workflow's data may already include them."""
        taken = {message.id for message in _received(self._entries)}
        if self._field("outcome") is None:
            taken.update([message.id for message in self._messages if self._is_start(message)][:1])
        moved = [message.type for message in self._work.pending if message.id in taken]
        moved += (request.type for request in self._work.requests)
        if moved:
            cause = f"has moved it with {moved[0]} in its open round, and its data may include that or not"
            self._work.doubts.append(f"{self._agent} {cause}")

    def _add_cancellations(self) -> None:
        marked = {entry.message_id for entry in self._entries if entry.kind == CANCEL}
        declared = (message for message in self._messages if message.type in self._wanted.types)
        self._work.cancelled += (message.id for message in declared if message.turn_id in marked)

    def _add(self, message: Envelope) -> None:
        _add_message(self._work, message, self._wanted, is_dead_letter=message.id in self._dead)

    def _add_handler_message(self, message: Envelope) -> None:
        if message.type == MIGRATION_TYPE:
            if _kind_of(self._agent) in self._wanted.holders:
                self._work.doubts.append(f"{self._agent} cannot be read: its migration has not finished")
        elif message.commits and self._has_committed_a_part(message):
            self._work.doubts.append(f"{self._agent} has used ctx.commit() for {message.type}, and has not finished it")
            self._work.answers.append((message.id, b""))  # the best guess is that it has had its effect
        else:
            self._add(message)

    def _has_committed_a_part(self, message: Envelope) -> bool:
        """Whether a handler's commits so far may have changed the quantity. If not, it is like any open turn."""
        traces = {
            entry.message_id: entry.sent for entry in self._entries if entry.kind == REPLAY_HISTORY and entry.sent
        }
        sent = traces.get(message.turn_id)
        if not sent:
            return True  # an older release has made them
        trace = decode_trace(sent)
        holder = self._wanted.holders.get(_kind_of(self._agent))
        if holder is not None and not holder.other_fields.issuperset(trace.fields):
            return True
        return not self._wanted.types.isdisjoint(trace.types)

    def _add_workflow(self) -> None:
        """Each round of a workflow is one turn. Its agent also commits before the first, and after the last."""
        outcome = self._field("outcome")
        has_started = outcome is not None and not _may_continue(outcome)
        for message in self._messages:
            has_failed = outcome is not None and message.commits > 0  # it has saved its error, and will now answer
            if has_failed or (has_started and self._is_start(message)):
                self._work.void.append(message.id)
            elif message.commits and self._field("rounds_ended"):
                self._add_continued_start(message)
            else:
                self._add(message)
            has_started = has_started or self._is_start(message)

        # A message that came before the start stays in `early` when it is received.
        kept = [decode_envelope(data, self._agent) for data in self._field("early") or ()]
        received = {message.id: message for message in (*kept, *_received(self._entries))}
        for message in received.values():
            if message.id not in self._dead:
                self._add(message)
        for data in self._field("late") or ():
            message = decode_envelope(data, self._agent)
            if self._is_start(message):
                self._work.void.append(message.id)
            elif not message.is_call:  # its caller has got an error
                _add_message(self._work, message, self._wanted, is_dead_letter=True)

        if outcome is not None and _may_continue(outcome):
            self._add_continuation(_decode_continuation(outcome["result"]))

    def _add_continued_start(self, start: Envelope) -> None:
        """The finished rounds may have handed on any part of what the start has brought. Only data can tell."""
        if start.type in self._wanted.types and not _is_new_input(start):
            self._work.answers.append((start.id, b""))  # it has had its effect, or that is the best guess
            if _kind_of(self._agent) not in self._wanted.holders:
                self._work.doubts.append(f"{self._agent} has continued as new after {start.type}, and has not ended")

    def has_started(self) -> bool:
        """Whether the agent is a workflow that runs, or has ended."""
        if not _is_workflow(self._record):
            return False
        return self._field("outcome") is not None or any(map(self._is_start, self._messages))

    def _is_start(self, message: Envelope) -> bool:
        """Only the first start of a name runs the workflow. It may receive other messages of the same type."""
        if message.is_call and message.type in self._wanted.inputs.get(_kind_of(self._agent), ()):
            return True
        return message.type in self._wanted.types and _starts_workflow(message)

    def _add_continuation(self, continuation: _Continuation) -> None:
        copied = {entry.position for entry in self._entries}  # a turn that continues it starts with a copy
        entries = [entry for entry in continuation.journal if entry.position not in copied]
        work = Work()
        self._add_requests(work, entries)
        for message in _received(entries):
            _add_message(work, message, self._wanted)
        if work != _NO_WORK:
            self._work.continuations.append((continuation.parent, self._agent, work))

    def _field(self, name: str) -> Any:  # noqa: ANN401 - plain data
        field = next((field for field in self._record.fields if field.name == name and field.segments), None)
        return None if field is None else field_value(self._agent, field, self._read)

    def _add_requests(self, work: Work, entries: list[FinishedStep]) -> None:
        # The start of a child has two entries: a send with the message, and a call that gets the child's result.
        results = {entry.key: entry for entry in entries if entry.kind == CALL and entry.shown == CHILD}
        for entry in entries:
            if entry.kind == CALL and entry.shown != CHILD:
                self._add_call(work, entry)
            elif entry.kind == SEND and entry.name in self._wanted.types and entry.reason != REJECTED:
                answer = decode_note(results[entry.key].result).answer if entry.key in results else None
                if answer is None or not answer.error:
                    request = self._request(entry, entry.shown.removeprefix("to "))
                    request = replace(request, is_one_way=entry.reason == ONE_WAY)
                    work.requests.append(
                        replace(request, answer=answer.value if answer else b"", is_start=entry.key in results)
                    )

    def _add_call(self, work: Work, entry: FinishedStep) -> None:
        note = decode_note(entry.result)
        answer = note.answer
        if note.ends_with_wait and not (answer and answer.value):
            work.children.append((self._agent, note.target))
        is_undo = entry.name.startswith(UNDO_PREFIX) and entry.name != LOOK_TYPE
        if is_undo and self._wanted.holders.keys() & {_kind_of(self._agent), _kind_of(note.target)}:
            work.doubts.append(f"an undo at {self._agent} has reached {note.target}, and has not finished")
        if answer is not None and entry.name in self._wanted.types:
            _doubt_if_half_handled(work, note.target, answer)
        changes_nothing = note.read or (answer is not None and bool(answer.read or answer.error))
        if entry.name in self._wanted.types and not changes_nothing:
            request = self._request(entry, note.target)
            work.requests.append(
                replace(request, is_call=True, answer=answer.value if answer else b"", is_start=note.ends_with_wait)
            )
        elif answer is not None and not changes_nothing and _may_move(note.target, entry.name, self._wanted):
            _list_as_not_counted(work, entry.name)

    def _request(self, entry: FinishedStep, target: str) -> Request:
        return Request(
            entry.key, self._agent, target, entry.name, *decode_sent(entry.sent, f"a request of {self._agent}")
        )


def _starts_workflow(message: Envelope) -> bool:
    """Whether it comes from ``ctx.start``, whose task has the workflow's id as its token."""
    return message.token == message.target


def _may_continue(outcome: dict[str, Any]) -> bool:
    return outcome["state"] == CANCELLED and bool(outcome.get("result"))


def _received(entries: list[FinishedStep]) -> Iterator[Envelope]:
    """Yield the received messages, but no request that was rejected: its caller has moved nothing."""
    rejected = {entry.key for entry in entries if entry.kind == REPLY and entry.reason == REJECTED}
    for entry in entries:
        if entry.kind == RECEIVE and entry.state == "done" and entry.key not in rejected:
            yield replace(_decode_receipt(entry.identity).message, body=entry.result)


_NO_WORK: Final = Work()
