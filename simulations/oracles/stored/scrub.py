"""L11: if a damaged object holds state that is still in memory, a later epoch writes that state anew."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.epochs.walk import walk_epoch
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster

_SCRUB_BOUND_NS: Final = 60 * SECOND
"""For the quick scrub of a simulated world to come to each object."""
_EACH_NS: Final = SECOND // 2
"""And so much more for each one: at rest a round reads 16 packs, and the next comes after 3 s and a heartbeat."""


def demand_healed(cluster: SimulatedCluster) -> None:
    """Damage an object of the newest epoch. An epoch must follow in which all parts of running participants are whole.

    Raises:
        LivenessViolation: None does.
    """
    options, world, history = cluster.options, cluster.world, cluster.oracles.history
    keys = _healable(cluster)
    if not keys or not cluster.store.spoil(stream(options.seed, "damage to heal").pick(keys)):
        return
    end = world.now + _SCRUB_BOUND_NS + len(keys) * _EACH_NS
    end += 4 * (options.interval_ns + options.pause_ns + options.deadline_ns)
    while damaged := [key for key in _healable(cluster) if cluster.store.is_spoiled(key)]:
        if not world.run(end, until=lambda newest=history.committed: history.committed > newest):  # type: ignore[misc]
            raise LivenessViolation(
                "L11", f"the newest epoch, {history.committed}, still needs {damaged[0]}, which is damaged"
            )
    cluster.probes.hit("scrub.healed")


def _healable(cluster: SimulatedCluster) -> list[str]:
    """Objects of the newest epoch that only running participants need."""
    if not (epoch := cluster.oracles.history.committed):
        return []
    running = {name for name, life in cluster.lives.items() if life.member}
    named = list(walk_epoch(cluster.store.meant, epoch))
    return sorted({each.key for each in named} - {each.key for each in named if each.participant not in running})
