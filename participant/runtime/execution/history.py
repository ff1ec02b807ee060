"""Records every turn for the history that operators inspect, and uploads the records to the store.

Records are buffered in compressed blocks. A cut uploads them as one segment, and the epoch waits for that before it is
reported. So the store has the history of every turn in a committed epoch.

The history is informational, and never fails an epoch. If the store accepts the epoch's objects but not the segment,
the epoch proceeds after a timeout, and later epochs do not wait until an upload succeeds again. An alert reports this.

With durability ``turn``, a record is also written to the turn log, in its turn's batch. It is uploaded only once that
is durable, and is recovered with the log. With ``epoch``, a crash loses the buffered records, and the rollback undoes
their turns.

A *task* is all turns caused by one input, their *origin*. A *note* is a provisional record of an unfinished turn. A
*tombstone* hides the records of a deleted agent.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from participant.agents.mailbox.blockage import blockage_of
from participant.agents.persistence.history import RECORD_BYTES_MAX, make_readable, redactor_of, shortened
from participant.agents.replay.history import failed_calls_in
from participant.agents.sagas.stored import compensated_in, is_compensating
from participant.agents.workflows.status import status_of
from participant.runtime.base.backoff import JitteredBackoff
from participant.runtime.base.part import Part
from participant.runtime.base.threads import THREADS_MAX, DaemonThreads, in_thread
from participant.runtime.execution.scheduling.substates import substates_at
from participant.runtime.execution.scheduling.suspension import awaited_messages
from protocol.calls import ANSWER_TYPE, CALL, CANCELLED, CHILD, decode_answer
from protocol.control.alerts import INCOMPLETE_HISTORY, Alert, one_line
from protocol.envelope import MIGRATION_TYPE, Envelope, starts_task
from protocol.epochs.course import Course
from protocol.epochs.journal import ACCEPTED, CANCEL, FAILURE, REPLAY_HISTORY
from protocol.errors import describe
from protocol.history.names import TOMBSTONES, TURNS
from protocol.history.records import (
    COMMITTED,
    FILES,
    FORGOTTEN,
    NOTES,
    RUNNING,
    SAGA,
    SKIPPED,
    WAITING,
    Step,
    Turn,
    blocked_by_stop,
    decode_turn,
    encode_turn,
    merge_step,
    note_of,
    open_receives,
    step_of,
)
from protocol.history.segments import Block, Edges, OpenBlock, encode_segment, hash_of, put_segment, turns_in
from protocol.history.withheld import MARK, has_mark
from protocol.ids import AgentId
from protocol.limits import CONSULT_BYTES_MAX, MIB, REASON_CHARS_MAX, RUNNING_LISTED_MAX
from protocol.substates import COMPENSATING, HELD, QUEUED, UNSTARTED
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from participant.agents.agent import Agent
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn as RunningTurn
    from participant.agents.hosting.turn import TurnResult
    from participant.agents.replay.ports import Run
    from participant.machine.events import Delivery, EnterTopology
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.execution.workflow_ends import WorkflowEnds
    from participant.runtime.shared.core import Core
    from protocol.control.operator_requests import ReadRecords
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.history.reader import Listing
    from protocol.history.records import Links
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant.history")

SEGMENT_BYTES = 4 * MIB
"""A buffer of this size is uploaded without waiting for a cut. Such a segment needs no merging."""
WAITING_BYTES_MAX = 64 * MIB
"""While the store is failing, the oldest records beyond this size are dropped rather than blocking the agents."""
FIRST_WAIT_NS = 15_000_000_000
"""How long records wait for a cut. The wait doubles until one comes, since segments merge only after epochs."""
PUT_SECONDS = 10.0
"""The initial upload timeout. It doubles on each expiry, since every hung upload may hold a thread forever."""
_CLOSE_SECONDS: Final = 5.0
_LIST_SECONDS: Final = 3.0
_NOT_UPLOADED: Final = "its newest turns are not in the store yet, and exceed the response size limit"
_ALERT_NS: Final = 86_400 * 10**9
_TOMBSTONES_RETURNED_MAX: Final = 1_000
_MARKS_RETURNED_MAX: Final = 16
_QUEUED_PER_TASK: Final = 10
_LISTED_AT_ONCE: Final = 20_000
"""Agents scanned for a task listing between yields. Large, because each yield to a busy loop is slow."""
_SECOND: Final = 1_000_000_000
_threads: Final = DaemonThreads(THREADS_MAX, "participant-history")
"""Puts that hang must not use up the threads that epochs need."""
os.register_at_fork(after_in_child=_threads.reset)


class _Buffer:
    """A buffer of turn records or tombstones that have not been uploaded."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.blocks: list[Block] = []
        self.open = OpenBlock()
        self.bytes = 0
        self.removed = 0
        """The number of earlier blocks that were uploaded or dropped."""

    def seal(self) -> int:
        """Close the open block. Returns the count of all blocks so far."""
        if self.open.records:
            self.blocks.append(self.open.sealed())
            self.bytes += len(self.blocks[-1].data)
            self.open = OpenBlock()
        return self.removed + len(self.blocks)

    def drop(self, through: int) -> None:
        """Discard all blocks up to this count."""
        count = max(0, through - self.removed)
        self.bytes -= sum(len(block.data) for block in self.blocks[:count])
        self.removed += count
        del self.blocks[:count]

    def all(self) -> list[Block]:
        """Return all buffered blocks, including a copy of the open one."""
        return [*self.blocks, self.open.sealed()] if self.open.records else [*self.blocks]


def _needs_a_person(host: AgentHost, message: Envelope) -> bool:
    if host.hold_reason and host.mailbox[0][0].id == message.id:
        return False  # no answer lets it continue
    if host.parked is not None and host.parked.message.id == message.id:
        return True
    return any(question.message_id == message.turn_id for question in host.questions.values())


class _Unfinished(NamedTuple):
    """What the list of tasks needs of an unhandled message."""

    message: Envelope
    first_name: str = ""
    reason: str = ""
    took: int = 0
    receives: Sequence[Step] = ()
    substate: str = QUEUED
    is_blocked: bool = False


def _receives_of(host: AgentHost, message: Envelope) -> list[Step]:
    """The open receives of a message's turn."""
    if not host.mailbox or host.mailbox[0][0].id != message.id:
        return []
    return open_receives(awaited_messages(host) if host.suspended_turn is None else host.suspended_turn.receives)


def _first_note(blocks: list[Block], task: str) -> list[Turn]:
    """The note with a task's earliest start, if any. A turn's own record has only the start of its last replay."""
    task_hash = hash_of(task)
    turns = next((turns_in(block.data) for block in blocks if task_hash in block.hashes), [])
    notes = [turn for turn in turns if turn.message.origin == task and turn.outcome in NOTES]
    return [min(notes, key=lambda note: note.began)] if notes else []


def _marks_from(blocks: Iterable[Block], agent: str, number: int) -> Iterator[Turn]:
    """Yield an agent's marks from this record number on. They may withhold steps of an older page."""
    for block in blocks:
        for turn in turns_in(block.data):
            if turn.message.target == agent and turn.number >= number and has_mark(turn):
                marks = [step for step in turn.steps if step.name.startswith(MARK)]
                message = replace(turn.message, body=encode_turn(None))
                yield replace(turn, message=message, steps=marks, sends=[], timers=[], outputs=[])


def _as_compensated(step: Step) -> Step:
    if step.kind == CALL:
        return step
    return replace(step, course=replace(step.course or Course(exact=False), compensated=True))


def _running_at(host: AgentHost) -> Iterator[Envelope]:
    """Iterate over an agent's unhandled task messages that are not waiting for a person."""
    messages = (message for message, _ in host.unhandled() if message.version and message.origin)
    return (message for message in messages if not _needs_a_person(host, message))


class Recorder(Part):
    """The history of one participant.

    Args:
        core: The shared runtime dependencies.
        store: The cluster's object store.
        turn_log: Set with durability ``turn``.
        workflow_ends: The workflows that are still shown as running.
        active_hosts: Returns the agents whose turns run or wait.
        sleeping_hosts: Loads copies of a task's sleeping agents.
    """

    def __init__(
        self,
        core: Core,
        store: ObjectStore,
        turn_log: TurnLog | None,
        workflow_ends: WorkflowEnds,
        active_hosts: Callable[[], list[AgentHost]],
        sleeping_hosts: Callable[[str], Awaitable[list[AgentHost]]],
    ) -> None:
        self._core = core
        self._sleeping_hosts = sleeping_hosts
        self._now = core.clock.now
        self._store = store
        self._turn_log = turn_log
        self._workflow_ends = workflow_ends
        self._active_hosts = active_hosts
        self.on = False
        """Whether the cluster keeps a history."""
        self._turns = _Buffer(TURNS)
        self._tombstones = _Buffer(TOMBSTONES)
        self._redactors: dict[type, Callable[[Turn], Turn] | None] = {}
        self._answered: dict[str, dict[bytes, int]] = {}
        """Agent -> when each call of its running turn got its answer."""
        self._compensated: dict[str, Collection[Position]] = {}
        """By agent: what the sagas of the run that has just closed have compensated. A commit's journal lacks that."""
        self._failures: dict[str, dict[Position, Step]] = {}
        """Each agent's failed and abandoned calls, from `closing` until the turn's record is built."""
        self._listed: dict[bytes, int] = {}
        """Turn -> when a task listing first saw it, which keeps pagination stable."""
        self._incarnation = self._after = self._number = self._ended = 0
        self._offset = 0
        self._offset_until = -1
        """`_offset` caches wall time minus driver time, and is valid until this instant."""
        self._links: Links = {}
        self._running = self._stopped = False
        self._cuts: dict[int, tuple[int, int]] = {}
        """Open epoch -> the counts of blocks before its cut, of turns and of tombstones."""
        self._due = self._owed = (0, 0)
        """The block counts to upload (`_due`), and those that the newest committed epoch covers (`_owed`)."""
        self._writer: asyncio.Task[None] | None = None
        self._progress = asyncio.Event()
        self._failure = ""
        """The error of the last upload, or "" if it succeeded."""
        self._gave_up = False
        """Whether an epoch has timed out waiting, and no upload has succeeded since."""
        self._lost = "", 0
        """A description of the latest loss of records, and when its alert expires."""
        self._timer: Cancellable | None = None
        self._wait_ns = FIRST_WAIT_NS
        self._counts = dict.fromkeys(("history_segments", "history_bytes", "history_dropped_bytes"), 0)

    def switch(self, *, on: bool) -> None:
        """Turn recording on or off, as the leader directs."""
        if on != self.on:
            self.on = on
            self.added(self._core.roster.hosts)
            if on and self._running:
                for host in self._active_hosts():
                    if host.history is not None and host.mailbox and _needs_a_person(host, host.mailbox[0][0]):
                        self.waits(host, next((question.question for question in host.questions.values()), b""))

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            cls = type(host.agent)
            # The holder of a forgotten agent's outputs lacks the class that says what to redact.
            is_recorded = self.on and cls.__cleancut_history__ is not False and not host.forgotten
            host.history = self if is_recorded else None
            if host.history is not None and cls not in self._redactors:
                self._redactors[cls] = redactor_of(cls)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        """Drop pending failure records. A turn whose agent is deleted meanwhile is not recorded."""
        if not self._failures:
            return
        for host in hosts:
            self._failures.pop(host.id, None)
            self._compensated.pop(host.id, None)

    def entered(self, effect: EnterTopology) -> None:
        if not effect.first:
            return
        machine = self._core.machine
        turn_log = self._turn_log
        self._incarnation = machine.incarnation
        self._after = machine.newest_epoch
        self._running = True
        self._links |= {} if machine.ancestry is None else machine.ancestry.links()
        if turn_log is not None and turn_log.history is not None:
            (identity, records) = turn_log.history
            turn_log.history = None
            if self.on and identity == self._core.minted_identity():
                for record in records:
                    turn = decode_turn(record)
                    self._number = max(self._number, turn.number)
                    self._buffer(turn, record)

    # --- recording ----------------------------------------------------------------------------------------------------

    def closing(self, host: AgentHost, run: Run) -> None:
        if failures := run.failed_calls(over=True):
            self._failures[host.id] = failures | self._failures.get(host.id, {})
            if run.sagas is not None:
                self._compensated[host.id] = run.sagas.compensated

    def skipped(self, host: AgentHost, questions: Mapping[Position, Step]) -> None:
        self._failures[host.id] = dict(questions)

    def skipped_earlier(self, host: AgentHost, message: Envelope, questions: list[Step]) -> None:
        number = self._next_number(self._now())
        self._add(host, Turn(number, 0, self._incarnation, self._after, message, FILES, "", 1, steps=questions))

    def turn_committed(self, host: AgentHost, done: RunningTurn, result: TurnResult) -> None:
        """Record a turn that has just committed."""
        now = self._now()
        # Inline turns run back to back, and the scheduler reads the clock only for the first.
        took = now - (done.began if done.task is not None or done.began > self._ended else self._ended)
        turn = Turn(
            self._next_number(now),
            took,
            self._incarnation,
            self._after,
            done.envelope,
            COMMITTED,
            "",
            done.context.attempt,
        )
        if self._turn_log is not None:
            turn.fields = [change[0] for change in result.changes]
        if result.sends:
            turn.sends = [delivery[0] for delivery in result.sends]
        if result.steps or self._failures:
            failures = self._failures.pop(host.id, {})
            turn.steps = self._steps(host, turn, result.steps, failures, self._answered.pop(host.id, {}))
        if result.timers:
            turn.timers = [timer[:2] for timer in result.timers]
        if result.outputs:
            turn.outputs = list(result.outputs)
        self._add(host, turn)

    def ended(
        self,
        host: AgentHost,
        message: Envelope,
        outcome: str,
        reason: str,
        attempt: int,
        steps: Collection[FinishedStep],
        by: str = "",
        *,
        was_idle: bool = False,
    ) -> None:
        """Record a message that has ended without a commit. `by` names an operator who has ended it."""
        turn = Turn(
            self._next_number(self._now()), 0, self._incarnation, self._after, message, outcome, reason, attempt, by=by
        )
        if outcome == CANCELLED:
            turn.by = next((step.shown for step in steps if step.kind == CANCEL), "")
            has_run = message.attempts or message.commits or any(step.kind != CANCEL for step in steps)
            if was_idle and not has_run and starts_task(message):
                turn.substate = UNSTARTED
        failures = self._failures.pop(host.id, None) or failed_calls_in(steps)
        turn.steps = self._steps(host, turn, steps, failures, self._answered.pop(host.id, {}))
        self._add(host, turn)

    def discarded(self, cls: type[Agent], message: Envelope, by: str) -> None:
        """Record a cancelled message whose agent, of this class, was never created."""
        if not self.on or cls.__cleancut_history__ is False:
            return
        if cls not in self._redactors:
            self._redactors[cls] = redactor_of(cls)
        redact = self._redactors[cls]
        turn = Turn(self._next_number(self._now()), 0, self._incarnation, self._after, message, CANCELLED, "", 1, by=by)
        turn.substate = UNSTARTED if starts_task(message) else ""
        self._add(None, turn if redact is None else redact(turn))

    def decided(self, host: AgentHost, message: Envelope, outcome: str, by: str, reason: str = "") -> None:
        number = self._next_number(self._now())
        self._add(host, Turn(number, 0, self._incarnation, self._after, message, outcome, reason, 1, by=by))

    def waits(self, host: AgentHost, question: bytes = b"", since: int = 0) -> None:
        if (message := host.mailbox[0][0]).origin:
            note = self._note(message, WAITING, since // 1000 or self._next_number(self._now()))
            if question:
                note.steps = [Step("question", "", 0, "open", 0, 0, "", question, "")]
            note.substate = COMPENSATING if is_compensating(host, message.turn_id) else ""
            note.reason = "" if host.parked is None else host.parked.why or host.parked.reason
            note.took = 0 if since or host.turn is None else self._now() - host.turn.began
            self._add(host, note)

    def status_changed(self, host: AgentHost) -> None:
        message = host.mailbox[0][0]
        note = self._note(
            message, WAITING if _needs_a_person(host, message) else RUNNING, self._next_number(self._now())
        )
        note.took = 0 if host.turn is None else self._now() - host.turn.began
        note.status = status_of(host, message.turn_id)
        self._add(host, note)

    def sleeps(self, host: AgentHost, took: int = 0) -> None:
        substates = substates_at(host)
        for message in _running_at(host):
            is_current = message.id == host.mailbox[0][0].id
            # A timer that has fired can still be cancelled, and no record would end its note then.
            if message.timer is None or is_current:
                receives = _receives_of(host, message)
                note = self._note(message, WAITING if receives else RUNNING, self._next_number(self._now()))
                note.substate = substates.get(message.id, QUEUED)
                self._add(host, replace(note, steps=receives, took=took if is_current else 0))

    def _note(self, message: Envelope, outcome: str, number: int) -> Turn:
        return note_of(Turn(number, 0, self._incarnation, self._after, message, outcome, "", 1), outcome, number, [])

    def answers(self, host: AgentHost, signals: Iterable[Delivery]) -> None:
        """Record when the replies to a running turn's calls arrived."""
        now = self._wall(self._now())
        for message, _ in signals:
            if message.type == ANSWER_TYPE and message.source != host.id:
                self._answered.setdefault(host.id, {})[decode_answer(message.body).request] = now

    def forgotten(self, agent: str) -> None:
        """Record a tombstone for a deleted agent."""
        self._answered.pop(agent, None)
        self.hide(agent, self._after)

    def hide(self, agent: str, after: int) -> None:
        """Record a tombstone for an agent's turns so far, except those that follow a later epoch than `after`."""
        if self.on:
            about = Envelope(b"", AgentId(agent), AgentId(agent), "", 1, b"")
            self._add(None, Turn(self._next_number(self._now()), 0, self._incarnation, after, about, FORGOTTEN, "", 0))

    def _wall(self, now: int) -> int:
        if now > self._offset_until:
            self._offset = read_clocks().wall - now
            self._offset_until = now + _SECOND
        return now + self._offset

    def _next_number(self, now: int) -> int:
        """Return the next record number: wall-clock microseconds, made strictly increasing."""
        number = (now + self._offset if now <= self._offset_until else self._wall(now)) // 1000
        self._number = number = number if number > self._number else self._number + 1
        self._ended = now
        return number

    def _steps(
        self,
        host: AgentHost,
        turn: Turn,
        journal: Collection[FinishedStep],
        failures: dict[Position, Step],
        answered: dict[bytes, int],
    ) -> list[Step]:
        compensated = self._compensated_in(host, turn, journal, failures) if failures else ()
        steps = []
        for entry in (record for record in journal if record.kind not in {REPLAY_HISTORY, CANCEL, FAILURE, ACCEPTED}):
            if entry.kind == CALL and entry.shown == CHILD:
                continue  # the entry of its send shows it
            step = step_of(entry, answered)
            failure = failures.pop(entry.position, None)
            if failure is not None and step.kind == CALL and (step.state == "open" or step.state == failure.state):
                step = failure  # the journal has neither the text of a rejection nor the time of an error
            elif failure is not None and failure.state == SKIPPED:
                step = failure
            elif failure is not None:
                step = merge_step(failure, step)
            steps.append(_as_compensated(step) if entry.position in compensated else step)
        for position, step in failures.items():
            steps.append(_as_compensated(step) if position in compensated else step)
        return steps

    def _compensated_in(
        self, host: AgentHost, turn: Turn, journal: Collection[FinishedStep], failures: dict[Position, Step]
    ) -> Collection[Position]:
        if turn.outcome != "open":
            of_run = self._compensated.pop(host.id, ())
        else:
            run = None if host.turn is None else host.turn.context.run
            of_run = () if run is None or run.sagas is None else run.sagas.compensated
        if not any(step.kind == SAGA for step in failures.values()):
            return ()
        return {*of_run, *compensated_in(host, turn.message.turn_id, journal, failures)}

    def _encoded(self, host: AgentHost | None, turn: Turn) -> tuple[Turn, bytes]:
        if turn.reason:
            turn.reason = one_line(turn.reason, REASON_CHARS_MAX)
        if turn.message.type == MIGRATION_TYPE:  # it holds the agent's state
            turn.message = replace(turn.message, body=encode_turn(None))
        if turn.steps:
            make_readable(turn)
        if host is not None and host.lineage != host.id:
            turn.first_name = host.lineage
        if host is not None and (redact := self._redactors[type(host.agent)]) is not None:
            turn = redact(turn)
        record = encode_turn(turn)
        return (turn, record) if len(record) <= RECORD_BYTES_MAX else shortened(turn)

    def _add(self, host: AgentHost | None, turn: Turn) -> None:
        turn, record = self._encoded(host, turn)
        if self._turn_log is not None:
            self._turn_log.add_encoded(record)
        self._buffer(turn, record)

    def _buffer(self, turn: Turn, record: bytes) -> None:
        waiting = self._tombstones if turn.outcome == FORGOTTEN else self._turns
        if waiting.open.add(turn, record):
            before = waiting.bytes
            waiting.seal()
            if before < SEGMENT_BYTES <= waiting.bytes:
                self._write_soon()
            if waiting.bytes > WAITING_BYTES_MAX and waiting is self._turns:
                self._drop_oldest()
        if self._timer is None:
            self._timer = self._core.clock.call_at(self._now() + self._wait_ns, self._waited)

    def _drop_oldest(self) -> None:
        before = self._turns.bytes
        self._turns.drop(self._turns.removed + 1 + len(self._turns.blocks) // 8)
        self._counts["history_dropped_bytes"] += before - self._turns.bytes
        self._report_loss(
            f"history uploads have failed for too long, so {before - self._turns.bytes} bytes of it are lost"
        )

    def _report_loss(self, description: str) -> None:
        log.error("%s: %s", self._core.id, description)
        self._lost = description, self._now() + _ALERT_NS

    # --- into the store -----------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        """Start uploading the records from before the cut."""
        self._after = epoch
        self._wait_ns = FIRST_WAIT_NS
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._failure and not self._is_behind():
            self._stop_writer()  # its backoff may be longer than the epoch waits
        self._write_soon()
        if not self._has_stored(self._due):
            self._cuts[epoch] = self._due

    async def wait_stored(self, epoch: int, give_up: Callable[[], int]) -> None:
        """Wait until the store has what came before a cut, but not beyond the instant that `give_up` returns.

        Raises:
            SnapshotError: The turn log has failed.
        """
        through = self._cuts.get(epoch, (0, 0))
        if self._has_stored(through) or (self._gave_up and self._is_behind()):
            return
        await self._logged()  # not counted against the upload timeout
        if not await self._wait_uploaded(through, (give_up() - self._now()) / _SECOND):
            self._gave_up = True

    def committed(self, epoch: int) -> None:
        """Warn if the epoch has committed without its history, which a crash would now lose."""
        was_behind = self._is_behind()
        self._owed = self._cuts.pop(epoch, self._owed)
        if self._is_behind() and not was_behind:
            log.warning("%s: %s", self._core.id, self._why_behind())

    def dropped(self, epoch: int) -> None:
        """Restart the uploader. The store may have hung, and the next epoch must not wait for that upload."""
        self._cuts.pop(epoch, None)
        if not self._is_behind():
            self._stop_writer()
            if self._cuts:
                self._start_writer()

    def halt(self) -> None:
        """Pause for a rollback. Turns that are rolled back stay in the history."""
        self._running = False
        self._cuts.clear()
        self._answered.clear()

    def _has_stored(self, through: tuple[int, int]) -> bool:
        return self._turns.removed >= through[0] and self._tombstones.removed >= through[1]

    def _is_behind(self) -> bool:
        """Whether the store lacks records of a committed epoch."""
        return not self._has_stored(self._owed)

    def _why_behind(self) -> str:
        reason = self._failure or "the store has not answered"
        return f"epochs commit without their history, which waits in memory and would be lost in a crash: {reason}"

    async def _logged(self) -> None:
        if self._turn_log is not None and self._running:
            await self._turn_log.covered()

    async def _wait_uploaded(self, through: tuple[int, int], seconds: float) -> bool:
        """Whether all blocks up to these counts are stored within this time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self._has_stored(through):
                    self._progress.clear()
                    await self._progress.wait()
        return self._has_stored(through)

    def _waited(self) -> None:
        self._timer = None
        self._wait_ns = 2 * self._wait_ns
        self._write_soon()

    def _write_soon(self) -> None:
        self._due = self._turns.seal(), self._tombstones.seal()
        self._start_writer()

    def _start_writer(self) -> None:
        idle = self._writer is None or self._writer.done()
        if idle and not self._has_stored(self._due) and not self._core.lifetime.closed:
            self._writer = self._core.tasks.spawn(self._write(), name="history")

    def _stop_writer(self) -> None:
        if self._writer is not None:
            self._writer.cancel()
            self._writer = None

    async def _write(self) -> None:
        """Upload all blocks that are due, retrying on any error."""
        backoff = JitteredBackoff(first=0.05, most=1.0)
        timeout = PUT_SECONDS
        while not (self._has_stored(self._due) or self._stopped):
            try:
                await self._attempt(self._due, timeout)
            except Exception as error:  # noqa: BLE001 - a store of the user's may raise anything
                if isinstance(error, TimeoutError):
                    self._failure = f"the store has not answered for {timeout:g} s"
                    timeout = 2 * timeout
                else:
                    self._failure = describe(error)
                await asyncio.sleep(backoff.next())
            else:
                self._failure = ""
                self._gave_up = False

    async def _attempt(self, through: tuple[int, int], seconds: float) -> None:
        """Upload the next segment of turns and the next segment of tombstones concurrently."""
        # The history must not show a turn that a crash could still remove from the turn log.
        await self._logged()
        async with asyncio.timeout(seconds):
            if self._tombstones.removed >= through[1]:
                await self._put(self._turns, through[0])
                return
            puts = map(self._put, (self._turns, self._tombstones), through, strict=False)
            for error in filter(None, await asyncio.gather(*puts, return_exceptions=True)):
                raise error

    async def _put(self, waiting: _Buffer, through: int) -> None:
        blocks = []
        size = 0
        for block in waiting.blocks[: max(0, through - waiting.removed)]:
            if size < 2 * SEGMENT_BYTES:
                blocks.append(block)
                size += len(block.data)
        if not blocks or self._stopped:
            return
        end = waiting.removed + len(blocks)
        loop = asyncio.get_running_loop()
        size = await loop.run_in_executor(_threads, self._put_now, waiting.prefix, blocks, {**self._links})
        self._counts["history_bytes"] += size
        self._counts["history_segments"] += 1
        waiting.drop(end)
        self._progress.set()

    def _put_now(self, prefix: str, blocks: list[Block], links: Links) -> int:
        key, data = encode_segment(prefix, blocks, links)
        put_segment(self._store, key, data)
        return len(data)

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        """Upload the remaining records. If that fails, the result is the same as after a crash."""
        self._stop_writer()
        self._due = self._turns.seal(), self._tombstones.seal()
        with suppress(Exception):
            async with asyncio.timeout(_CLOSE_SECONDS):
                while not (self._has_stored(self._due) or self._stopped):
                    await self._attempt(self._due, _CLOSE_SECONDS)
        if self._is_behind():
            self._report_loss("the participant stopped before its history was uploaded, so records of turns are lost")
        self.stop()

    def alerts(self) -> list[Alert]:
        """Alert while records of committed epochs are not uploaded, and for a day after any were lost."""
        details = [self._lost[0]] if self._lost[0] and self._now() < self._lost[1] else []
        details += [self._why_behind()] if self._is_behind() else []
        return [Alert(kind=INCOMPLETE_HISTORY, detail="; ".join(details))] if details else []

    def statistics(self) -> dict[str, int]:
        return {**self._counts, "history_waiting_bytes": self._turns.bytes + self._turns.open.bytes}

    # --- queries ------------------------------------------------------------------------------------------------------

    def source(self) -> tuple[ObjectStore, Listing, Links]:
        """The arguments for a `protocol.offline.history.Lookup` in this process."""
        from protocol.storage.listing import list_sizes

        return self._store, list_sizes, dict(self._links)

    async def unstored(self, query: ReadRecords) -> dict[str, Any]:
        """Return the matching records that are not uploaded yet, in hex.

        If the response is truncated, ``cut_at`` is the number of the last record included.
        """
        shows_state = query.tasks or (query.origin and not query.finished_only)
        if shows_state and (ends := self._workflow_ends.pending(query.origin)):
            await self._workflow_ends.wait(ends[-1])
        if query.tasks:
            return await self._for_tasks()
        response = await self._matching(query)
        if query.origin and response["cut_at"]:
            # The totals of a task need all its records, so those that do not fit go through the store.
            self._write_soon()
            uploaded = await self._wait_uploaded(self._due, _LIST_SECONDS)
            response = await self._matching(query)
            # After an upload, only turns that have ended since the request can be left out.
            if response["cut_at"] and not uploaded:
                response["missing"] = [(self._core.id, _NOT_UPLOADED)]
        return response

    async def _matching(self, query: ReadRecords) -> dict[str, Any]:
        agent = query.agent
        origin = query.origin
        before = query.before
        limit = query.limit
        with_open = origin and not query.finished_only
        asleep = await self._sleeping_hosts(origin) if with_open and self.on else []
        self.added(asleep)
        blocks = self._turns.all()
        tombstones = self._tombstones.all()
        if not (agent or origin):
            return {
                "edges": [(*edge, count) for edge, count in sum((block.edges for block in blocks), Edges()).items()]
            }
        records = []
        open_budget = CONSULT_BYTES_MAX // 8
        if with_open:
            for record in chain(map(encode_turn, self._ending(origin)), self._unfinished(origin, asleep)):
                open_budget -= len(record)
                if open_budget < 0:
                    break
                records.append(record)
        more_open = self._core.id if open_budget < 0 else ""
        name_hash = hash_of(agent or origin)
        before = before or 1 << 63
        direction = -1 if agent else 1

        def wanted(turn: Turn) -> bool:
            matches = turn.message.target == agent if agent else turn.message.origin == origin
            return matches and turn.number < before and turn.outcome not in NOTES

        def answer() -> dict[str, Any]:
            candidates = (block for block in blocks[::direction] if block.first < before and name_hash in block.hashes)
            budget = CONSULT_BYTES_MAX // 5
            cut_at = 0
            turns = (turn for block in candidates for turn in turns_in(block.data)[::direction])
            for count, turn in enumerate(islice(filter(wanted, turns), limit + 1)):
                records.append(encode_turn(turn))
                budget -= len(records[-1])
                if budget < 0 or (origin and count == limit):
                    cut_at = turn.number
                    break
            if origin:
                records.extend(map(encode_turn, _first_note(blocks, origin)))
            elif query.before:
                newer = (block for block in blocks if block.last >= before and name_hash in block.hashes)
                records.extend(map(encode_turn, islice(_marks_from(newer, agent, before), _MARKS_RETURNED_MAX)))
            # A task can involve any agent. Beyond the limit, deleted agents stay visible until the next epoch.
            deletions = (
                tombstone
                for block in tombstones
                if origin or name_hash in block.hashes
                for tombstone in turns_in(block.data)
            )
            records.extend(map(encode_turn, islice(deletions, _TOMBSTONES_RETURNED_MAX)))
            return {"records": [data.hex() for data in records], "cut_at": cut_at, "more_open": more_open}

        return await in_thread(answer)

    async def _for_tasks(self) -> dict[str, Any]:
        """All blocks that the store lacks, and open records for the messages that wait for no person."""
        budget = CONSULT_BYTES_MAX * 2 // 5
        missing = []
        if self._turns.bytes + self._tombstones.bytes > budget // 4:
            self._write_soon()
            await self._wait_uploaded(self._due, _LIST_SECONDS)
        # Read running turns before finished ones, so that a turn that ends in between is not missed.
        running, complete = await self._running_blocks()
        if not complete:
            missing.append(f"more than {RUNNING_LISTED_MAX:,} messages wait there; the others do not count as running")
        # Nothing is awaited from here on, so each pending end among the finished turns has its note.
        ending = _Buffer(TURNS)
        for end in self._ending():
            # A workflow that has saved a rejection raises it in a further turn, whose record would count as failed.
            for note in (end, replace(end, message=replace(end.message, commits=end.message.commits + 1))):
                if ending.open.add(note, encode_turn(note)):
                    ending.seal()
        blocks = [*self._tombstones.all(), *ending.all(), *self._turns.all(), *running]
        included = [block.data.hex() for block in blocks if (budget := budget - len(block.data)) >= 0]
        if len(included) < len(blocks):
            missing.append(_NOT_UPLOADED)
        if not self._running:
            missing.append("its agents are not running at the moment, so tasks that are not done may be shown as done")
        return {"blocks": included, "missing": [(self._core.id, reason) for reason in missing]}

    def _ending(self, task: str = "") -> Iterator[Turn]:
        """Yield open records for the workflows whose end a crash can still undo, so that they count as running."""
        for end in self._workflow_ends.pending(task)[:RUNNING_LISTED_MAX]:
            host = self._core.roster.get(end.start.target)
            if host is not None and host.history is not None:
                note = self._note(end.start, "open", self._next_number(self._now()))
                yield replace(note, first_name=end.first_name)

    async def _running_blocks(self) -> tuple[list[Block], bool]:
        """Return blocks of notes for the running messages, and whether the list is complete."""
        hosts = self._core.roster.work.busy() if self._running else []
        unrouted = [message for message, _ in self._core.machine.router.unrouted]
        seen: Counter[tuple[str, str, str]] = Counter()

        def is_needed(message: Envelope, substate: str = QUEUED) -> bool:
            """A few queued messages show that a task is running. All those of a batch would crowd out other tasks."""
            key = message.origin, message.target.partition("/")[0], substate
            seen[key] += 1
            return seen[key] <= _QUEUED_PER_TASK

        running: list[_Unfinished] = []
        for count, message in enumerate(chain(unrouted, self._core.roster.backlog.envelopes()), 1):
            if message.version and message.origin and is_needed(message):
                host = self._core.roster.get(message.target)
                blockage = None if host is None else blockage_of(host)
                reason = "" if blockage is None else blockage.reason
                running.append(_Unfinished(message, reason=reason, is_blocked=blockage is not None))
                if len(running) > RUNNING_LISTED_MAX:
                    break
            if count % _LISTED_AT_ONCE == 0:
                await asyncio.sleep(0)
        for at in range(0, len(hosts), _LISTED_AT_ONCE):
            if at:
                await asyncio.sleep(0)
            for host in hosts[at : at + _LISTED_AT_ONCE]:
                # Most agents have no message, or only one that already has a note.
                is_noted = bool(host.questions or host.suspended_turn) and not host.hold_reason
                if (len(host.mailbox) > is_noted or host.retries) and host.history:
                    running += islice(self._running_with(host, is_needed), RUNNING_LISTED_MAX + 1 - len(running))
        now = self._next_number(self._now())
        before = self._listed

        def encoded() -> tuple[list[Block], dict[bytes, int]]:
            blocks = _Buffer(TURNS)
            listed = {}
            for message, first_name, reason, took, receives, substate, is_blocked in running[:RUNNING_LISTED_MAX]:
                number = listed[message.turn_id] = before.get(message.turn_id, now - took // 1000)
                note = replace(
                    self._note(message, "open", number), reason=reason, first_name=first_name, steps=[*receives]
                )
                note.substate, note.is_blocked = substate, is_blocked
                if blocks.open.add(note, encode_turn(note)):
                    blocks.seal()
            return blocks.all(), listed

        blocks, self._listed = await in_thread(encoded)
        return blocks, len(running) <= RUNNING_LISTED_MAX

    def _running_with(self, host: AgentHost, is_needed: Callable[[Envelope, str], bool]) -> Iterator[_Unfinished]:
        failed = {retry.message.id: retry.reason for retry in host.retrying()}
        turn = host.turn
        blockage = blockage_of(host)
        explained: set[str] = set()
        substates = substates_at(host)
        for message in _running_at(host):
            substate = substates.get(message.id, QUEUED)
            is_blocked = blockage is not None and message.origin != blockage.task
            # The record of a started turn is always needed, because it overrides a stored note that the turn waits.
            # So is a task's first blocked message, which may be the only one that explains why the task stalls.
            is_first_blocked = is_blocked and message.origin not in explained
            if message.turn_id not in host.journals and not is_first_blocked and not is_needed(message, substate):
                continue
            if host.stopped:
                reason = blocked_by_stop(host.id)
            elif blockage is not None and is_blocked:
                reason = blockage.reason
            elif reason := host.hold_reason if substate == HELD else failed.get(message.id, ""):
                reason = self._encoded(host, replace(self._note(message, "open", 0), reason=reason))[0].reason
            explained.add(message.origin)
            took = self._now() - turn.began if turn is not None and turn.envelope.id == message.id else 0
            # After a retry or a restart, only its first step shows how old the turn is.
            if began := next((step.began for step in host.journals.get(message.turn_id, {}).values() if step.began), 0):
                took = max(took, self._wall(self._now()) - began)
            yield _Unfinished(
                message, host.lineage, reason, took, _receives_of(host, message), substate, is_blocked or host.stopped
            )

    def _unfinished(self, origin: str, asleep: Iterable[AgentHost]) -> Iterator[bytes]:
        """Records for the turns of a task that run, or wait for their agent, an attempt or a decision."""
        now = self._now()
        candidates = (*self._core.roster.work.having((origin,)), *asleep)
        for host in (candidate for candidate in candidates if candidate.mailbox or candidate.retries):
            failed = {retry.message.id: retry.reason for retry in host.retrying()}
            substates = None
            for message, _ in host.unhandled():
                # Version 0 marks internal messages, such as the answers to calls.
                if message.origin != origin or not message.version or host.history is None:
                    continue
                running = host.turn is not None and host.turn.envelope.id == message.id
                parked = host.parked if host.parked is not None and host.parked.message.id == message.id else None
                reason = parked.reason if parked is not None else failed.get(message.id, "")
                took = now - host.turn.began if running and host.turn is not None else 0
                turn = Turn(self._next_number(now), took, self._incarnation, self._after, message, "open", reason, 0)
                turn.attempt = message.attempts + 1
                turn.parked = parked is not None
                substates = substates_at(host) if substates is None else substates
                turn.substate = substates.get(message.id, QUEUED)
                if turn.substate == HELD:
                    turn.reason = host.hold_reason
                journal = host.journals.get(message.turn_id, {}).values()
                run = host.turn.context.run if running and host.turn is not None else None
                failures = failed_calls_in(journal) if run is None else run.failed_calls(over=False)
                failures = {
                    position: step
                    for position, step in failures.items()
                    if (step.kind, step.state) != ("question", "open")
                }
                turn.steps = self._steps(host, turn, journal, failures, self._answered.get(host.id, {}))
                turn.steps += [
                    Step(
                        "question",
                        "",
                        question.ordinal,
                        "open",
                        self._wall(now) - now + question.at,
                        0,
                        "",
                        question.question,
                        "",
                    )
                    for question in host.questions.values()
                    if question.message_id == message.turn_id
                ]
                last_event = max((step.ended for step in turn.steps), default=0)
                turn.steps += [replace(step, began=last_event) for step in _receives_of(host, message)]
                yield self._encoded(host, turn)[1]
