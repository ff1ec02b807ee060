"""Keeps a record of each turn, and brings the records into the store.

Records wait in memory, in compressed blocks. A cut sends them off as one segment, beside the epoch's own objects, and the
epoch waits for it before it is reported. So the store has all turns that a committed epoch has.

But the history is only a record, and never fails an epoch. If the store takes the epoch's objects and not the segment, the
epoch goes on after a while, and later ones do not wait until a put has succeeded again. An alert says so meanwhile.

With durability ``turn`` a record is also in the log, in the batch of its turn. It goes to the store only once that is
durable, and a process that continues from the log takes it up again. With ``epoch`` a crash loses the records that wait,
and the rollback undoes their turns.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from participant.agents.persistence.history import RECORD_BYTES_MAX, make_readable, redactor_of, shortened
from participant.agents.replay.history import mishaps_in
from participant.runtime.base.backoff import Backoff
from participant.runtime.base.part import Part
from participant.runtime.base.threads import THREADS_MAX, DaemonThreads, in_thread
from protocol.calls import ANSWER_TYPE, CALL, CANCELLED, decode_answer
from protocol.control.alerts import INCOMPLETE_HISTORY, Alert, one_line
from protocol.envelope import MIGRATION_TYPE, Envelope
from protocol.epochs.journal import CANCEL, TRAIL
from protocol.errors import describe
from protocol.history.names import TOMBSTONES, TURNS
from protocol.history.records import (
    COMMITTED,
    FORGOTTEN,
    NOTES,
    RUNNING,
    WAITING,
    Step,
    Turn,
    decode_turn,
    encode_turn,
    followed,
    note_of,
    step_of,
)
from protocol.history.segments import Block, Edges, OpenBlock, encode_segment, hash_of, put_segment, turns_in
from protocol.ids import AgentId
from protocol.limits import CONSULT_BYTES_MAX, MIB, REASON_CHARS_MAX, RUNNING_LISTED_MAX
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence

    from participant.agents.context import TurnRun
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn as RunningTurn
    from participant.agents.hosting.turn import TurnResult
    from participant.machine.events import Delivery, EnterTopology
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from protocol.control.operator_requests import ReadRecords
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.history.records import Links
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant.history")

SEGMENT_BYTES = 4 * MIB
"""So many bytes of blocks do not wait for a cut. Nobody need merge a segment of this size."""
WAITING_BYTES_MAX = 64 * MIB
"""While the store fails, the oldest records beyond this are dropped. The agents must not stand still for their history."""
FIRST_WAIT_NS = 15_000_000_000
"""Records wait so long for a cut. The wait doubles until one comes, since segments are merged only after epochs."""
PUT_SECONDS = 10.0
"""A put without an answer is made again after so long. The time doubles, since each such put may hold a thread for ever."""
_CLOSE_SECONDS: Final = 5.0
_LIST_SECONDS: Final = 3.0
_ALERT_NS: Final = 86_400 * 10**9
_TOMBSTONES_TOLD_MAX: Final = 1_000
_LISTED_AT_ONCE: Final = 20_000
"""Agents that a list of tasks looks at before it lets turns run. A busy event loop takes long to come back."""
_SECOND: Final = 1_000_000_000
_threads: Final = DaemonThreads(THREADS_MAX, "participant-history")
"""Puts that hang must not use up the threads that epochs need."""
os.register_at_fork(after_in_child=_threads.reset)


class _Waiting:
    """Records of one sort that the store does not have."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.blocks: list[Block] = []
        self.open = OpenBlock()
        self.bytes = 0
        self.gone = 0
        """How many blocks there were before these."""

    def seal(self) -> int:
        """Close the open block. Returns the count of all blocks so far."""
        if self.open.records:
            self.blocks.append(self.open.sealed())
            self.bytes += len(self.blocks[-1].data)
            self.open = OpenBlock()
        return self.gone + len(self.blocks)

    def drop(self, through: int) -> None:
        """Let go of all blocks up to this count."""
        count = max(0, through - self.gone)
        self.bytes -= sum(len(each.data) for each in self.blocks[:count])
        self.gone += count
        del self.blocks[:count]

    def all(self) -> list[Block]:
        """With the open one, which stays open."""
        return [*self.blocks, self.open.sealed()] if self.open.records else [*self.blocks]


def _needs_a_person(host: AgentHost, message: Envelope) -> bool:
    if host.parked is not None and host.parked.message.id == message.id:
        return True
    return any(each.message_id == message.turn_id for each in host.questions.values())


def _running_at(host: AgentHost) -> Iterator[Envelope]:
    """The messages of tasks that an agent has not handled, and that wait for no person."""
    messages = (each for each, _ in host.unhandled() if each.version and each.origin)
    return (each for each in messages if not _needs_a_person(host, each))


class Recorder(Part):
    """The history of one participant.

    Args:
        core: The driver's.
        store: The cluster's.
        turn_log: Set with durability ``turn``.
        troubled: Returns the agents whose turns run or wait.
    """

    def __init__(
        self, core: Core, store: ObjectStore, turn_log: TurnLog | None, troubled: Callable[[], list[AgentHost]]
    ) -> None:
        self._core = core
        self.asleep: Callable[[str], Awaitable[list[AgentHost]]] | None = None
        """See `SleepingTurns.copies`; the driver sets it."""
        self._now = core.clock.now
        self._store = store
        self._turn_log = turn_log
        self._troubled = troubled
        self.on = False
        """Whether the cluster keeps a history."""
        self._turns, self._tombstones = _Waiting(TURNS), _Waiting(TOMBSTONES)
        self._redactors: dict[type, Callable[[Turn], Turn] | None] = {}
        self._answered: dict[str, dict[bytes, int]] = {}
        """Agent -> when each call of its running turn got its answer."""
        self._mishaps: dict[str, dict[Position, Step]] = {}
        """By agent, from `closing` until the record is made."""
        self._listed: dict[bytes, int] = {}
        """Turn -> when a list of tasks first saw it. So it keeps its place from page to page."""
        self._incarnation = self._after = self._number = self._ended = 0
        self._offset, self._offset_until = 0, -1
        """The time of day less the driver's time, and for how long that is taken to hold."""
        self._links: Links = {}
        self._running = self._stopped = False
        self._cuts: dict[int, tuple[int, int]] = {}
        """Open epoch -> the counts of blocks before its cut, of turns and of tombstones."""
        self._due = self._owed = (0, 0)
        """The counts that the writer is to reach, and those of the newest committed epoch."""
        self._writer: asyncio.Task[None] | None = None
        self._progress = asyncio.Event()
        self._failure = ""
        """Why the last put has failed; "": it has not."""
        self._gave_up = False
        """An epoch has waited in vain, and no put has succeeded since."""
        self._lost = "", 0
        """The newest loss of records, and until when it is an alert."""
        self._timer: Cancellable | None = None
        self._wait_ns = FIRST_WAIT_NS
        self._counts = dict.fromkeys(("history_segments", "history_bytes", "history_dropped_bytes"), 0)

    def switch(self, *, on: bool) -> None:
        """The leader has said whether the cluster keeps a history."""
        if on != self.on:
            self.on = on
            self.added(self._core.roster.hosts)
            for host in self._troubled() if on and self._running else ():
                if host.history is not None and host.mailbox and _needs_a_person(host, host.mailbox[0][0]):
                    self.waits(host, next((each.question for each in host.questions.values()), b""))

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            cls = type(host.agent)
            host.history = self if self.on and cls.__cleancut_history__ is not False else None
            if host.history is not None and cls not in self._redactors:
                self._redactors[cls] = redactor_of(cls)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        """See `Part`. A turn whose agent is forgotten meanwhile gets no record."""
        for host in hosts if self._mishaps else ():
            self._mishaps.pop(host.id, None)

    def entered(self, effect: EnterTopology) -> None:
        if not effect.first:
            return
        machine, turn_log = self._core.machine, self._turn_log
        self._incarnation, self._after, self._running = machine.incarnation, machine.newest_epoch, True
        self._links |= {} if machine.ancestry is None else machine.ancestry.links()
        if turn_log is not None and turn_log.history is not None:
            (identity, records), turn_log.history = turn_log.history, None
            for record in records if self.on and identity == self._core.minted_identity() else ():
                turn = decode_turn(record)
                self._number = max(self._number, turn.number)
                self._keep(turn, record)

    # --- as things happen ---------------------------------------------------------------------------------------------

    def closing(self, host: AgentHost, run: TurnRun) -> None:
        if found := run.mishaps(over=True):
            self._mishaps[host.id] = found

    def turn_committed(self, host: AgentHost, done: RunningTurn, result: TurnResult) -> None:
        """A turn has just committed."""
        now = self._now()
        # Turns without a task run one after the other, and the scheduler looks at the clock only for the first.
        took = now - (done.began if done.task is not None or done.began > self._ended else self._ended)
        turn = Turn(
            self._next(now), took, self._incarnation, self._after, done.envelope, COMMITTED, "", done.context.attempt
        )
        if self._turn_log is not None:
            turn.fields = [change[0] for change in result.changes]
        if result.sends:
            turn.sends = [each[0] for each in result.sends]
        if result.steps or self._mishaps:
            turn.steps = self._steps(result.steps, self._mishaps.pop(host.id, {}), self._answered.pop(host.id, {}))
        if result.timers:
            turn.timers = [each[:2] for each in result.timers]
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
    ) -> None:
        """A message has had its last attempt, and no turn has committed."""
        turn = Turn(self._next(self._now()), 0, self._incarnation, self._after, message, outcome, reason, attempt)
        if outcome == CANCELLED:
            turn.by = next((each.shown for each in steps if each.kind == CANCEL), "")
        mishaps = self._mishaps.pop(host.id, None) or mishaps_in(steps)
        turn.steps = self._steps(steps, mishaps, self._answered.pop(host.id, {}))
        self._add(host, turn)

    def decided(self, host: AgentHost, message: Envelope, outcome: str, by: str, reason: str = "") -> None:
        number = self._next(self._now())
        self._add(host, Turn(number, 0, self._incarnation, self._after, message, outcome, reason, 1, by=by))

    def waits(self, host: AgentHost, question: bytes = b"", since: int = 0) -> None:
        if (message := host.mailbox[0][0]).origin:
            note = self._note(message, WAITING, since // 1000 or self._next(self._now()))
            if question:
                note.steps = [Step("question", "", 0, "open", 0, 0, "", question, "")]
            note.reason = "" if host.parked is None else host.parked.why or host.parked.reason
            note.took = 0 if since or host.turn is None else self._now() - host.turn.began
            self._add(host, note)

    def sleeps(self, host: AgentHost) -> None:
        for message in _running_at(host):
            # A timer that has fired can still be cancelled, and no record would end its note then.
            if message.timer is None or message.id == host.mailbox[0][0].id:
                self._add(host, self._note(message, RUNNING, self._next(self._now())))

    def _note(self, message: Envelope, outcome: str, number: int) -> Turn:
        return note_of(Turn(number, 0, self._incarnation, self._after, message, outcome, "", 1), outcome, number, [])

    def answers(self, host: AgentHost, signals: Iterable[Delivery]) -> None:
        """An agent whose turn runs has taken these out of its mailbox."""
        now = self._wall(self._now())
        for message, _ in signals:
            if message.type == ANSWER_TYPE and message.source != host.id:
                self._answered.setdefault(host.id, {})[decode_answer(message.body).request] = now

    def forgotten(self, agent: str) -> None:
        """An agent has ended for good. Its records are to go."""
        self._answered.pop(agent, None)
        if self.on:
            about = Envelope(b"", AgentId(agent), AgentId(agent), "", 1, b"")
            self._add(None, Turn(self._next(self._now()), 0, self._incarnation, self._after, about, FORGOTTEN, "", 0))

    def _wall(self, now: int) -> int:
        if now > self._offset_until:
            self._offset, self._offset_until = read_clocks().wall - now, now + _SECOND
        return now + self._offset

    def _next(self, now: int) -> int:
        number = (now + self._offset if now <= self._offset_until else self._wall(now)) // 1000
        self._number = number = number if number > self._number else self._number + 1
        self._ended = now
        return number

    @staticmethod
    def _steps(
        journal: Iterable[FinishedStep], mishaps: dict[Position, Step], answered: dict[bytes, int]
    ) -> list[Step]:
        steps = []
        for entry in (each for each in journal if each.kind not in {TRAIL, CANCEL}):
            step, mishap = step_of(entry, answered), mishaps.pop(entry.position, None)
            if mishap is not None and step.kind == CALL and (step.state == "open" or step.state == mishap.state):
                step = mishap  # the journal has neither the text of a rejection nor the time of an error
            elif mishap is not None:
                step = followed(mishap, step)
            steps.append(step)
        return [*steps, *mishaps.values()]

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
        self._keep(turn, record)

    def _keep(self, turn: Turn, record: bytes) -> None:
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
        self._turns.drop(self._turns.gone + 1 + len(self._turns.blocks) // 8)
        self._counts["history_dropped_bytes"] += before - self._turns.bytes
        self._lose(f"the store has taken no history for too long, so {before - self._turns.bytes} bytes of it are lost")

    def _lose(self, what: str) -> None:
        log.error("%s: %s", self._core.id, what)
        self._lost = what, self._now() + _ALERT_NS

    # --- into the store -----------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        """Begin to store what came before the cut."""
        self._after, self._wait_ns = epoch, FIRST_WAIT_NS
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._failure and not self._is_behind():
            self._stop_writer()  # its pause may be longer than the epoch waits
        self._write_soon()
        if not self._has_stored(self._due):
            self._cuts[epoch] = self._due

    async def wait_stored(self, epoch: int, give_up: Callable[[], int]) -> None:
        """Wait until the store has what came before a cut, but not beyond the instant that `give_up` returns.

        Raises:
            SnapshotError: The log of turns has failed.
        """
        through = self._cuts.get(epoch, (0, 0))
        if self._has_stored(through) or (self._gave_up and self._is_behind()):
            return
        await self._logged()  # the time that this takes is not the store's
        if not await self._comes(through, (give_up() - self._now()) / _SECOND):
            self._gave_up = True

    def committed(self, epoch: int) -> None:
        """From here on a crash would lose the records before this epoch's cut that still wait."""
        was_behind = self._is_behind()
        self._owed = self._cuts.pop(epoch, self._owed)
        if self._is_behind() and not was_behind:
            log.warning("%s: %s", self._core.id, self._why_behind())

    def dropped(self, epoch: int) -> None:
        """The store may have hung for the whole epoch. The next one must not wait for a put that never returns."""
        self._cuts.pop(epoch, None)
        if not self._is_behind():
            self._stop_writer()
            if self._cuts:
                self._start_writer()

    def halt(self) -> None:
        """See `Part`. The turns that are undone stay in the history."""
        self._running = False
        self._cuts.clear()
        self._answered.clear()

    def _has_stored(self, through: tuple[int, int]) -> bool:
        return self._turns.gone >= through[0] and self._tombstones.gone >= through[1]

    def _is_behind(self) -> bool:
        """Whether the store lacks records of a committed epoch."""
        return not self._has_stored(self._owed)

    def _why_behind(self) -> str:
        why = self._failure or "the store has not answered"
        return f"epochs commit without their history, which waits in memory and would be lost in a crash: {why}"

    async def _logged(self) -> None:
        if self._turn_log is not None and self._running:
            await self._turn_log.covered()

    async def _comes(self, through: tuple[int, int], seconds: float) -> bool:
        """Whether all blocks up to these counts are stored within this time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self._has_stored(through):
                    self._progress.clear()
                    await self._progress.wait()
        return self._has_stored(through)

    def _waited(self) -> None:
        self._timer, self._wait_ns = None, 2 * self._wait_ns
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
        """Store all blocks that are due. No error ends this."""
        backoff, patience = Backoff(first=0.05, most=1.0), PUT_SECONDS
        while not (self._has_stored(self._due) or self._stopped):
            try:
                await self._attempt(self._due, patience)
            except Exception as error:  # noqa: BLE001 - a store of the user's may raise anything
                if isinstance(error, TimeoutError):
                    self._failure, patience = f"the store has not answered for {patience:g} s", 2 * patience
                else:
                    self._failure = describe(error)
                await asyncio.sleep(backoff.next())
            else:
                self._failure, self._gave_up = "", False

    async def _attempt(self, through: tuple[int, int], seconds: float) -> None:
        """Put the next segment of turns, and beside it that of tombstones."""
        await self._logged()
        async with asyncio.timeout(seconds):
            if self._tombstones.gone >= through[1]:
                await self._put(self._turns, through[0])
                return
            puts = map(self._put, (self._turns, self._tombstones), through)
            for error in filter(None, await asyncio.gather(*puts, return_exceptions=True)):
                raise error

    async def _put(self, waiting: _Waiting, through: int) -> None:
        blocks, size = [], 0
        for block in waiting.blocks[: max(0, through - waiting.gone)]:
            if size < 2 * SEGMENT_BYTES:
                blocks.append(block)
                size += len(block.data)
        if not blocks or self._stopped:
            return
        end, loop = waiting.gone + len(blocks), asyncio.get_running_loop()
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
        """Store what still waits. If that fails, it is as after a crash."""
        self._stop_writer()
        self._due = self._turns.seal(), self._tombstones.seal()
        with suppress(Exception):
            async with asyncio.timeout(_CLOSE_SECONDS):
                while not (self._has_stored(self._due) or self._stopped):
                    await self._attempt(self._due, _CLOSE_SECONDS)
        if self._is_behind():
            self._lose("the participant ends before the store has taken its history, so records of turns are lost")
        self.stop()

    def alerts(self) -> list[Alert]:
        """One while records of committed epochs wait, and for a day after any were lost."""
        details = [self._lost[0]] if self._lost[0] and self._now() < self._lost[1] else []
        details += [self._why_behind()] if self._is_behind() else []
        return [Alert(kind=INCOMPLETE_HISTORY, detail="; ".join(details))] if details else []

    def statistics(self) -> dict[str, int]:
        return {**self._counts, "history_waiting_bytes": self._turns.bytes + self._turns.open.bytes}

    # --- for people ---------------------------------------------------------------------------------------------------

    async def unstored(self, what: ReadRecords) -> dict[str, Any]:
        """The records that an operator asks for and the store lacks, in hex. ``cut_at``: the last number that had room."""
        if what.tasks:
            return await self._for_tasks()
        agent, origin, before, limit = what.agent, what.origin, what.before, what.limit
        asleep = await self.asleep(origin) if origin and self.on and self.asleep is not None else []
        self.added(asleep)
        blocks, tombstones = self._turns.all(), self._tombstones.all()
        if not (agent or origin):
            return {"edges": [(*edge, count) for edge, count in sum((each.edges for each in blocks), Edges()).items()]}
        records, open_room = [], CONSULT_BYTES_MAX // 8
        for record in self._unended(origin, asleep) if origin else ():
            if (open_room := open_room - len(record)) < 0:
                break
            records.append(record)
        missing = [(self._core.id, "it has more open turns of this task than are shown")] * (open_room < 0)
        name, before, way = hash_of(agent or origin), before or 1 << 63, -1 if agent else 1

        def wanted(turn: Turn) -> bool:
            found = turn.message.target == agent if agent else turn.message.origin == origin
            return found and turn.number < before and turn.outcome not in NOTES

        def answer() -> dict[str, Any]:
            having = (each for each in blocks[::way] if each.first < before and name in each.hashes)
            room, cut_at = CONSULT_BYTES_MAX // 5, 0
            for turn in islice(filter(wanted, (x for each in having for x in turns_in(each.data)[::way])), limit + 1):
                records.append(encode_turn(turn))
                if (room := room - len(records[-1])) < 0:
                    cut_at = turn.number
                    break
            # A task may have any agent. Beyond so many, it shows forgotten ones until the next epoch.
            graves = (x for each in tombstones if origin or name in each.hashes for x in turns_in(each.data))
            records.extend(map(encode_turn, islice(graves, _TOMBSTONES_TOLD_MAX)))
            return {"records": [each.hex() for each in records], "cut_at": cut_at, "missing": missing}

        return await in_thread(answer)

    async def _for_tasks(self) -> dict[str, Any]:
        """All blocks that the store lacks, and open records for the messages that wait for no person."""
        room, missing = CONSULT_BYTES_MAX * 2 // 5, []
        if self._turns.bytes + self._tombstones.bytes > room // 4:
            self._write_soon()
            await self._comes(self._due, _LIST_SECONDS)
        # In this order, a turn that ends meanwhile is in one of the two.
        running, whole = await self._running_blocks()
        if not whole:
            missing.append(f"more than {RUNNING_LISTED_MAX:,} messages wait there; the others do not count as running")
        blocks = [*self._tombstones.all(), *self._turns.all(), *running]
        told = [each.data.hex() for each in blocks if (room := room - len(each.data)) >= 0]
        if len(told) < len(blocks):
            missing.append("its newest turns are not in the store yet, and are too many to be sent")
        if not self._running:
            missing.append("its agents do not run at the moment, so tasks that are not done may be shown as done")
        return {"blocks": told, "missing": [(self._core.id, why) for why in missing]}

    async def _running_blocks(self) -> tuple[list[Block], bool]:
        """Also says whether these are all."""
        hosts = [*self._core.roster.hosts] if self._running else []
        unrouted = (each for each, _ in self._core.machine.router.unrouted if each.version and each.origin)
        found = [(each, "", "", 0) for each in islice(unrouted, RUNNING_LISTED_MAX + 1)]
        for at in range(0, len(hosts), _LISTED_AT_ONCE):
            if at:
                await asyncio.sleep(0)
            for host in hosts[at : at + _LISTED_AT_ONCE]:
                # Most have no message, or one whose turn has left a note.
                if (len(host.mailbox) > bool(host.questions or host.away) or host.retries) and host.history:
                    found += islice(self._running_with(host), RUNNING_LISTED_MAX + 1 - len(found))
        now, before = self._next(self._now()), self._listed

        def encoded() -> tuple[list[Block], dict[bytes, int]]:
            blocks, listed = _Waiting(TURNS), {}
            for message, first_name, reason, took in found[:RUNNING_LISTED_MAX]:
                number = listed[message.turn_id] = before.get(message.turn_id, now - took // 1000)
                note = replace(self._note(message, "open", number), reason=reason, first_name=first_name)
                if blocks.open.add(note, encode_turn(note)):
                    blocks.seal()
            return blocks.all(), listed

        blocks, self._listed = await in_thread(encoded)
        return blocks, len(found) <= RUNNING_LISTED_MAX

    def _running_with(self, host: AgentHost) -> Iterator[tuple[Envelope, str, str, int]]:
        """Each running message with its agent's first name, its last error, and the time for which its turn has run."""
        failed, turn = {each.message.id: each.reason for each in host.retrying()}, host.turn
        for message in _running_at(host):
            if reason := failed.get(message.id, ""):
                reason = self._encoded(host, replace(self._note(message, "open", 0), reason=reason))[0].reason
            took = self._now() - turn.began if turn is not None and turn.envelope.id == message.id else 0
            yield message, host.lineage, reason, took

    def _unended(self, origin: str, asleep: Iterable[AgentHost]) -> Iterator[bytes]:
        """Records for the turns of a task that run, or wait for their agent, an attempt or a decision."""
        now = self._now()
        for host in (each for each in (*self._core.roster.hosts, *asleep) if each.mailbox or each.retries):
            failed = {each.message.id: each.reason for each in host.retrying()}
            for message, _ in host.unhandled():
                if message.origin != origin or not message.version or host.history is None:
                    continue
                running = host.turn is not None and host.turn.envelope.id == message.id
                parked = host.parked if host.parked is not None and host.parked.message.id == message.id else None
                reason = parked.reason if parked is not None else failed.get(message.id, "")
                took = now - host.turn.began if running and host.turn is not None else 0
                turn = Turn(self._next(now), took, self._incarnation, self._after, message, "open", reason, 0)
                turn.attempt, turn.parked = message.attempts + 1, parked is not None
                journal = host.journals.get(message.turn_id, {}).values()
                run = host.turn.context.run if running and host.turn is not None else None
                mishaps = mishaps_in(journal) if run is None else run.mishaps(over=False)
                mishaps = {of: each for of, each in mishaps.items() if (each.kind, each.state) != ("question", "open")}
                turn.steps = self._steps(journal, mishaps, self._answered.get(host.id, {}))
                turn.steps += [
                    Step(
                        "question", "", each.ordinal, "open", self._wall(now) - now + each.at, 0, "", each.question, ""
                    )
                    for each in host.questions.values()
                    if each.message_id == message.turn_id
                ]
                yield self._encoded(host, turn)[1]
