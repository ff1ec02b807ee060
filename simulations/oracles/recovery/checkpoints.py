"""I52: an own checkpoint shortens a restart, and changes nothing else.

`simulations.oracles.recovery.turns` compares agents and streams after each restart, wherever it began. This judge looks at the
disk for the rest: the restart began at the newest checkpoint, and it knows of all steps that the skipped records name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.logs.parts import PartName
from participant.logs.segment import CorruptLog
from participant.logs.turns.records import EndedRecord, TurnRecord, decode_records
from participant.runtime.turn_log.checkpoint_files import FOLDER_NAME
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.logs.turns.records import Record
    from participant.runtime.turn_log.base import Recovered, TurnBase
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.storage.local_disk import LocalDisk


def check_taken(cluster: SimulatedCluster, base: TurnBase, position: int) -> None:
    """A checkpoint after this record is on the disk. The log must have that record."""
    disk = cluster.disk_of(base.participant)
    cluster.probes.hit("checkpoint.taken")
    if not disk.ever_harmed and disk.base() == base and position not in _records(disk, base, position - 1):
        raise Violation("I52", f"{base.participant} has a checkpoint after record {position}, which is not in its log")
    disk.checkpoint = base.at, position


def check_restart(cluster: SimulatedCluster, recovered: Recovered, end: int, known: tuple[int, int] | None) -> None:
    """A process has read its log up to record `end`. `known` is `LocalDisk.checkpoint` when it started."""
    base, name = recovered.base, recovered.base.participant
    disk = cluster.disk_of(name)
    if disk.ever_harmed or disk.base() != base:
        return
    records = {number: each for number, each in _records(disk, base, base.position).items() if number <= end}
    turns = [number for number, each in records.items() if isinstance(each, TurnRecord)]
    if recovered.turns < len(turns):
        cluster.probes.hit("checkpoint.used")
    if known is not None and known == disk.checkpoint and known[0] == base.at:
        needed = sum(number > known[1] for number in turns)
        if recovered.turns > needed:
            raise Violation("I52", f"{name} replays {recovered.turns} turns; {needed} came after its checkpoint")
    stepped = {message for _, message in recovered.stepped}
    for number, each in records.items():
        if (isinstance(each, EndedRecord) or (isinstance(each, TurnRecord) and each.steps)) and _turn_id(
            each
        ) not in stepped:
            raise Violation("I52", f"{name} takes the steps of record {number} for undone")


def _turn_id(record: TurnRecord | EndedRecord) -> bytes:
    """After a commit it is not the id of the message."""
    if isinstance(record, EndedRecord) and record.letter is not None:
        return record.letter.message.turn_id
    return record.steps[0].message_id if record.steps else record.message


def hides_damage(disk: LocalDisk) -> bool:
    """Whether the log is damaged where only a restart without the checkpoint would read it."""
    base = disk.base()
    try:
        if base is not None and FOLDER_NAME in disk.logs:
            _records(disk, base, base.position)
    except CorruptLog:
        return True
    return False


def _records(disk: LocalDisk, base: TurnBase, after: int) -> dict[int, Record]:
    return {
        number: record
        for batch in disk.read().read(PartName.TURNS, base.position)
        for number, record in enumerate(decode_records(batch.body), batch.first)
        if number > after
    }
