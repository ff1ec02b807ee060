"""Writes the log of turns to a participant's disk, and reads it back, with the records of `participant.logs.turns`.

::

    logger = TurnLogger(folder, cluster=..., participant=..., on_durable=..., on_failure=...)
    replayed = logger.recover(hosts, after=position, ...)     # blocking: in a thread; the hosts have the epoch's state
    logger.begin(life, hosts)                                 # turns are logged from here on
    logger.writer.received(...) / .turn(...) / ...            # as things happen, on the loop
    number = logger.flush()                                   # before anything of it is told to anybody
    ... on_durable(number)                                    # now sends, acknowledgements and outputs may leave

Rules for callers:
    * Messages that a turn sent, and acknowledgements of those that it received, leave only when `on_durable` has
      reached the number that `flush` returned. Otherwise a crash could lose what others rely on.
    * The local part of an epoch is reported only when `on_durable` has reached the `position` of its cut. So an epoch
      never has anything that a crash can still take from the log.
    * Call `keep` after each commit. It deletes records that the epoch covers. Until then the log is also the agents'
      history.
    * After a rollback, call `begin_anew` instead of `begin`, since records after the epoch do not count any more.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.logs.recovery import LogIdentity
from participant.logs.turns.records import LifeRecord
from participant.logs.turns.replay import Replay, state_versions
from participant.logs.turns.writer import TurnLogWriter
from participant.runtime.disk.durable_log import DurableLog
from participant.runtime.disk.group_commit import GroupCommit
from protocol.limits import LOG_SEGMENT_BYTES
from protocol.system.uptime import read_clocks
from protocol.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant.agents.host import AgentHost
    from participant.logs.turns.replay import LoadResumed, Replayed
    from participant.logs.turns.shards import ReplayedShards
    from participant.runtime.disk.durable_log import Job
    from participant.runtime.disk.folder import Life, Owner
    from participant.state.encoding.serializers import PickleAllowed
    from protocol.errors import FencedError, StoreError
    from protocol.system.files import Files

LOG_NAME = "turns"


class TurnLogFile:
    """The log of turns of one participant.

    Args:
        files: Files of the log's own folder.
        cluster: The cluster's name.
        participant: This participant.
        owner: Asked after each fsync. If somebody else has taken the folder over, nothing is acknowledged.
        on_durable: Called on the event loop with the number up to which all records are durable.
        on_failure: Called once on the event loop if the log fails. The participant must end.
        segment_bytes: Size of a segment; for tests.
    """

    def __init__(
        self,
        files: Files,
        *,
        cluster: str,
        participant: str,
        owner: Owner | None = None,
        on_durable: Callable[[int], None] | None = None,
        on_failure: Callable[[StoreError | FencedError], None] | None = None,
        segment_bytes: int = LOG_SEGMENT_BYTES,
    ) -> None:
        identity = LogIdentity("turns", cluster, participant)
        self.log = DurableLog(files, identity, owner=owner, segment_bytes=segment_bytes)
        self.writer = TurnLogWriter()
        self._group = GroupCommit(self.log, on_durable=on_durable, on_failure=on_failure)
        self.logged_bytes = 0
        """Of the records that were replayed or flushed."""
        self._beginning: Job | None = None
        """The beginning of a new log, which must be written before everything else."""

    @property
    def position(self) -> int:
        """Number of the last record that was flushed. A cut records this after a `flush`."""
        return self.log.next - 1

    @property
    def writing(self) -> bool:
        """See `GroupCommit.writing`."""
        return self._group.writing

    def recover(
        self,
        hosts: Mapping[str, AgentHost],
        *,
        after: int = 0,
        received: Mapping[str, int] | None = None,
        sent: Mapping[str, int] | None = None,
        unacknowledged: Mapping[str, tuple[bytes, ...]] | None = None,
        lines: Mapping[str, int] | None = None,
        unrouted: Iterable[bytes] = (),
        allowed: PickleAllowed | None = None,
        boot: str = "",
        load_resumed: LoadResumed | None = None,
        shards: ReplayedShards | None = None,
        now: int,
    ) -> Replayed:
        """Apply the records after an epoch to its agents. Blocks.

        Args:
            hosts: Hosts by agent, with the epoch's state.
            after: The epoch's position in this log.
            received: Incoming channel -> position at the epoch's cut.
            sent: Outgoing channel -> position at the epoch's cut.
            unacknowledged: See `Replay`.
            lines: Peer -> its line at the epoch's cut.
            unrouted: Encoded envelopes to agents that nobody hosted.
            allowed: The right to unpickle.
            boot: Identifies the computer's boot at the epoch's cut (`protocol.system.uptime`).
            load_resumed: Loads agents that came after the epoch.
            shards: The shards at the epoch's cut.
            now: Driver time.

        Raises:
            CorruptLog: There is damage that is no torn tail, or records are missing. Then only a rollback helps.
            RecoveryError: A record does not fit these agents.
            StoreError: The log belongs to somebody else, or cannot be read.
        """
        replay = Replay(
            hosts,
            received=received,
            sent=sent,
            unacknowledged=unacknowledged,
            lines=lines,
            unrouted=unrouted,
            allowed=allowed,
            boot=boot,
            load_resumed=load_resumed,
            shards=shards,
        )
        self.logged_bytes = 0
        for batch in self.log.recover(after=after):
            self.logged_bytes += len(batch.body)
            replay.batch(batch.body, batch.first, after=after)
        return replay.finish(now, read_clocks())

    def claim(self, life: Life, hosts: Iterable[AgentHost]) -> None:
        """Begin a segment after the recovered records, durably. Blocks.

        From now on, nothing counts that a former owner of the folder writes.

        Raises:
            StoreError: The disk does not work, or the former owner has just begun the same segment. In the latter case,
                recover again.
            FencedError: Somebody else has taken the folder over.
        """
        self.log.begin(life)
        writer = TurnLogWriter()
        versions = state_versions(hosts)
        writer.life(life.incarnation, life.session, versions, __version__, read_clocks().boot)
        for record in writer.take():
            self.log.append(record)
        job = self.log.take()
        assert job is not None, "a record waits"
        self.log.write(job)

    def begin(self, life: Life, hosts: Iterable[AgentHost], journaled: tuple[bytes, ...] = ()) -> None:
        """Log the turns of these agents from now on, after the recovered records."""
        self.log.begin(life)
        self.note_life(life, hosts, journaled)

    def read(self, after: int = 0) -> None:
        """Find where the log ends, without applying its records. Blocks.

        Raises:
            CorruptLog: The log is damaged.
            StoreError: The log belongs to somebody else, or cannot be read.
        """
        for _ in self.log.recover(after=after):
            pass

    def hold(self) -> None:
        """Write nothing until `release`."""
        self._group.hold()

    def release(self) -> None:
        """Write waiting records."""
        self._group.release()

    async def wait_idle(self) -> None:
        """Wait until nothing is being written."""
        await self._group.wait_idle()

    def start_over(self, life: Life, hosts: Iterable[AgentHost]) -> int:
        """As `begin_anew`, but without a wait, and after all records so far. No record may wait or be under way.

        Call `write_beginning` next, before `release`.

        Returns:
            The number of the record with which the log begins anew.
        """
        position = self.position
        self.log.begin(life)
        self.writer = TurnLogWriter()
        self.note_life(life, hosts)
        number = self.log.start_anew(self.writer.take(), first=position + 1)
        self._beginning = self.log.take()
        return number

    async def write_beginning(self) -> None:
        """Make the beginning durable that `start_over` made, before all other records. Without one, do nothing.

        Raises:
            LogPoisoned: It may never become durable.
            FencedError: It will never count.
        """
        beginning, self._beginning = self._beginning, None
        if beginning is not None:
            await self._group.write_job(beginning)

    async def begin_anew(self, life: Life, hosts: Iterable[AgentHost], *, after: int) -> None:
        """Log the turns of these agents from now on, after a rollback. Records after the epoch do not count any more.

        Raises:
            StoreError: The new beginning could not be made durable.
            FencedError: Somebody else has taken the folder over.
        """
        await self._group.wait_idle()
        self.log.begin(life)
        self.writer = TurnLogWriter()
        self.note_life(life, hosts)
        number = self.log.start_anew(self.writer.take(), first=after + 1)
        await self._group.wait_durable(number)
        await self._group.truncate(0)

    def flush(self) -> int:
        """Write all records that the writer has. Returns the number to wait for."""
        records = self.writer.take()
        self.logged_bytes += sum(map(len, records))
        for record in records:
            self._group.append(record)
        # Records do not say in which order turns ran, if there are several. So after a crash all of them must be there,
        # or none.
        self.log.bind()
        return self.log.next - 1

    async def wait_durable(self, number: int) -> None:
        """Wait until everything up to this number is durable.

        Raises:
            LogPoisoned: It may never become durable.
            FencedError: It will never count.
        """
        await self._group.wait_durable(number)

    async def keep(self, position: int) -> int:
        """Delete segments that a committed epoch covers, whose cut was at this position. Returns how many were deleted.

        Raises:
            StoreError: Deleting failed. The next epoch does it.
        """
        return await self._group.truncate(position + 1)

    async def close(self) -> None:
        """Write waiting records, and close the file."""
        await self._group.close()

    def note_life(self, life: Life, hosts: Iterable[AgentHost], journaled: tuple[bytes, ...] = ()) -> None:
        """Say who writes the next records, and with which state versions."""
        hosts = list(hosts)
        for host in hosts:
            host.state.logged = True
        versions = state_versions(hosts)
        self.writer.add(
            LifeRecord(life.incarnation, life.session, versions, __version__, read_clocks().boot, journaled)
        )
