"""A participant's simulated local disk, with its logs and its owner file. It keeps only what fsync guarantees.

`LocalDisk` outlives the participant's processes. Each process gets a `SimulatedFolder` instead of the production
`participant.runtime.persistence.disk.folder.LocalFolder`. The owner file holds an (incarnation, session) pair, which
fences off older processes.

When a process ends, its machine may also lose power. The next process can then rely only on synced data, and any frozen
process of the same name is killed. `ProcessFolder` also stops the threads of a killed process from writing.
"""

from __future__ import annotations

from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Final

from participant.logs.compression import stored_run
from participant.logs.parts import PartName
from participant.logs.recovery import contents_of, segments_of
from participant.logs.segment import CorruptLog
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.runtime.persistence.disk.turn_base import BASE_NAME, TurnBase, decode_base
from protocol.errors import FencedError
from protocol.system.disk_space import DiskSpace
from protocol.system.folder import LOG_NAME
from simulations.world.storage.log_disk import ProcessDied, SimulatedFiles

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from participant.runtime.persistence.disk.folder import WriterId
    from simulations.world.prng import Prng

ROOT: Final = Path("/simulated")


class LocalDisk:
    """The disk of one participant."""

    def __init__(self, participant: str, random: Prng, taken_over: Callable[[str, int], None]) -> None:
        """Create an empty disk.

        Args:
            participant: The id of the participant that uses it.
            random: Decides what survives a power loss.
            taken_over: Called with each incarnation that has become durable here.
        """
        self.participant = participant
        self.owner: WriterId | None = None
        self.owner_version = 0
        """Number of times that the owner file has been replaced."""
        self.logs: dict[str, SimulatedFiles] = {}
        self.metadata: dict[str, bytes] = {}
        """Metadata files outside the logs. Each is replaced atomically and durably."""
        self.damaged = False
        """The disk has lost something durable since its participant began to log turns."""
        self.ever_damaged = False
        self.abandoned_parts: list[str] = []
        """The parts of the log that were abandoned."""
        self.full_until = 0
        """Until this time it has no space, so its writers wait."""
        self.power_losses = 0
        """How often its machine has lost power."""
        self._random = random
        self._taken_over = taken_over

    def files(self, log: str) -> SimulatedFiles:
        """Return a log's folder, creating it on first use."""
        files = self.logs.get(log)
        if files is None:
            where = str(ROOT / self.participant / log)
            files = self.logs[log] = SimulatedFiles(self._random, where)
        return files

    def base(self) -> TurnBase | None:
        """Return the record that says where the turn log starts, or None if there is none."""
        return decode_base(self.metadata[BASE_NAME], BASE_NAME) if BASE_NAME in self.metadata else None

    def take(self, writer_id: WriterId) -> int:
        """Replace the owner file durably, and return its new version number."""
        self.owner = writer_id
        self.owner_version += 1
        self._taken_over(self.participant, writer_id.incarnation)
        return self.owner_version

    def stops_with_its_process(self) -> bool:
        """Decide at random whether a process's exit is also a power loss. Without logs there is nothing to lose."""
        return bool(self.logs) and self._random.chance(1, 2)

    def machine_stopped(self) -> None:
        """Lose power. Kill all writers first, or they would append past the end of the truncated files."""
        self.power_losses += 1
        for files in self.logs.values():
            files.lose_power()

    def set_aside(self, part: str, *, without: str) -> None:
        """Durably abandon a part of the log, and delete the metadata file `without`."""
        self.metadata.pop(without, None)
        self.abandoned_parts.append(part)

    def read(self) -> LogFiles:
        """The log as a process would find it now. Raises `CorruptLog`."""
        log = LogFiles(self.files(LOG_NAME), None)
        log.open()
        return log

    # --- loss of durable data -----------------------------------------------------------------------------------------

    def lose(self, how: int) -> bool:
        """Destroy durable data, and return whether there was any.

        `how` selects everything (0), the log (1), the turn log's base record (2) or the oldest turns (3).
        """
        files = self.logs.get(LOG_NAME)
        if BASE_NAME not in self.metadata or files is None or not files.names():
            return False
        if how == 0:
            self.lose_all()
        elif how == 1:
            del self.logs[LOG_NAME]
        elif how == 2:
            del self.metadata[BASE_NAME]
        else:
            return self.rot(oldest=True)
        self.damaged = self.ever_damaged = True
        return True

    def lose_all(self) -> bool:
        """Replace the disk with an empty one, and return whether it was in use."""
        lost = self.owner is not None
        self.logs.clear()
        self.metadata.clear()
        self.owner = None
        self.damaged = self.ever_damaged = True
        return lost

    def rot(self, *, oldest: bool = False) -> bool:
        """Flip a bit in durable turns, but not in the log's last write, where it would look like a torn write.

        Input and steps in the same batch stay intact, and must still be readable.
        """
        files = self.logs.get(LOG_NAME)
        if BASE_NAME not in self.metadata or files is None:
            return False
        try:
            turns = list(_turns_in(files))
        except CorruptLog:
            return False
        if not turns:
            return False
        name, start, size = turns[0] if oldest else self._random.pick(turns)
        files.flip_bit(name, start + self._random.below(size), self._random.below(8))
        self.damaged = self.ever_damaged = True
        return True


def _turns_in(files: SimulatedFiles) -> Iterator[tuple[str, int, int]]:
    """File, offset and size of each run of turns that `LocalDisk.rot` may hit."""
    segments = segments_of(files.names(), files.read_head, None, files.where)
    for segment, following in zip_longest(segments, segments[1:]):
        data = files.read(segment.name)
        at = 0
        for run in contents_of(data, segment, None, following, segment.name).runs[PartName.TURNS]:
            stored = stored_run(PartName.TURNS, run)
            at = data.index(stored, at)
            if following is not None or at + len(stored) <= files.older_bytes(segment.name):
                yield segment.name, at, len(stored)
            at += len(stored)


class SimulatedFolder:
    """One process's folder, in place of `LocalFolder`."""

    def __init__(self, disk: LocalDisk) -> None:
        self.disk = disk
        self.path: Path | None = ROOT / disk.participant
        """The path shown in messages. None means that the folder can hold only logs."""
        self._writer_id: WriterId | None = None
        self._owner_version = 0
        self.space = DiskSpace()

    def files(self, log: str, *, wait: bool = True) -> SimulatedFiles | ProcessFiles:
        return self.disk.files(log)

    def get(self, name: str) -> bytes | None:
        return self.disk.metadata.get(name)

    def has(self, name: str) -> bool:
        return name in self.disk.metadata or name in self.disk.logs

    def replace(self, name: str, data: bytes) -> None:
        self.disk.metadata[name] = data

    def set_aside(self, part: str, *, without: str) -> None:
        self.disk.set_aside(part, without=without)

    def highest(self) -> WriterId | None:
        return self.disk.owner

    def take_over(self, writer_id: WriterId) -> None:
        if self._writer_id is not None and writer_id <= self._writer_id:
            self.check()
            return
        highest = self.disk.owner
        if highest is not None and writer_id < highest:
            raise self._fenced(writer_id)
        self._owner_version = self.disk.take(writer_id)
        self._writer_id = writer_id

    def check(self) -> None:
        assert self._writer_id is not None, "taken over before"
        if self.disk.owner_version != self._owner_version:
            raise self._fenced(self._writer_id)

    def is_replaced(self) -> bool:
        """Whether another process has taken the folder from this one."""
        return self._writer_id is not None and self.disk.owner_version != self._owner_version

    def close(self) -> None:
        self._writer_id = None

    def _fenced(self, writer_id: WriterId) -> FencedError:
        return FencedError(f"{self.path} belongs to {self.disk.owner} now; {writer_id} must stop")


class ProcessFolder(SimulatedFolder):
    """A `SimulatedFolder` whose calls raise once its process is dead, so that the callers end, too."""

    def __init__(self, disk: LocalDisk) -> None:
        super().__init__(disk)
        self.dead = False

    def check_alive(self) -> None:
        """Raise `ProcessDied` if the process is dead."""
        if self.dead:
            raise ProcessDied

    def files(self, log: str, *, wait: bool = True) -> ProcessFiles:
        return ProcessFiles(self, self.disk.files(log))

    def get(self, name: str) -> bytes | None:
        self.check_alive()
        return super().get(name)

    def replace(self, name: str, data: bytes) -> None:
        self.check_alive()
        super().replace(name, data)

    def set_aside(self, part: str, *, without: str) -> None:
        self.check_alive()
        super().set_aside(part, without=without)

    def take_over(self, writer_id: WriterId) -> None:
        self.check_alive()
        super().take_over(writer_id)

    def check(self) -> None:
        self.check_alive()
        super().check()


class ProcessFiles:
    """The `SimulatedFiles` of one process."""

    def __init__(self, folder: ProcessFolder, files: SimulatedFiles) -> None:
        self._folder = folder
        self._files = files
        self.where = files.where
        self.space = files.space

    def __getattr__(self, name: str) -> Callable[..., object]:
        """Each method of `Files` raises once the process is dead."""

        def call(*arguments: object) -> object:
            self._folder.check_alive()
            return getattr(self._files, name)(*arguments)

        return call

    def close(self) -> None:
        pass
