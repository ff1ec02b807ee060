"""A participant's own disk: the owner of its folder, and the logs in it. It keeps what fsync promises and nothing more.

`LocalDisk` outlives the participant's lives. Each life has a `SimulatedFolder`, in place of the product's
`participant.runtime.disk.folder.LocalFolder`. When a process ends, its machine may have lost power. Then the next life finds only
what was synced, and a frozen process of the same name is gone, too. `FolderOfLife` dies with its process: no thread of a killed
process continues to write.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from participant.runtime.turn_log.base import BASE_NAME, TurnBase, decode_base
from participant.runtime.turn_log.checkpoint_files import FOLDER_NAME
from protocol.errors import FencedError
from protocol.system.disk_space import DiskSpace
from simulations.storage.log_disk import ProcessDied, SimulatedFiles

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.disk.folder import Life
    from simulations.world.prng import Prng

ROOT: Final = Path("/simulated")


class LocalDisk:
    """The disk of one participant."""

    def __init__(self, participant: str, random: Prng, taken_over: Callable[[str, int], None]) -> None:
        """Make an empty disk.

        Args:
            participant: Its owner.
            random: Draws what a power loss leaves.
            taken_over: Called with each incarnation that has become durable here.
        """
        self.participant = participant
        self.owner: Life | None = None
        self.takings = 0
        """How often the file that names the owner has changed."""
        self.logs: dict[str, SimulatedFiles] = {}
        self.small: dict[str, bytes] = {}
        """Files beside the logs. Each is replaced as a whole, durably."""
        self.harmed = False
        """The disk has lost something durable since its participant began to log turns."""
        self.ever_harmed = False
        self.checkpoint: tuple[int, int] | None = None
        """The newest own checkpoint that is whole: the time of its base, and its position."""
        self._aside = 0
        self._random = random
        self._taken_over = taken_over

    def files(self, log: str) -> SimulatedFiles:
        """A log's folder."""
        found = self.logs.get(log)
        if found is None:
            where = str(ROOT / self.participant / log)
            found = self.logs[log] = SimulatedFiles(self._random, where)
        return found

    def base(self) -> TurnBase | None:
        """The base of the log of turns."""
        return decode_base(self.small[BASE_NAME], BASE_NAME) if BASE_NAME in self.small else None

    def take(self, life: Life) -> int:
        """Replace the owner's file durably. Returns its number."""
        self.owner = life
        self.takings += 1
        self._taken_over(self.participant, life.incarnation)
        return self.takings

    def stops_with_its_process(self) -> bool:
        """A process has ended: draw whether its machine has lost power, too. Without logs there is nothing to lose."""
        return bool(self.logs) and self._random.chance(1, 2)

    def machine_stopped(self) -> None:
        """Lose power. No process that writes here may survive: it would write behind the end of files that are shorter now."""
        for files in self.logs.values():
            files.lose_power()

    def set_aside(self, log: str, *, without: str) -> None:
        """Rename a log and delete a file beside it, durably."""
        self.small.pop(without, None)
        found = self.logs.pop(log, None)
        if found is not None:
            self._aside += 1
            self.logs[f"{log}.damaged-{self._aside}"] = found

    # --- what no fsync keeps from happening ---------------------------------------------------------------------------

    def lose(self, how: int, *, log: str) -> bool:
        """Lose what was durable: all of it (0), one log (1), its base (2), or its oldest segment (3). Returns whether there was any."""
        found = self.logs.get(log)
        if BASE_NAME not in self.small or found is None or not found.names():
            return False
        if how == 0:
            self.lose_all()
        elif how == 1:
            del self.logs[log]
        elif how == 2:
            del self.small[BASE_NAME]
        else:
            found.delete(found.names()[0])
        self.harmed = self.ever_harmed = True
        return True

    def lose_all(self) -> bool:
        """An empty disk takes its place; whether there was anything on it."""
        lost = self.owner is not None
        self.logs.clear()
        self.small.clear()
        self.owner = None
        self.harmed = self.ever_harmed = True
        return lost

    def rot_checkpoint(self) -> bool:
        """Delete a file of an own checkpoint, or flip a bit in it. That is no reason for a rollback."""
        found = self.logs.get(FOLDER_NAME)
        if found is None or not found.names():
            return False
        name, self.checkpoint = self._random.pick(found.names()), None
        if self._random.chance(1, 3):
            found.delete(name)
        else:
            found.flip_bit(name, self._random.below(len(found.read(name))), self._random.below(8))
        return True

    def rot(self, log: str) -> bool:
        """Flip a bit in the durable part of a log, but not in its last write, where it would look like a torn write."""
        found = self.logs.get(log)
        if BASE_NAME not in self.small or found is None:
            return False
        names = [name for name in found.names() if found.older_bytes(name)]
        if not names:
            return False
        name = self._random.pick(names)
        found.flip_bit(name, self._random.below(found.older_bytes(name)), self._random.below(8))
        self.harmed = self.ever_harmed = True
        return True


class SimulatedFolder:
    """One process's folder, in place of `LocalFolder`."""

    def __init__(self, disk: LocalDisk) -> None:
        self.disk = disk
        self.path: Path | None = ROOT / disk.participant
        """The path that people are shown. None: the folder has no place for files other than logs."""
        self._life: Life | None = None
        self._taking = 0
        self.space = DiskSpace()

    def files(self, log: str, *, wait: bool = True) -> SimulatedFiles | FilesOfLife:
        """See `LocalFolder`."""
        return self.disk.files(log)

    def get(self, name: str) -> bytes | None:
        """See `LocalFolder`."""
        return self.disk.small.get(name)

    def has(self, name: str) -> bool:
        """See `LocalFolder`."""
        return name in self.disk.small or name in self.disk.logs

    def replace(self, name: str, data: bytes) -> None:
        """See `LocalFolder`."""
        self.disk.small[name] = data

    def set_aside(self, log: str, *, without: str) -> None:
        """See `LocalFolder`."""
        self.disk.set_aside(log, without=without)

    def highest(self) -> Life | None:
        """See `LocalFolder`."""
        return self.disk.owner

    def take_over(self, life: Life) -> None:
        """See `LocalFolder`."""
        if self._life is not None and life <= self._life:
            self.check()
            return
        highest = self.disk.owner
        if highest is not None and life < highest:
            raise self._fenced(life)
        self._taking = self.disk.take(life)
        self._life = life

    def check(self) -> None:
        """See `LocalFolder`."""
        assert self._life is not None, "taken over before"
        if self.disk.takings != self._taking:
            raise self._fenced(self._life)

    def close(self) -> None:
        """See `LocalFolder`."""
        self._life = None

    def _fenced(self, life: Life) -> FencedError:
        return FencedError(f"{self.path} belongs to {self.disk.owner} now; {life} must stop")


class FolderOfLife(SimulatedFolder):
    """A `SimulatedFolder` whose calls raise once its process is dead, so that the callers end, too."""

    def __init__(self, disk: LocalDisk) -> None:
        super().__init__(disk)
        self.dead = False

    def look_alive(self) -> None:
        """Raise if the process is dead. Each call comes here first."""
        if self.dead:
            raise ProcessDied

    def files(self, log: str, *, wait: bool = True) -> FilesOfLife:
        """See `LocalFolder`."""
        return FilesOfLife(self, self.disk.files(log))

    def get(self, name: str) -> bytes | None:
        """See `LocalFolder`."""
        self.look_alive()
        return super().get(name)

    def replace(self, name: str, data: bytes) -> None:
        """See `LocalFolder`."""
        self.look_alive()
        super().replace(name, data)

    def set_aside(self, log: str, *, without: str) -> None:
        """See `LocalFolder`."""
        self.look_alive()
        super().set_aside(log, without=without)

    def take_over(self, life: Life) -> None:
        """See `LocalFolder`."""
        self.look_alive()
        super().take_over(life)

    def check(self) -> None:
        """See `LocalFolder`."""
        self.look_alive()
        super().check()


class FilesOfLife:
    """The `SimulatedFiles` of one process."""

    def __init__(self, folder: FolderOfLife, files: SimulatedFiles) -> None:
        self._folder = folder
        self._files = files
        self.where = files.where
        self.space = files.space

    def __getattr__(self, name: str) -> Callable[..., object]:
        """Each method of `Files` raises once the process is dead."""

        def call(*arguments: object) -> object:
            self._folder.look_alive()
            return getattr(self._files, name)(*arguments)

        return call

    def close(self) -> None:
        """See `Files.close`."""
