"""Keeps a record of each turn, and brings the records into the store.

Records wait in memory, in compressed blocks. A cut sends them off as one segment, beside the epoch's own objects, and the
epoch is reported only when that is stored. So the store has all turns that a committed epoch has.

With durability ``turn`` a record is also in the log, in the batch of its turn. It goes to the store only once that is
durable, and a process that continues from the log takes it up again. With ``epoch`` a crash loses the records that wait,
and the rollback undoes their turns.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from participant.agents.history import RECORD_BYTES_MAX, make_readable, redactor_of, shortened
from participant.agents.trail import mishaps_in
from participant.runtime.base.backoff import Backoff
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from protocol.calls import ANSWER_TYPE, CALL, decode_answer
from protocol.control.alerts import one_line
from protocol.envelope import MIGRATION_TYPE, Envelope
from protocol.epochs.journal import CANCEL, TRAIL
from protocol.errors import SnapshotError, StoreError
from protocol.history.names import TOMBSTONES, TURNS
from protocol.history.records import COMMITTED, FORGOTTEN, Step, Turn, decode_turn, encode_turn, followed, step_of
from protocol.history.segments import Block, Edges, OpenBlock, encode_segment, hash_of, turns_in
from protocol.ids import AgentId
from protocol.limits import CONSULT_BYTES_MAX, MIB, REASON_CHARS_MAX
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

    from participant.agents.context import TurnRun
    from participant.agents.host import AgentHost, TurnResult
    from participant.agents.host import Turn as RunningTurn
    from participant.machine.events import Delivery, EnterTopology
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.core import Core
    from participant.runtime.turn_log.log import TurnLog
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
_CLOSE_SECONDS: Final = 5.0
_TOMBSTONES_TOLD_MAX: Final = 1_000
_SECOND: Final = 1_000_000_000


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
        self._incarnation = self._after = self._number = self._ended = 0
        self._offset, self._offset_until = 0, -1
        """The time of day less the driver's time, and for how long that is taken to hold."""
        self._links: Links = {}
        self._running = self._stopped = False
        self._cuts: dict[int, tuple[int, int]] = {}
        self._writing = asyncio.Lock()
        self._between_cuts: list[asyncio.Task[None]] = []
        """Writes that no epoch has asked for, and that so have no deadline."""
        self._timer: Cancellable | None = None
        self._wait_ns = FIRST_WAIT_NS
        self._counts = dict.fromkeys(("history_segments", "history_bytes", "history_dropped_bytes"), 0)

    def switch(self, *, on: bool) -> None:
        """The leader has said whether the cluster keeps a history."""
        if on != self.on:
            self.on = on
            self.added(self._core.roster.hosts)

    def added(self, hosts: Sequence[AgentHost]) -> None:
        """See `Part`."""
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
        """See `Part`."""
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
        """See `Historian`."""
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
        mishaps = self._mishaps.pop(host.id, None) or mishaps_in(steps)
        turn.steps = self._steps(steps, mishaps, self._answered.pop(host.id, {}))
        self._add(host, turn)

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
        log.error(
            "%s: the store has taken no history for too long, so the oldest %d bytes of it are lost",
            self._core.id,
            before - self._turns.bytes,
        )

    # --- into the store -----------------------------------------------------------------------------------------------

    def cut(self, epoch: int) -> None:
        """See `Part`."""
        self._after, self._wait_ns = epoch, FIRST_WAIT_NS
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        through = self._sealed()
        if self._turns.blocks or self._tombstones.blocks:
            self._cuts[epoch] = through

    def dropped(self, epoch: int) -> None:
        """See `Part`. A put that hangs may have held the epoch up, and must not do so with the next one."""
        self._cuts.pop(epoch, None)
        while self._between_cuts:
            self._between_cuts.pop().cancel()

    def of_cut(self, epoch: int, give_up: int) -> asyncio.Task[None] | None:
        """Begin to store what came before a cut. None: there is nothing. The task raises `StoreError`."""
        through = self._cuts.pop(epoch, None)
        return None if through is None else asyncio.get_running_loop().create_task(self._write(through, give_up))

    def halt(self) -> None:
        """See `Part`. The turns that are undone stay in the history."""
        self._running = False
        self._cuts.clear()
        self._answered.clear()

    def _sealed(self) -> tuple[int, int]:
        return self._turns.seal(), self._tombstones.seal()

    def _waited(self) -> None:
        self._timer, self._wait_ns = None, 2 * self._wait_ns
        self._write_soon()

    def _write_soon(self) -> None:
        async def write() -> None:
            try:
                await self._write(self._sealed())
            except SnapshotError as error:
                log.warning("%s: the history waits in memory for the next epoch: %s", self._core.id, error)

        if not self._core.lifetime.closed:
            self._between_cuts = [each for each in self._between_cuts if not each.done()]
            self._between_cuts.append(self._core.tasks.spawn(write(), name="history"))

    async def _write(self, through: tuple[int, int], give_up: int = 0) -> None:
        """Store all blocks up to these counts. After an error it tries again, until this instant."""
        if self._turn_log is not None and self._running:
            await self._turn_log.covered()
        async with self._writing:
            if self._tombstones.gone >= through[1]:
                await self._put(self._turns, through[0], give_up)
                return
            puts = (self._put(*each, give_up) for each in zip((self._turns, self._tombstones), through, strict=True))
            for error in filter(None, await asyncio.gather(*puts, return_exceptions=True)):
                raise error

    async def _put(self, waiting: _Waiting, through: int, give_up: int) -> None:
        backoff = Backoff(first=0.05, most=1.0)
        while waiting.gone < through and not self._stopped:
            blocks, size = [], 0
            for block in waiting.blocks[: through - waiting.gone]:
                if size < 2 * SEGMENT_BYTES:
                    blocks.append(block)
                    size += len(block.data)
            end = waiting.gone + len(blocks)
            try:
                self._counts["history_bytes"] += await in_thread(self._put_now, waiting.prefix, blocks, {**self._links})
            except StoreError:
                if self._now() >= give_up:
                    raise
                await asyncio.sleep(backoff.next())
            else:
                self._counts["history_segments"] += 1
                waiting.drop(end)

    def _put_now(self, prefix: str, blocks: list[Block], links: Links) -> int:
        key, data = encode_segment(prefix, blocks, links)
        self._store.put(key, data)
        return len(data)

    def stop(self) -> None:
        """See `Part`."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        """Store what still waits."""
        through = self._sealed()
        if not self._stopped and (self._turns.blocks or self._tombstones.blocks):
            with suppress(SnapshotError, TimeoutError):  # then it is as after a crash
                async with asyncio.timeout(_CLOSE_SECONDS):
                    await self._write(through)
        self.stop()

    def statistics(self) -> dict[str, int]:
        """See `Part`."""
        return {**self._counts, "history_waiting_bytes": self._turns.bytes + self._turns.open.bytes}

    # --- for people ---------------------------------------------------------------------------------------------------

    async def unstored(self, agent: str, origin: str, before: int, limit: int) -> dict[str, Any]:
        """The records that an operator asks for and the store lacks, in hex. ``cut_at``: the last number that had room."""
        blocks, tombstones = self._turns.all(), self._tombstones.all()
        if not (agent or origin):
            return {"edges": [(*edge, count) for edge, count in sum((each.edges for each in blocks), Edges()).items()]}
        records = [*self._unended(origin)] if origin else []
        name, before, way = hash_of(agent or origin), before or 1 << 63, -1 if agent else 1

        def wanted(turn: Turn) -> bool:
            found = turn.message.target == agent if agent else turn.message.origin == origin
            return found and turn.number < before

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
            return {"records": [each.hex() for each in records], "cut_at": cut_at}

        return await in_thread(answer)

    def _unended(self, origin: str) -> Iterator[bytes]:
        """Records for the turns of a task that run, or wait for an attempt or a decision."""
        now = self._now()
        for host in self._troubled():
            failed = {each.message.id: each.reason for each in host.retrying()}
            head = [host.mailbox[0][0]] if host.mailbox else []
            for message in {each.id: each for each in (*head, *(each.message for each in host.retrying()))}.values():
                if message.origin != origin or host.history is None:
                    continue
                running = host.turn is not None and host.turn.envelope.id == message.id
                reason = host.parked.reason if host.parked is not None else failed.get(message.id, "")
                took = now - host.turn.began if running and host.turn is not None else 0
                turn = Turn(self._next(now), took, self._incarnation, self._after, message, "open", reason, 0)
                turn.attempt = message.attempts + 1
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
