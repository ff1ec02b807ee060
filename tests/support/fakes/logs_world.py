"""Writes and reads a participant's log: the real `LogFiles`, on a simulated disk that can lose power.

A log has three parts: inputs, turns and effects. A test record holds only a number and padding, so a test compares
lists of numbers. These are payloads, independent of the positions that the log assigns to its records::

    files = disk()
    log, _ = opened(files)
    written(log, 10, 20)
    assert found_in(files) == [10, 20]

`damage` and `lose_steps` instead alter the real folder of a stopped participant.
"""

import random
from pathlib import Path

import msgspec

from participant.effects.ledger import Fenced, encode_change
from participant.logs.parts import PartName, RecordRun, WriterId
from participant.logs.recovery import LogIdentity
from participant.runtime.persistence.disk.folder import LocalFolder, Owner
from participant.runtime.persistence.disk.log_files import LogFiles
from protocol.system.files import Files, FolderFiles
from simulations.components.raft.prng import Prng
from simulations.world.storage.log_disk import SimulatedFiles

IDENTITY = LogIdentity("demo", "p1")
INPUTS, TURNS, EFFECTS = PartName


def disk(seed: int = 7) -> SimulatedFiles:
    return SimulatedFiles(Prng(seed))


def record(number: int, size: int = 0) -> bytes:
    """Encode a test record. The padding is incompressible, so that it takes `size` bytes on disk too."""
    return msgspec.msgpack.encode([number, random.Random(number).randbytes(size)])


def opened(
    files: Files, *, session: int = 1, incarnation: int = 1, after: int = 0, owner: Owner | None = None, **settings
) -> tuple[LogFiles, list[int]]:
    """Open a log for writing. Return it and the payload numbers of its turns after position `after`."""
    log = LogFiles(files, IDENTITY, owner=owner, now=lambda: 42, **settings)
    log.begin(WriterId(incarnation, session))
    return log, numbers_in(log, TURNS, after or None)


def numbers_in(log: LogFiles, part: PartName, after: int | None = None) -> list[int]:
    """Return the payload numbers of a part's records: those after position `after`, or all."""
    batches = log.read(part, log.extent(part).first - 1 if after is None else after)
    numbers = []
    for batch in batches:
        for position, fields in enumerate(msgspec.msgpack.decode(batch.body), batch.first):
            if position > (after or 0):
                numbers.append(fields[0])
    return numbers


def written(
    log: LogFiles, *numbers: int, size: int = 0, parts=(TURNS,), restart_at: int | None = None, sync: bool = True
) -> None:
    """Write one batch with these records to each part. `restart_at` restarts the parts at that record number."""
    data = b"".join(record(number, size) for number in numbers)
    log.write(
        {part: RecordRun(restart_at or log.extent(part).next, len(numbers), data, bool(restart_at)) for part in parts},
        sync=sync,
    )


def found_in(files: Files, after: int = 0, part: PartName = TURNS) -> list[int]:
    """Open the log again, only for reading, and return the payload numbers of a part."""
    log = LogFiles(files, IDENTITY)
    log.open()
    return numbers_in(log, part, after or None)


def damage(folder: Path, part: PartName) -> None:
    """Flip a bit in the newest record of a part, in the log of a participant's folder."""
    log = LogFiles(FolderFiles(folder / "log"), None)
    log.open()
    *_, batch = log.read(part, log.extent(part).first - 1)
    newest_record = bytes(msgspec.msgpack.decode(batch.body, type=list[msgspec.Raw])[-1])
    path = max(segment for segment in (folder / "log").glob("*.log") if newest_record in segment.read_bytes())
    data = bytearray(path.read_bytes())
    data[data.rindex(newest_record) + len(newest_record) // 2] ^= 1
    path.write_bytes(data)


def lose_steps(folder: Path) -> None:
    """Empty the effect ledger in a participant's folder, as if its steps had been recorded elsewhere."""
    log = LogFiles(FolderFiles(folder / "log"), LogIdentity("test", folder.name))
    log.begin(LocalFolder(folder.parent, folder.name).highest())
    log.write({EFFECTS: RecordRun(1, 1, encode_change(Fenced(folder.name, 1, 1)), resets=True)}, sync=True)
    log.close()
    (folder / "log/name.json").unlink()
