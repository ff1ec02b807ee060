"""Tests `folder_reader` against a log that is concurrently rolling segments and dropping records.

The reader never writes, so the writer can run first, with the folder captured after each of its system calls. Each
read starts at one of these states. Between any two of the reader's system calls, the folder may jump to a later state,
including one in the middle of a drop.

Invariant I17: a read returns no record twice, includes every record that existed throughout the read, and never
reports an intact log as damaged.
"""

from __future__ import annotations

import errno
from contextlib import nullcontext
from itertools import count
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from unittest.mock import patch

import msgspec

from participant.effects.entries import Entry, Kind
from participant.effects.ledger import Put, encode_change
from participant.logs.parts import PartName, RecordRun, WriterId
from participant.logs.recovery import LogIdentity
from participant.logs.turns.records import TurnRecord, encode_record
from participant.runtime.offline import folder_reader
from participant.runtime.persistence.disk.folder import OWNER_NAME
from participant.runtime.persistence.disk.log_files import LogFiles
from protocol.errors import SnapshotError
from protocol.system.folder import LOG_NAME
from simulations.world.event_queue import MS
from simulations.world.prng import log_uniform, stream
from simulations.world.storage.log_disk import SimulatedFiles
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from simulations.world.prng import Prng
    from simulations.world.probes import Probes
    from simulations.world.trace import Trace

AGENT: Final = "clerk/1"
WRITES: Final = 16
READINGS: Final = 40
JUMPS_MAX: Final = folder_reader.TRIES // 2
"""Maximum jumps per read. The reader is allowed to give up if every one of its attempts is disturbed."""


class _FolderState(NamedTuple):
    """The folder between two of the writer's system calls, and what had been acknowledged by then."""

    files: dict[str, tuple[int, bytes]]
    """Name -> inode and content."""
    turns: int
    steps: int
    """`turns` and `steps` count the acknowledged records of each type."""
    kept_from: int
    """Turns before this one may be dropped."""
    drops: bool
    """Whether a drop is imminent or in progress. Reads start at such states more often."""


class _Writer(SimulatedFiles):
    """Writes a log, and captures every intermediate state of its folder."""

    def __init__(self, random: Prng) -> None:
        super().__init__(random)
        self.moments: list[_FolderState] = []
        self._inodes: dict[str, int] = {}
        self._turns = self._steps = 0
        self._drops = False
        self._kept = dict.fromkeys(PartName, 1)

    def write_log(self) -> None:
        """Write records, randomly dropping old turns and inputs, and rewriting all steps as compaction does."""
        random = self._prng
        written = dict.fromkeys(PartName, 0)
        sizes = {"segment_bytes": random.pick((1, 1, 600)), "input_bytes": random.pick((16, 16, 4_000, 1 << 20))}
        log = LogFiles(self, LogIdentity("simulated", "p1"), now=lambda: 1, **sizes)  # type: ignore[arg-type]  # numbers
        log.begin(WriterId(1, 1))
        for _ in range(WRITES):
            turns = self._turns + random.between(1, 2)
            steps = self._steps + 1
            compact = random.chance(1, 8)
            records = {
                PartName.TURNS: [_turn(number) for number in range(self._turns + 1, turns + 1)],
                PartName.EFFECTS: [_step(number) for number in range(1 if compact else steps, steps + 1)],
                PartName.INPUTS: [b"\xa5input"] * random.between(1, 2),
            }
            runs = {
                part: RecordRun(written[part] + 1, len(batch), b"".join(batch), compact and part is PartName.EFFECTS)
                for part, batch in records.items()
            }
            self._drops = False
            log.write(runs, sync=True)
            written = {part: written[part] + len(records[part]) for part in PartName}
            self._turns = turns
            self._steps = steps
            self._drops = random.chance(1, 4)
            self._capture()
            for _ in range(random.between(1, 8) if self._drops else 0):
                part = random.pick((PartName.TURNS, PartName.TURNS, PartName.INPUTS))
                self._kept[part] = min(written[part], self._kept[part] + log_uniform(random, 1, 4))
                log.drop(part, self._kept[part])

    def create(self, name: str, data: bytes) -> None:
        """The file gets the lowest free inode, as in ext4."""
        super().create(name, data)
        self._inodes[name] = next(inode for inode in count(1) if inode not in self._inodes.values())
        self._capture()

    def append(self, name: str, data: bytes, at: int | None = None) -> None:
        """A reader may see only the beginning of a write."""
        cut = self._prng.below(len(data))
        for piece in (data[:cut], data[cut:]):
            super().append(name, piece, at)
            self._capture()

    def rename(self, name: str, to: str) -> None:
        """This frees the inode of the file that had the name."""
        super().rename(name, to)
        self._inodes[to] = self._inodes.pop(name)
        self._capture()

    def remove(self, names: Iterable[str]) -> None:
        """Remove each file with a separate system call."""
        for name in names:
            super().remove([name])
            self._inodes.pop(name, None)
            self._capture()

    def _capture(self) -> None:
        files = {name: (self._inodes[name], self.read(name)) for name in self.names()}
        if self._turns:
            self.moments.append(_FolderState(files, self._turns, self._steps, self._kept[PartName.TURNS], self._drops))


def _turn(number: int) -> bytes:
    identity = number.to_bytes(16)
    outputs = [(identity, "receipts", msgspec.msgpack.encode(number))]
    return encode_record(TurnRecord(AGENT, identity, "", 0, [], [], [], outputs, [], "Order", "", 1, number * MS))


def _step(number: int) -> bytes:
    entry = Entry(
        f"{number:032x}", Kind.STEP, AGENT, bytes(16), "charge", number, b"", "", b"", "p1", 1, 1, b"", number
    )
    return encode_change(Put(entry))


class _Reading:
    """The log's folder as one reading sees it. Each method is a system call."""

    where = f"/simulated/p1/{LOG_NAME}"

    def __init__(self, moments: list[_FolderState], random: Prng, probes: Probes) -> None:
        self._moments = moments
        self._random = random
        self._probes = probes
        self._at = random.pick(
            [index for index, moment in enumerate(moments) if moment.drops or not random.below(4)] or [0]
        )
        self._jump_odds = {call: random.pick((3, 10, 100)) for call in ("list", "head", "read")}
        """One in this many calls of each type is preceded by a jump. Otherwise the frequent head reads get them all."""
        self._jump_max = random.pick((2, 4, 32))
        self.began = moments[self._at]
        self.calls = self.jumps = 0

    @property
    def now(self) -> _FolderState:
        """The folder's current state."""
        return self._moments[self._at]

    def _files(self, call: str) -> dict[str, tuple[int, bytes]]:
        self.calls += 1
        if self.jumps < JUMPS_MAX and self._random.chance(1, self._jump_odds[call]):
            self.jumps += 1
            self._at = min(len(self._moments) - 1, self._at + self._random.between(1, self._jump_max))
        return self.now.files

    def names(self) -> list[str]:
        """List the file names."""
        return list(self._files("list"))

    def scandir(self, _folder: object) -> nullcontext[list[SimpleNamespace]]:
        """List the files with their inodes, like `os.scandir`."""
        files = self._files("list").items()
        return nullcontext([SimpleNamespace(name=name, inode=inode.__int__) for name, (inode, _) in files])

    def read(self, name: str, call: str = "read") -> bytes:
        """Read a complete file, or raise `FileNotFoundError` if it has been removed."""
        if (file := self._files(call).get(name)) is None:
            self._probes.hit("reader.segment_gone")
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", name)
        if name in self.began.files and not file[1].startswith(self.began.files[name][1]):
            self._probes.hit("reader.segment_replaced")
        return file[1]

    def read_head(self, name: str, size: int) -> bytes:
        """Read the first `size` bytes of a file."""
        return self.read(name, "head")[:size]


class _Path(PurePosixPath):
    """A fake path that reports an owner file and a log directory as present."""

    def is_dir(self) -> bool:
        return self.name == LOG_NAME

    def is_file(self) -> bool:
        return self.name == OWNER_NAME

    def exists(self) -> bool:
        return True


def read_beside_writer(seed: int, trace: Trace, probes: Probes) -> None:
    """Write a log, and read it many times.

    Raises:
        Violation: I17.
    """
    random = stream(seed, "log reader")
    writer = _Writer(random)
    writer.write_log()
    for number in range(READINGS):
        reading = _Reading(writer.moments, random, probes)
        problem = _read(random.pick((_read_history, _read_history, _read_agents, _read_effects)), reading)
        trace.note(number, "reader", "Read", f"{reading.jumps} jumps", b"%d" % reading.calls)
        if problem:
            raise Violation("I17", problem)


def _read(read: Callable[[_Path, _Reading], str], reading: _Reading) -> str:
    """Perform one read. Return a description of what is wrong with it, or "" if it is correct."""
    stubs: dict[str, Any] = dict.fromkeys(("read_redirect", "refuse_newer_format"), lambda _: None)
    with patch.multiple(folder_reader, FolderFiles=lambda _: reading, os=reading, **stubs):
        try:
            return read(_Path(reading.where).parent, reading)
        except (SnapshotError, StopIteration, RuntimeError) as error:
            return f"reading an intact log raised {error!r}"


def _read_history(folder: Any, reading: _Reading) -> str:  # noqa: ANN401 - stands for a Path
    document = folder_reader.history_document(folder, AGENT, limit=2 * WRITES) or {"turns": []}
    numbers = [turn["number"] for turn in document["turns"]]
    if numbers != [turn["outputs"][0]["payload"] for turn in document["turns"]]:
        return f"turns {numbers} come with the contents of others"
    return _check_range("turns", numbers, reading.now.kept_from, reading.began.turns)


def _read_agents(folder: Any, reading: _Reading) -> str:  # noqa: ANN401 - as above
    numbers = [
        number
        for agent in folder_reader.logged_agents(folder)
        for number in range(agent["last_turn_at_ms"] - agent["turns"] + 1, agent["last_turn_at_ms"] + 1)
    ]
    return _check_range("counted turns", numbers, reading.now.kept_from, reading.began.turns)


def _read_effects(folder: Any, reading: _Reading) -> str:  # noqa: ANN401 - as above
    numbers = [effect["ordinal"] for effect in folder_reader.effects_page(folder)["effects"]]
    return _check_range("steps", numbers[::-1], 1, reading.began.steps)


def _check_range(label: str, numbers: list[int], first: int, last: int) -> str:
    """Return an error description unless the numbers are consecutive and cover `first` to `last`."""
    if (
        numbers
        and numbers == list(range(numbers[0], numbers[-1] + 1))
        and 0 < numbers[0] <= first
        and numbers[-1] >= last
    ):
        return ""
    return f"the reader returned {label} {numbers}; expected each exactly once, covering at least {first} to {last}"
