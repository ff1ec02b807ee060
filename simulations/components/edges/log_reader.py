"""A person reads a participant's folder (`folder_reader`) while its log begins segments and drops records.

The reader writes nothing. So the writer runs first, and the folder is noted after each of its system calls. Each reading then begins
at one of these moments, and between any two of its own calls time may jump ahead, also into the middle of a drop.

I17: a reading gives each record once, and all that were there from its beginning to its end. It never calls a sound log damaged.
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
from participant.logs.parts import Life, PartName, Stretch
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
"""In one reading. The reader may give up if it is disturbed in each of its tries."""


class _Moment(NamedTuple):
    """The folder between two system calls of the writer, and what the writer was told by then."""

    files: dict[str, tuple[int, bytes]]
    """Name -> inode and content."""
    turns: int
    steps: int
    """So many of each are acknowledged."""
    kept_from: int
    """Turns before this one may be dropped."""
    drops: bool
    """A drop is next, or under way. Readings begin here more often."""


class _Writer(SimulatedFiles):
    """Writes a log, and notes each moment of its folder."""

    def __init__(self, random: Prng) -> None:
        super().__init__(random)
        self.moments: list[_Moment] = []
        self._inodes: dict[str, int] = {}
        self._turns = self._steps = 0
        self._drops = False
        self._kept = dict.fromkeys(PartName, 1)

    def write_log(self) -> None:
        """Turns and input are dropped up to some record. The steps begin anew, as their ledger does when it compacts."""
        random, written = self._prng, dict.fromkeys(PartName, 0)
        sizes = {"segment_bytes": random.pick((1, 1, 600)), "input_bytes": random.pick((16, 16, 4_000, 1 << 20))}
        log = LogFiles(self, LogIdentity("simulated", "p1"), now=lambda: 1, **sizes)  # type: ignore[arg-type]  # numbers
        log.begin(Life(1, 1))
        for _ in range(WRITES):
            turns, steps, anew = self._turns + random.between(1, 2), self._steps + 1, random.chance(1, 8)
            records = {
                PartName.TURNS: [_turn(number) for number in range(self._turns + 1, turns + 1)],
                PartName.EFFECTS: [_step(number) for number in range(1 if anew else steps, steps + 1)],
                PartName.INPUTS: [b"\xa5input"] * random.between(1, 2),
            }
            runs = {
                part: Stretch(written[part] + 1, len(some), b"".join(some), anew and part is PartName.EFFECTS)
                for part, some in records.items()
            }
            self._drops = False
            log.write(runs, sync=True)
            written = {part: written[part] + len(records[part]) for part in PartName}
            self._turns, self._steps = turns, steps
            self._drops = random.chance(1, 4)
            self._note()
            for _ in range(random.between(1, 8) if self._drops else 0):
                part = random.pick((PartName.TURNS, PartName.TURNS, PartName.INPUTS))
                self._kept[part] = min(written[part], self._kept[part] + log_uniform(random, 1, 4))
                log.drop(part, self._kept[part])

    def create(self, name: str, data: bytes) -> None:
        """The file gets the lowest free inode, as in ext4."""
        super().create(name, data)
        self._inodes[name] = next(inode for inode in count(1) if inode not in self._inodes.values())
        self._note()

    def append(self, name: str, data: bytes, at: int | None = None) -> None:
        """A reader may see only the beginning of a write."""
        cut = self._prng.below(len(data))
        for piece in (data[:cut], data[cut:]):
            super().append(name, piece, at)
            self._note()

    def rename(self, name: str, to: str) -> None:
        """This frees the inode of the file that had the name."""
        super().rename(name, to)
        self._inodes[to] = self._inodes.pop(name)
        self._note()

    def remove(self, names: Iterable[str]) -> None:
        """Each file goes in a call of its own."""
        for name in names:
            super().remove([name])
            self._inodes.pop(name, None)
            self._note()

    def _note(self) -> None:
        files = {name: (self._inodes[name], self.read(name)) for name in self.names()}
        if self._turns:
            self.moments.append(_Moment(files, self._turns, self._steps, self._kept[PartName.TURNS], self._drops))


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

    def __init__(self, moments: list[_Moment], random: Prng, probes: Probes) -> None:
        self._moments, self._random, self._probes = moments, random, probes
        self._at = random.pick([at for at, each in enumerate(moments) if each.drops or not random.below(4)] or [0])
        self._one_of = {call: random.pick((3, 10, 100)) for call in ("list", "head", "read")}
        """How seldom time jumps before each kind of call. Heads are read most often, and would otherwise get all jumps."""
        self._far = random.pick((2, 4, 32))
        self.began = moments[self._at]
        self.calls = self.jumps = 0

    @property
    def now(self) -> _Moment:
        """Where the writer stands."""
        return self._moments[self._at]

    def _files(self, call: str) -> dict[str, tuple[int, bytes]]:
        self.calls += 1
        if self.jumps < JUMPS_MAX and self._random.chance(1, self._one_of[call]):
            self.jumps += 1
            self._at = min(len(self._moments) - 1, self._at + self._random.between(1, self._far))
        return self.now.files

    def names(self) -> list[str]:
        """The names at one moment."""
        return list(self._files("list"))

    def scandir(self, _folder: object) -> nullcontext[list[SimpleNamespace]]:
        """The same with inodes, as `os.scandir` gives them."""
        files = self._files("list").items()
        return nullcontext([SimpleNamespace(name=name, inode=inode.__int__) for name, (inode, _) in files])

    def read(self, name: str, call: str = "read") -> bytes:
        """A whole file, if it is still there."""
        if (found := self._files(call).get(name)) is None:
            self._probes.hit("reader.segment_gone")
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", name)
        if name in self.began.files and not found[1].startswith(self.began.files[name][1]):
            self._probes.hit("reader.segment_replaced")
        return found[1]

    def read_head(self, name: str, size: int) -> bytes:
        """Its first bytes."""
        return self.read(name, "head")[:size]


class _Path(PurePosixPath):
    """A path in a participant's folder that has an owner, and a log with turns and steps."""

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
        wrong = _read(random.pick((_read_history, _read_history, _read_agents, _read_effects)), reading)
        trace.note(number, "reader", "Read", f"{reading.jumps} jumps", b"%d" % reading.calls)
        if wrong:
            raise Violation("I17", wrong)


def _read(read: Callable[[_Path, _Reading], str], reading: _Reading) -> str:
    """What is wrong with a reading; "": nothing."""
    notes: dict[str, Any] = dict.fromkeys(("elsewhere_of", "refuse_later"), lambda _: None)
    with patch.multiple(folder_reader, FolderFiles=lambda _: reading, os=reading, **notes):
        try:
            return read(_Path(reading.where).parent, reading)
        except (SnapshotError, StopIteration, RuntimeError) as error:
            return f"the reader of a sound log ends with {error!r}"


def _read_history(folder: Any, reading: _Reading) -> str:  # noqa: ANN401 - stands for a Path
    document = folder_reader.history_document(folder, AGENT, limit=2 * WRITES) or {"turns": []}
    numbers = [turn["number"] for turn in document["turns"]]
    if numbers != [turn["outputs"][0]["payload"] for turn in document["turns"]]:
        return f"turns {numbers} come with the contents of others"
    return _lacks("turns", numbers, reading.now.kept_from, reading.began.turns)


def _read_agents(folder: Any, reading: _Reading) -> str:  # noqa: ANN401 - as above
    numbers = [
        number
        for each in folder_reader.logged_agents(folder)
        for number in range(each["last_turn_at_ms"] - each["turns"] + 1, each["last_turn_at_ms"] + 1)
    ]
    return _lacks("counted turns", numbers, reading.now.kept_from, reading.began.turns)


def _read_effects(folder: Any, reading: _Reading) -> str:  # noqa: ANN401 - as above
    numbers = [each["ordinal"] for each in folder_reader.effects_page(folder)["effects"]]
    return _lacks("steps", numbers[::-1], 1, reading.began.steps)


def _lacks(what: str, numbers: list[int], first: int, last: int) -> str:
    """What is wrong if the numbers do not follow each other, or do not reach back to `first` and up to `last`."""
    if (
        numbers
        and numbers == list(range(numbers[0], numbers[-1] + 1))
        and 0 < numbers[0] <= first
        and numbers[-1] >= last
    ):
        return ""
    return f"the reader gives {what} {numbers}; each must come once, from {first} or earlier to {last} or later"
