"""Reconstructs the open turns of a stopped program: the messages that it would handle next, and their progress.

The epoch has the messages that were waiting at its cut, the log has those received or handled since, and the effect
ledger has their steps and questions. No application class is loaded, so redaction cannot run: values are shown only
for classes that are recorded as having no secrets.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from participant.agents.mailbox.cancelling import why_left_out
from participant.agents.persistence.history import RECORD_BYTES_MAX, shortened, without_values
from participant.agents.replay.history import decode_traits, failed_calls_in
from participant.agents.sagas.stored import Phase, stored_actions
from participant.agents.steps.interrupted import resumable_tools, retries_by_itself
from participant.agents.steps.rules import finished_of
from participant.effects.coverage import is_shared
from participant.effects.entries import Kind, State
from participant.logs.turns import records as logged
from participant.runtime.offline import folder_reader
from participant.runtime.offline.stored_dead_letters import base_of
from participant.runtime.offline.stored_rows import StoredRows
from participant.runtime.offline.stored_timers import StoredTimers
from protocol.calls import ANSWER_TYPE, CALL, CANCELLED, decode_answer
from protocol.envelope import Envelope
from protocol.epochs import contents, layers
from protocol.epochs.course import IN_DOUBT, Course
from protocol.epochs.journal import CANCEL, RECEIVE, REPLAY_HISTORY, with_call_note
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import record_in
from protocol.epochs.stored import StoredEpoch, read_objects, read_outline, with_members
from protocol.errors import StoreError
from protocol.history.records import (
    Step,
    Turn,
    blocked_by_parking,
    blocked_by_stop,
    encode_turn,
    open_receives,
    step_of,
)
from protocol.offline.history import Unanswered
from protocol.offline.reader import EpochReader
from protocol.restore.last_program import read_last_program
from protocol.substates import COMPENSATING, QUEUED
from protocol.system.folder import LOCAL_NAME, local_root
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from participant.effects.entries import Entry
    from participant.runtime.offline.folder_reader import Logs
    from protocol.epochs.journal import FinishedStep, OpenQuestion, Position
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.offline.history import Lookup
    from protocol.ports import ObjectStore
    from protocol.restore.ancestry import LeftOut

_decode: Final = msgspec.msgpack.Decoder(Envelope).decode


def add_open_turns(
    lookup: Lookup,
    folder: Logs | None,
    store: ObjectStore,
    *,
    cluster: str,
    epoch: int,
    incarnation: int,
    origin: str = "",
    left_out: Sequence[LeftOut] = (),
) -> None:
    """Add the open turns to a history lookup, along with notes on what could not be read. Blocks.

    Args:
        lookup: Receives the results.
        folder: The program's or cluster's folder, its database rows, or None if there is only the store.
        store: The cluster's store.
        cluster: The cluster's name.
        epoch: The newest epoch of this incarnation, or the one that it started from; 0 if there is none.
        incarnation: Logs of other incarnations are ignored.
        origin: If given, include only the turns of this task.
        left_out: The rules by which restores have excluded input.
    """
    local = local_root(folder / LOCAL_NAME, cluster) if isinstance(folder, Path) else folder
    timers = StoredTimers(store, epoch)
    work = _OpenTurns(store, origin, timers)
    try:
        here = folder_reader.participants_in(local) if local and local.is_dir() else []
        work.read({logs.name: logs for logs in here if folder_reader.is_here(logs)}, epoch, incarnation, left_out)
        lookup.unanswered += unseen(local, store, epoch=epoch, steps=True)
    except StoreError as error:
        lookup.unanswered.append(Unanswered("open work", f"it cannot be read: {error}"))
        return
    program = read_last_program(folder) if isinstance(folder, Path) else folder and folder.last_program()
    lookup.unstored += work.turns(program.history if program else {}, epoch, incarnation)
    lookup.count_timers = timers.count


def unseen(local: Logs | None, store: ObjectStore, *, epoch: int, steps: bool) -> list[Unanswered]:
    """List the epoch's participants whose later turns (or, with `steps`, whose steps) are not in the local files."""
    if not epoch:
        return []
    missing = []
    for row in with_members(store, read_outline(store, epoch)).members:
        own = local and local / row.participant
        if not row.left and not (own and folder_reader.is_here(own)):
            why = f"its log is not in this folder, so what it did after epoch {epoch} may be missing"
            missing.append(Unanswered(row.participant, why))
        elif steps and not isinstance(local, StoredRows) and _ledger_is_elsewhere(store, row.snapshot):
            why = "its steps and questions are kept outside of this folder, and are read only while it runs"
            missing.append(Unanswered(row.participant, why))
    return missing


def _ledger_is_elsewhere(store: ObjectStore, snapshot: str) -> bool:
    """Whether the effect ledger is shared or custom. An unnamed one is custom, except in old, unlayered snapshots."""
    first = next(read_objects(store, snapshot))
    name = first.head.snapshot.ledger
    return is_shared(name) if name else first.data.startswith(layers.MAGIC)


class _OpenTurns:
    """Collects the messages of one task, or of all, and what is known of their turns."""

    def __init__(self, store: ObjectStore, origin: str, timers: StoredTimers) -> None:
        self._store = store
        self._origin = origin
        self._timers = timers
        self._stopped_agents: set[str] = set()
        self._now = self._time = read_clocks().wall
        self._messages: dict[bytes, tuple[Envelope, int]] = {}
        """Each with the time at which it was first seen. Timers and dead letters are among them."""
        self._open: dict[bytes, bool] = {}
        """Whether each message is pending. Timers have no entry, because the log does not record when they fire."""
        self._failed: dict[bytes, tuple[int, str]] = {}
        self._receives: dict[bytes, tuple[str, ...]] = {}
        """The message types for which each sleeping workflow waits."""
        self._answers: dict[bytes, bytes] = {}
        self._journals: defaultdict[bytes, dict[Position, FinishedStep]] = defaultdict(dict)
        self._questions: defaultdict[bytes, list[OpenQuestion]] = defaultdict(list)
        self._pages: defaultdict[bytes, list[Entry]] = defaultdict(list)
        self._entries: defaultdict[bytes, list[Entry]] = defaultdict(list)

    def read(self, folders: Mapping[str, Logs], epoch: int, incarnation: int, left_out: Sequence[LeftOut]) -> None:
        """Read the epoch and these participants' folders."""
        newest = StoredEpoch(self._store, read_outline(self._store, epoch)) if epoch else None
        rows = {} if newest is None else newest.rows
        bases = {name: base_of(own, incarnation) for name, own in folders.items()}
        inputs = {} if epoch else dict.fromkeys(folders, 0)
        for name in rows:
            assert newest is not None
            stored = newest
            base = bases.get(name)
            if base is not None and base.snapshot and base.epoch != epoch:
                # The process has ended before it heard of the newest epoch, so its log begins earlier.
                stored = StoredEpoch(self._store, read_outline(self._store, base.epoch))
            self._cut(stored, name)
            if isinstance(position := stored.without_sleepers(name).input_position, int):
                inputs[name] = position
        for name, own in folders.items():
            if (base := bases[name]) is not None:
                self._time = base.at
                for record in folder_reader.records_after(own, base.position, turns=True):
                    self._logged(record)
                    self._track_agent(record)
            if name in inputs:
                entered = max(inputs[name], 0 if base is None else base.input_from)
                self._add(folder_reader.inputs_after(own, entered, left_out))
        ledgers = {own.name if isinstance(own, Path) else "": own for own in folders.values()}  # a database has one
        for own in ledgers.values():
            for entry in folder_reader.read_effects(own).entries.values():
                if entry.kind is Kind.REPLAY_HISTORY:
                    self._pages[entry.message_id].append(entry)
                elif entry.state is not State.RELEASED:
                    self._entries[entry.assignments[-1].message_id].append(entry)

    def _add(self, messages: Iterable[Envelope], *, waiting: bool = True) -> None:
        for message in messages:
            if message.type == ANSWER_TYPE:
                self._answers[decode_answer(message.body).request] = message.body
            elif message.version and message.origin and self._origin in {"", message.origin}:
                self._messages.setdefault(message.id, (message, self._time))
                if waiting:  # the receiver's log may have been read before the sender's
                    self._open.setdefault(message.id, True)

    def _cut(self, stored: StoredEpoch, name: str) -> None:
        reader = EpochReader(self._store, stored.outline, samples=True)
        part = stored.without_sleepers(name)
        self._time = stored.outline.started_at
        asleep = {sleeper.agent for sleeper in stored.sleeping(name, self._origin)} if self._origin else set()
        filed = (record_in(part, agent_id, ChunkReader(self._store)) for agent_id in sorted(asleep))
        for agent in {snapshot.id: snapshot for snapshot in (*stored.unfiled(name), *filter(None, filed))}.values():
            self._agent(reader, agent)
        if part.unrouted or part.backlog:
            self._add(reader.unrouted(name))
        if stored.rows[name].left:
            return
        for channel in part.incoming:
            self._add(reader.channel(channel.source, name) if channel.messages else ())

    def _agent(self, reader: EpochReader, agent: AgentSnapshot) -> None:
        known = len(self._messages)
        # Only a failed turn counts: the log does not show when a stop for too many dead letters ends.
        has_full_letters = agent.stop_cause is not None and agent.stop_cause.full
        if agent.dead and not has_full_letters:
            self._stopped_agents.add(agent.id)
        if agent.mailbox:
            self._add(contents.decode_mailbox(reader.read(agent.mailbox), agent.id))
        if agent.waits is not None:
            self._receives[agent.waits.messages[0].turn_id] = agent.waits.receives
        if agent.timers:
            timers = [message for _, message in contents.decode_timers(reader.read(agent.timers), agent.id)]
            self._add(timers, waiting=False)
        if agent.letters:
            letters = [letter.message for letter in contents.decode_letters(reader.read(agent.letters), agent.id)]
            self._add(letters, waiting=False)
            self._open.update((message.id, False) for message in letters)
        if len(self._messages) > known:
            for step in contents.decode_journal(reader.read(agent.journal), agent.id):
                self._journals[step.message_id][step.position] = step
            for question in contents.decode_questions(reader.read(agent.questions), agent.id):
                self._questions[question.message_id].append(question)

    def _logged(self, record: logged.Record) -> None:
        self._time = getattr(record, "at", self._time)
        if isinstance(record, logged.TurnRecord | logged.CallRecord):
            self._add(_decode(send[2]) for send in record.sends)
        match record:
            case logged.TakenRecord() | logged.ReceivedRecord():
                self._add([_decode(record.envelope)])
            case logged.TurnRecord():
                self._add((_decode(data) for _, data in record.timers), waiting=False)
                self._failed.pop(record.message, None)
                self._open[record.message] = continues = isinstance(record, logged.CommitRecord)
                if continues and record.message in self._messages:
                    message, _ = self._messages[record.message]
                    self._messages[message.id] = replace(message, commits=message.commits + 1), record.at
            case logged.CallRecord() if record.entry is not None:
                self._journals[record.entry.message_id][record.entry.position] = record.entry
                self._receives.pop(record.entry.message_id, None)
                if record.entry.kind == RECEIVE:
                    self._open[record.entry.key] = False
            case logged.FailedRecord():
                self._open[record.message] = True
                self._failed[record.message] = (record.attempts, record.reason)
            case logged.EndedRecord():
                self._add([record.letter.message] if record.letter else ())
                self._open[record.message] = record.stopped
                self._failed[record.message] = (0, record.reason)
            case logged.UndeliveredRecord():
                self._open[record.letter.message.id] = False
            case logged.DecidedRecord():
                self._add([record.rejected.message] if record.rejected else ())
                self._open[record.message] = record.retried
            case logged.DiscardedRecord():
                self._open.update(dict.fromkeys(record.messages, False))
            case logged.ForgottenRecord() if record.with_mailbox:
                gone = (envelope for envelope, _ in self._messages.values() if envelope.target == record.agent)
                self._open.update((envelope.id, False) for envelope in gone)
            case _:
                pass

    def _track_agent(self, record: logged.Record) -> None:
        """Apply a record to its agent's timers, and to whether the agent has stopped."""
        match record:
            case logged.TurnRecord():
                self._timers.end(record.agent, record.message)
                self._timers.change(record.agent, (_decode(data) for _, data in record.timers))
                self._stopped_agents.discard(record.agent)
            case logged.EndedRecord():
                self._timers.end(record.agent, record.message)
                if record.stopped:
                    self._stopped_agents.add(record.agent)
            case logged.DiscardedRecord():
                self._timers.end(record.agent, *record.messages)
            case logged.ResumedRecord():
                self._stopped_agents.discard(record.agent)
            case logged.ForgottenRecord():
                self._timers.forget(record.agent)
                self._stopped_agents.discard(record.agent)
            case _:
                pass

    def turns(self, history: Mapping[str, bool], epoch: int, incarnation: int) -> Iterator[Turn]:
        """Yield a record per pending message. `history` maps kinds to shown (True), hidden (False) or no values."""
        parked_by: dict[str, str] = {}
        for number, (message, since) in enumerate(self._messages.values(), self._now // 1000):
            begun = message.attempts or any(entry.closed_after < 0 for entry in self._entries.get(message.turn_id, ()))
            show_values = history.get(message.target.partition("/")[0])
            if show_values is False or not self._open.get(message.id, begun or message.turn_id in self._journals):
                continue
            self._timers.end(message.target, message.id)
            failed, reason = self._failed.get(message.id, (message.attempts, ""))
            steps = self._steps(message.turn_id) + open_receives(self._receives.get(message.turn_id, ()))
            since = min((step.began for step in steps if step.began), default=since)  # noqa: PLW2901 - known better
            took = max(0, number * 1000 - since)
            turn = Turn(number, took, incarnation, epoch, message, "open", reason, failed + 1, steps=steps)
            if any(action.phase is Phase.COMPENSATING for action in stored_actions(self._pages_of(message.turn_id))):
                turn.substate = COMPENSATING
            if why := why_left_out(message):
                turn = Turn(number, 0, incarnation, epoch, message, CANCELLED, why, 1)
            turn = turn if show_values else without_values(turn)
            # As on a running program, only the list says what blocks a message.
            if turn.outcome == "open" and not self._origin:
                if message.target in self._stopped_agents:
                    turn.reason, turn.substate, turn.is_blocked = blocked_by_stop(message.target), QUEUED, True
                elif any(step.in_doubt for step in steps):
                    parked_by[message.target] = message.origin
                elif parked_by.get(message.target, message.origin) != message.origin:
                    turn.reason, turn.substate, turn.is_blocked = blocked_by_parking(message.target), QUEUED, True
            yield turn if len(encode_turn(turn)) <= RECORD_BYTES_MAX else shortened(turn)[0]

    def _pages_of(self, turn: bytes) -> tuple[FinishedStep, ...]:
        """Return the entries among which a turn's replay history is."""
        return *self._journals.get(turn, {}).values(), *map(finished_of, self._pages.get(turn, ()))

    def _steps(self, turn: bytes) -> list[Step]:
        entries = self._entries.get(turn, [])
        resumable = resumable_tools((entry.name for entry in entries), entries)
        steps = {(entry.kind.value, entry.name, entry.ordinal, entry.key): _step(entry, resumable) for entry in entries}
        for position, entry in self._journals.get(turn, {}).items():
            if entry.kind == CALL and entry.state == "open" and entry.key in self._answers:
                steps[position] = step_of(with_call_note(entry, answer=decode_answer(self._answers[entry.key])), {})
            elif entry.kind not in {REPLAY_HISTORY, CANCEL} and (entry.state == "done" or position not in steps):
                steps[position] = step_of(entry, {})
        for position, seen in failed_calls_in(self._pages_of(turn)).items():
            step = steps.get(position)
            if step and step.in_doubt and step.course and seen.course and seen.course.claim == step.course.claim:
                steps[position] = replace(seen, state="open")  # The replay history has its error and attempt count.
        known = {entry.token for entry in entries}
        asked = (question for question in self._questions.get(turn, ()) if question.token not in known)
        return [
            *steps.values(),
            *(Step("question", "", question.ordinal, "open", 0, 0, "", question.question, "") for question in asked),
        ]


def _step(entry: Entry, resumable: set[str]) -> Step:
    if entry.ended:
        return step_of(finished_of(entry), {})
    harmless = entry.kind is Kind.QUESTION or (entry.traits and decode_traits(entry.traits).repeatable)
    step = Step(
        entry.kind.value,
        entry.name,
        entry.ordinal,
        "open",
        entry.claimed_at,
        0,
        entry.shown,
        entry.payload if entry.kind is Kind.QUESTION else b"",
        entry.reason,
    )
    if harmless or retries_by_itself(entry, resumable):
        return step
    return replace(step, course=Course(IN_DOUBT, exact=False, claim=entry.claim_id))
