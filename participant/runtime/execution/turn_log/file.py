"""Writes turns to a participant's log, and reads them back, with the records of `participant.logs.turns`.

::

    logger = TurnLogFile(log.turns)
    replayed = logger.recover(hosts, after=position, ...)     # blocking: in a thread; the hosts have the epoch's state
    logger.record_writer(writer_id, hosts)                    # turns are logged from here on
    logger.writer.received(...) / .turn(...) / ...            # as things happen, on the loop
    number = logger.flush()                                   # before any of it becomes visible externally
    await log.turns.wait_durable(number)                      # now sends, acknowledgements and outputs may leave

Rules for callers:
    * Release a turn's messages, and acknowledge those it received, only once the log is durable up to the number that
      `flush` returned. Otherwise a crash could lose what peers rely on.
    * Report an epoch's local snapshot only once the log is durable up to the `position` of its cut. An epoch then never
      contains anything that a crash can remove from the log.
    * After a rollback, call `start_over`, since the records after the epoch are obsolete.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from participant.logs.turns.records import ProcessStartRecord, decode_records
from participant.logs.turns.replay import BrokenLog, LoadResumed, Replay, Replayed, state_versions
from participant.logs.turns.writer import TurnLogWriter
from protocol.system.uptime import Clocks, read_clocks
from protocol.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant.agents.hosting.host import AgentHost
    from participant.logs.parts import WriterId
    from participant.logs.turns.shards import ReplayedShards
    from participant.runtime.persistence.disk.log import LogPart
    from participant.snapshots.keys.table import KeyTable
    from participant.state.encoding.serializers import PickleAllowed


class TurnLogFile:
    """The turns in the log of one participant."""

    def __init__(self, log: LogPart, clocks: Callable[[], Clocks] | None = None) -> None:
        self.log = log
        self._read_clocks = clocks or read_clocks
        self.writer = TurnLogWriter()
        self.logged_bytes = 0
        """The total size of the records that were replayed or flushed."""

    @property
    def position(self) -> int:
        """Number of the last record that was flushed. A cut records this after a `flush`."""
        return self.log.next - 1

    def recover(
        self,
        hosts: Mapping[str, AgentHost],
        *,
        after: int = 0,
        received: Mapping[str, int] | None = None,
        sent: Mapping[str, int] | None = None,
        lines: Mapping[str, int] | None = None,
        unrouted: Iterable[bytes] = (),
        allowed: PickleAllowed | None = None,
        boot: str = "",
        load_resumed: LoadResumed | None = None,
        shards: ReplayedShards | None = None,
        versions: Mapping[str, int] | None = None,
        keys: KeyTable | None = None,
        now: int,
    ) -> Replayed:
        """Apply the records after an epoch to its agents. Blocks.

        Args:
            hosts: Hosts by agent, with the epoch's state.
            after: The epoch's position in this log.
            received: Incoming channel -> position at the epoch's cut.
            sent: Outgoing channel -> position at the epoch's cut.
            lines: Peer -> its session lineage at the epoch's cut.
            unrouted: Encoded envelopes to agents that nobody hosted.
            allowed: Permission to unpickle.
            boot: Identifies the computer's boot at the epoch's cut (`protocol.system.uptime`).
            load_resumed: Loads agents that came after the epoch.
            shards: The shards at the epoch's cut.
            versions: See `Replay`.
            keys: See `Replay`.
            now: Driver time.

        Raises:
            CorruptLog: Records are missing, or damaged other than by a torn tail. Only a rollback can recover.
            RecoveryError: As `Replay.batch`.
            StoreError: The log belongs to another participant, or cannot be read.
        """
        replay = Replay(
            hosts,
            received=received,
            sent=sent,
            lines=lines,
            unrouted=unrouted,
            allowed=allowed,
            boot=boot,
            load_resumed=load_resumed,
            shards=shards,
            versions=versions,
            keys=keys,
        )
        self.logged_bytes = 0
        for batch in self.log.read(after):
            self.logged_bytes += len(batch.body)
            replay.batch(batch.body, batch.first, after=after)
        return replay.finish(now, self._read_clocks())

    def versions_at(self, number: int) -> dict[str, int]:
        """Read the agents' state versions from the log's first record. Blocks, and raises like `recover`."""
        for batch in self.log.read(number - 1):
            with suppress(ValueError, IndexError):
                if isinstance(record := decode_records(batch.body)[number - batch.first], ProcessStartRecord):
                    return record.versions
            break
        raise BrokenLog(f"record {number} is not the start record that the log's base refers to")

    async def claim(self, writer_id: WriterId, hosts: Iterable[AgentHost]) -> None:
        """Durably append a record after the recovered ones. This fences any previous writer.

        Raises:
            StoreError: The disk has failed, or the previous writer has just started a segment. In the latter case,
                recover again.
            FencedError: Another process has taken over the log.
        """
        writer = TurnLogWriter()
        writer.process_started(
            writer_id.incarnation, writer_id.session, state_versions(hosts), __version__, self._read_clocks().boot
        )
        await self.log.wait_durable(self.log.append(*writer.take()))

    def start_over(self, writer_id: WriterId, hosts: Iterable[AgentHost]) -> int:
        """Restart the log from these agents' current state. Older records become obsolete.

        Returns:
            The number of the first record of the restarted log.
        """
        self.writer = TurnLogWriter()
        self.record_writer(writer_id, hosts)
        return self.log.reset_with(self.writer.take())

    def flush(self) -> int:
        """Write all records that the writer has. Returns the number to wait for."""
        records = self.writer.take()
        self.logged_bytes += sum(map(len, records))
        # One atomic append: the records do not preserve the order of their turns, so a crash must keep all or none.
        return self.log.append(*records)

    def record_writer(self, writer_id: WriterId, hosts: Iterable[AgentHost]) -> None:
        """Log the writer's incarnation and session, and its agents' state versions."""
        hosts = list(hosts)
        for host in hosts:
            host.state.logged = True
        versions = state_versions(hosts)
        self.writer.add(
            ProcessStartRecord(
                writer_id.incarnation, writer_id.session, versions, __version__, self._read_clocks().boot
            )
        )
