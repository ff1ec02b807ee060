"""Takes a leader through commits, rollbacks and forks."""

from __future__ import annotations

from protocol.epochs.digests import manifest_key
from protocol.epochs.documents import decode_manifest
from protocol.restore.forks import Fork
from tests.support.fakes.coordinator_world import RECOVERING, World, cluster


def fork_of(original: World, number: int = 1) -> Fork:
    record = original.epoch(number)
    manifest = decode_manifest(original.store.get(manifest_key(number), size_max=1 << 20))
    return Fork(
        cluster=manifest.cluster,
        epoch=number,
        manifest=record.manifest,
        incarnation=manifest.incarnation,
        session=max(member.session for member in manifest.members),
        members=len(manifest.members),
        started_at=manifest.started_at,
        origin_cluster="original",
        origin_manifest=record.manifest,
    )


def forked(policy=RECOVERING, **how) -> World:
    original = cluster("a", "b", policy=RECOVERING)
    original.trigger()
    original.run(until=lambda: original.state_of(1) == "committed")
    world = World(policy=policy, fork=fork_of(original), **how)
    world.store = original.store
    world.seen = {1: "committed"}
    world.committed = 1
    world.elect(world.coordinators[0])
    world.run(1)
    return world


def commit(world, epoch):
    world.trigger()
    world.run(until=lambda: world.state_of(epoch) == "committed")


def recovered(world, incarnation):
    return lambda: world.running(incarnation)
