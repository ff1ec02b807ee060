"""Entry points of the retention simulation: one short seeded run, or a simulated month."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from protocol.epochs import packs
from protocol.system import disk_space
from simulations.components.retention import disks
from simulations.components.retention.bugs import BUGS
from simulations.components.retention.oracle import HOUR
from simulations.components.retention.world import StorageWorld
from simulations.world.patcher import Patcher
from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterator

INTERVALS = 18


class Outcome(NamedTuple):
    """The result of one seed."""

    seed: int
    violation: str
    """The violation's description, or empty if the run passed."""
    counts: Counter[str]


class Day(NamedTuple):
    """Storage usage at the end of a simulated day."""

    epochs: int
    kept: int
    objects: int
    store_bytes: int
    ledger_bytes: int


def run_seed(seed: int, bug: str = "") -> Outcome:
    """Run one seed, optionally with the mutant named by `bug`."""
    patcher = Patcher()
    world = StorageWorld(seed)
    disk_space.log.disabled = True
    try:
        if seed % 2:
            # Only large packs are read through their index, which a repack can make stale. Lower the threshold.
            patcher.method(packs, "READ_AHEAD_BYTES", lambda _: 128)
        if bug:
            patcher.method(*BUGS[bug])
        world.run(INTERVALS)
        world.finish()
        disks.publish(stream(seed, "publish"))
        disks.log(stream(seed, "log"), world.counts)
    except Violation as violation:
        return Outcome(seed, str(violation), world.counts)
    except Exception as error:
        error.add_note(f"in seed {seed}")
        raise
    finally:
        disk_space.log.disabled = False
        patcher.undo()
    return Outcome(seed, "", world.counts)


def month(epochs_a_day: int) -> Iterator[Day]:
    """Thirty days with the default rules and some faults. Raises `Violation`."""
    world = StorageWorld(0, soak_interval=24 * HOUR // epochs_a_day)
    ledger = world.ledger
    objects = world.bucket.objects
    for _ in range(30):
        world.run(epochs_a_day)
        world.oracle.check_epoch_count(100)
        yield Day(
            ledger.state.epoch,
            len(world.oracle.parts),
            len(objects),
            sum(map(len, objects.values())),
            len(ledger.dump()),
        )
    world.finish()
