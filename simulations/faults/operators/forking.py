"""Forks a simulated cluster (`protocol.restore.forks`) and checks that the fork is isolated (invariant I37).

The production `make_fork` creates the fork in the middle of a run, and must not change the original's store. After that
run, the fork runs without faults, on its own coordinators, participants and disks. Its agents must match the ground
truth at the cut (I26), its epochs must commit, and it must not touch the original's external bank or archive.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from blake3 import blake3

from protocol.epochs.digests import digest, manifest_key
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.ids import ClusterName, Epoch
from protocol.keys import ClusterKeys
from protocol.offline.verify import verify_epoch
from protocol.restore.forks import make_fork
from protocol.storage import ensure_format
from simulations.cluster.driver_checks import check_no_leaks
from simulations.oracles.liveness import (
    must_commit_under_load,
    require_all_members,
    require_commits,
    require_ends,
    require_quiet,
)
from simulations.world.event_queue import SECOND
from simulations.world.storage.object_store import seeded_identity
from simulations.world.storage.store_view import OpenMemory
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.restore.forks import Fork
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options
    from simulations.oracles.cuts.membership import StartedWith
    from simulations.oracles.ground_truth import RecordedCut

FORK_NAME: Final = ClusterName("forked")
FORK_SECRET: Final = b"another secret, for forks in simulations"
AT_WORK_NS: Final = 2 * SECOND


class Forked(NamedTuple):
    """A fork, and the ground truth about its first epoch."""

    fork: Fork
    objects: dict[str, bytes]
    started: StartedWith
    cuts: dict[tuple[int, int], RecordedCut]
    total: int | None
    """The workload's conserved total in that epoch, or None if it was not checked (I5)."""
    identity: str = ""
    """The original cluster's identity, if the epoch was recorded outside the simulator and has no ground truth."""

    def initialize_oracles(self, cluster: SimulatedCluster) -> None:
        """Initialize the fork's oracles with its first epoch."""
        history = cluster.oracles.history
        epoch = self.fork.epoch
        manifest = self.objects[manifest_key(Epoch(epoch))]
        history.incarnation = self.fork.incarnation
        history.committed = history.recoverable = epoch
        history.states[epoch] = "committed"
        history.started[epoch] = self.started
        history.manifests[epoch], history.sealed[epoch] = manifest, digest(manifest)
        cluster.truth.cuts.update(self.cuts)
        if self.total is not None:
            cluster.truth.rollbacks.totals[epoch] = self.total


def take_fork(cluster: SimulatedCluster) -> Forked | None:
    """Fork the newest readable epoch. Return None if there is none.

    Raises:
        Violation: I37.
    """
    epochs = cluster.operator.restorable_epochs()
    if not epochs:
        return None
    epoch = epochs[-1]
    source = cluster.store.objects
    keys = ClusterKeys.from_secret(FORK_SECRET)
    target = OpenMemory(FORK_NAME)
    identity = ensure_format(target, FORK_NAME, mint=lambda: seeded_identity(cluster.options.seed, FORK_NAME))
    before = _fingerprint(cluster)
    try:
        report = make_fork(source, epoch, cluster.keys, target, FORK_NAME, keys, identity=identity)
    except ObjectCorrupt, ObjectMissing:
        if cluster.store.spoiled.originals:
            return None  # the epoch is damaged, so there is no fork
        raise
    again = make_fork(source, epoch, cluster.keys, target, FORK_NAME, keys, identity=identity)
    if again.copied or again.fork != report.fork:
        raise Violation("I37", f"forking epoch {epoch} twice is not idempotent: {again.copied} objects were rewritten")
    if _fingerprint(cluster) != before:
        raise Violation("I37", f"a fork of epoch {epoch} has changed the original's store")
    verification = verify_epoch(target, epoch, keys)
    if not verification.ok:
        raise Violation("I37", f"the fork of epoch {epoch} fails verification: {verification.findings[0]}")
    history = cluster.oracles.history
    truth = cluster.truth
    started = history.started[epoch]
    names = target.keys()
    objects = {key: target.find(key) or b"" for key in names}
    cuts = {(session, epoch): truth.cuts[session, epoch] for session in started.sessions.values()}
    return Forked(report.fork, objects, started, cuts, truth.rollbacks.totals.get(epoch))


def _fingerprint(cluster: SimulatedCluster) -> str:
    hasher = blake3()
    for key in sorted(cluster.store.keys()):
        hasher.update(key.encode())
        hasher.update(cluster.store.visible(key) or b"")
    return hasher.hexdigest()


def options_of_fork(options: Options) -> Options:
    """Options for the run of a fork: the same agents, and no faults."""
    changes: dict[str, Any] = {
        "by_hand": False,
        "refuse": False,
        "disk": False,
        "settled": False,
        "faults_ns": AT_WORK_NS,
    }
    return msgspec.structs.replace(options, **changes)


def run_fork(cluster: SimulatedCluster) -> None:
    """Run a fork.

    Raises:
        Violation: I37, or any other invariant.
    """
    forked = cluster.forked
    assert forked is not None, "a fork's run"
    cluster.boot()
    cluster.world.run(AT_WORK_NS)
    cluster.heal()
    require_all_members(cluster)
    require_ends(cluster)
    if must_commit_under_load(cluster):
        require_commits(cluster, 1)
    cluster.world.run(cluster.world.now + AT_WORK_NS)
    cluster.workload.switch.on = False
    require_quiet(cluster)
    require_commits(cluster, 1)
    check_no_leaks(cluster)
    touched = cluster.workload.external_requests()
    if touched:
        raise Violation("I37", f"a dry-run fork had {len(touched)} external effects; the first: {touched[0]}")
    if not cluster.truth.rollbacks.count:
        raise Violation("I37", f"the fork never restored its initial epoch {forked.fork.epoch}")
    cluster.probes.hit("fork.run")
