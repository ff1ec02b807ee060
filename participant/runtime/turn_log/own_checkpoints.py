"""Takes a participant's own checkpoints, so that a restart replays little however rare epochs are.

The agents are frozen and encoded as for an epoch, and work on meanwhile. To the `Capturer` it is an epoch that never commits.
So a checkpoint has what has changed since the last epoch, and no epoch ever names a chunk that only this disk has.
"""

from __future__ import annotations

import asyncio
import logging
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from participant.machine.events import Positions
from participant.runtime.base.part import Part
from participant.runtime.turn_log.checkpoint_files import HEAD, Checkpoint, own_prefix
from participant.snapshots.packing import join
from protocol.control.alerts import one_line
from protocol.control.restarts import Restart
from protocol.epochs.manifest import LocalSnapshot
from protocol.errors import FencedError, StoreError, describe
from protocol.limits import CAPTURE_SLICE_NS, CHECKPOINT_IDLE_NS, CHECKPOINT_RETRY_NS, MIB
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.core import Core
    from participant.runtime.epochs.writer import EpochWriter
    from participant.runtime.hosting.restorer import Restorer
    from participant.runtime.hosting.sleepers import Sleepers
    from participant.runtime.outside.input_gate import InputGate
    from participant.runtime.turn_log.log import TurnLog
    from participant.runtime.turns.scheduler import TurnScheduler
    from participant.snapshots.capture import Frozen

log = logging.getLogger("cleancut.participant.turns")

_NO_EPOCH: Final = 0
_RECORD_BYTES: Final = 200
"""Each agent takes about so much in the head, even if it has not changed."""
_IDLE_SHARE: Final = 1000
"""An idle participant needs only this part of the limit."""
BUSY_FACTOR: Final = 4
IDLE_FACTOR: Final = 32
"""Checkpoints write at most about so many times the bytes of the log. A large state is not written for a few turns."""

# What a restart takes, measured on one core of a small cloud machine.
_NS_PER_RECORD: Final = 6_000
_NS_PER_LOG_BYTE: Final = 5
_NS_PER_STATE_BYTE: Final = 5
_NS_PER_AGENT: Final = 130_000
_NS_PER_SLEEPER: Final = 20_000
_NS_PER_FILED_SLEEPER: Final = 300
_NS_PER_INPUT_BYTE: Final = 20


class OwnCheckpoints(Part):
    """The own checkpoints of one participant."""

    def __init__(
        self,
        core: Core,
        turn_log: TurnLog,
        *,
        scheduler: TurnScheduler,
        epoch_writer: EpochWriter,
        sleepers: Sleepers,
        restorer: Restorer,
        gate: InputGate,
        limit: int,
    ) -> None:
        self._core = core
        self._scheduler = scheduler
        self._epoch_writer = epoch_writer
        self._sleepers = sleepers
        self._restorer = restorer
        self._gate = gate
        self._log = turn_log
        self._limit = limit
        self._frozen: Frozen | None = None
        """The checkpoint that is being written."""
        self._timer: Cancellable | None = None
        self._seen = -1
        """Position of the log when the timer was set."""
        self._quiet = -1
        """A position at which the log has stood still."""
        self._retry_at = 0
        self._trouble = ""
        self.taken = 0
        """Since this process began."""

    def look(self) -> None:
        """Begin a checkpoint if one is due. Call this directly after `TurnLog.tick`, when the log has all that has happened."""
        turn_log = self._log
        waiting = turn_log.replay_bytes
        if not self._limit or waiting <= self._limit // _IDLE_SHARE:
            return
        cost = turn_log.start.cost or (len(self._core.roster.hosts) + len(self._sleepers.asleep.recent)) * _RECORD_BYTES
        if waiting <= cost // IDLE_FACTOR:
            return
        if self._timer is None:
            self._seen = turn_log.position
            self._timer = self._core.clock.call_at(self._core.clock.now() + CHECKPOINT_IDLE_NS, self._ring)
        due = waiting >= max(self._limit, cost // BUSY_FACTOR) or self._quiet == turn_log.position
        if due and self._frozen is None and self._may_begin():
            self._begin()

    def _ring(self) -> None:
        self._timer, self._quiet = None, self._seen
        self._core.wake()

    def _may_begin(self) -> bool:
        member = self._core.machine.topology is not None and self._scheduler.running
        return member and self._log.settled and self._core.clock.now() >= self._retry_at

    def halt(self) -> None:
        """See `Part`."""
        self._epoch_writer.capturer.dropped(_NO_EPOCH)

    def committed(self, epoch: int) -> None:
        """See `Part`. The log has another base now."""
        del epoch
        self._trouble = ""
        self.halt()

    def stop(self) -> None:
        """See `Part`."""
        self.halt()
        if self._timer is not None:
            self._timer.cancel()

    def statistics(self) -> dict[str, int]:
        """See `Part`."""
        return {"own_checkpoints": self.taken}

    def restart(self) -> Restart:
        """What a restart would take now."""
        turn_log, start = self._log, self._log.start
        awake, asleep = len(self._core.roster.hosts), len(self._sleepers.asleep)
        state_bytes = start.state_bytes or self._epoch_writer.capturer.state_bytes or self._restorer.state_bytes
        ns = (
            (turn_log.position - start.position) * _NS_PER_RECORD
            + turn_log.replay_bytes * _NS_PER_LOG_BYTE
            + state_bytes * _NS_PER_STATE_BYTE * awake // max(1, awake + asleep)
            + awake * _NS_PER_AGENT
            + len(self._sleepers.asleep.recent) * _NS_PER_SLEEPER
            + len(self._sleepers.asleep.filed) * _NS_PER_FILED_SLEEPER
            + (0 if self._gate.log is None else self._gate.log.size) * _NS_PER_INPUT_BYTE
        )
        return Restart(
            ms=ns // 1_000_000, replay_bytes=turn_log.replay_bytes, checkpoint=bool(start.files), trouble=self._trouble
        )

    def _begin(self) -> None:
        core = self._core
        now = core.clock.now()
        machine, capturer = core.machine, self._epoch_writer.capturer
        self._scheduler.touch_waiting()
        frozen = self._frozen = capturer.freeze(
            _NO_EPOCH,
            core.roster.hosts,
            unrouted=[data for _, data in machine.router.unrouted],
            now=now,
            input_tokens=machine.router.inputs.blocks(),
            tracked=True,
        )
        streams = machine.streams_now()
        positions = Positions(
            sent={peer: each.sent for peer, each in streams.items()},
            received={peer: each.received for peer, each in streams.items()},
            clock=now,
        )
        cut = self._log.cut_alone(core.roster.hosts, positions)
        head = Checkpoint(
            cut=cut,
            unacknowledged={peer: each.items for peer, each in streams.items() if each.items},
            stepped=list(self._log.stepped),
            log_bytes=self._log.bytes_since_base,
            snapshot=LocalSnapshot(
                cluster=core.cluster,
                participant=core.id,
                incarnation=machine.incarnation,
                session=machine.session,
                epoch=1,  # nobody reads this or the topology
                topology=1,
                agents=(),
                outgoing=(),
                incoming=(),
                input_position=self._gate.position or msgspec.UNSET,
                ledger=self._log.ledger() or msgspec.UNSET,
                shards=core.machine.router.shards or msgspec.UNSET,
                shard_notes=dict(core.roster.notes.all),
                clock=now,
            ),
            agents=[],
            packs=[],
        )
        prefix = own_prefix(self._log.base, cut.position)
        core.tasks.spawn(self._take(frozen, head, prefix), name="own checkpoint")

    async def _take(self, frozen: Frozen, head: Checkpoint, prefix: str) -> None:
        core = self._core
        turn_log = self._log
        try:
            await self._write(frozen, head, prefix)
        except FencedError as error:
            core.end(error)
        except Exception as error:  # noqa: BLE001 - an agent's own capture() may raise anything, and the log has it all
            self._failed(error)
        finally:
            self.halt()
        try:
            # Until a new base is on the disk, a restart needs the checkpoint of the old one.
            if not core.lifetime.closed and turn_log.settled:
                await asyncio.to_thread(
                    turn_log.checkpoints.keep_only, turn_log.start.files or own_prefix(turn_log.base, 0)
                )
        except FencedError as error:
            core.end(error)
        except StoreError as error:
            self._failed(error)
        self._frozen = None
        core.wake()

    def _failed(self, error: Exception) -> None:
        if not self._trouble:
            log.warning("%s: no own checkpoint, so a restart takes longer: %s", self._core.id, describe(error))
        self._trouble = one_line(describe(error))
        self._retry_at = self._core.clock.now() + CHECKPOINT_RETRY_NS

    async def _write(self, frozen: Frozen, head: Checkpoint, prefix: str) -> None:
        """Returns early if an epoch or a rollback has made the checkpoint needless."""
        files, stopwatch = self._log.checkpoints, self._core.clock.stopwatch
        steps = chain(frozen.slices(), frozen.channel_slices(()), frozen.list_records(head.agents))
        began, length = stopwatch(), CAPTURE_SLICE_NS
        for pack in () if frozen.dropped else steps:
            if pack is not None:
                data = await asyncio.to_thread(join, pack.parts) if pack.size >= MIB else pack.data
                await asyncio.to_thread(files.put, f"{prefix}{len(head.packs)}", data)
                head.packs.append(pack.digest)
                fp("checkpoint.pack_written")
            if (took := stopwatch() - began) >= length:
                began, length = await self._epoch_writer.next_slice(began, took)
            if frozen.dropped:
                return
        # A checkpoint must have nothing that a crash can still take from the log.
        await self._log.wait_flushed()
        if frozen.dropped:
            return
        snapshot = replace(
            head.snapshot,
            unrouted=tuple(chunk.ref() for chunk in frozen.result.unrouted),
            input_tokens=frozen.token_refs(),
            sleepers=frozen.files.named() or msgspec.UNSET,
            state_bytes=frozen.state_bytes,
        )
        head = replace(head, snapshot=snapshot)
        data = msgspec.msgpack.encode(head)
        await asyncio.to_thread(files.put, prefix + HEAD, data)
        fp("checkpoint.written")
        if not frozen.dropped:
            self._log.starts_at(head, prefix, cost=frozen.written_bytes + len(data))
            self._trouble = ""
            self.taken += 1
