"""A leader is killed between seal and manifest, and an object that the manifest needs is damaged: real processes, real
files.
"""

import os
from pathlib import Path

import pytest
import pytest_asyncio

from protocol.epochs.digests import manifest_key, snapshot_key
from protocol.epochs.tombstones import decode_tombstone
from tests.e2e.real_cluster import cleancut, real_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(240), pytest.mark.asyncio(loop_scope="module")]

POINTS = {
    # Long enough to spoil a file that the leader has read for the last time.
    "seal.before_propose": "sleep:700",
    "seal.applied": "exit",
    "tombstone.before_put": "exit",
    "tombstone.after_put": "exit",
    "forsake.before_propose": "exit",
    "forsake.applied": "exit",
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sealed")
    async with real_cluster(folder, coordinators=3, points=POINTS, policy={"deadline_ms": 20_000}) as made:
        await made.commit_one()
        yield made


async def orphaned(cluster, spoil):
    """The epoch that its leader left sealed, with a part that is not what was sealed; and the leader."""
    victim = await cluster.leader()
    parts = os.path.join(cluster.store, cluster.name, "snapshots")
    before = set(os.listdir(parts))
    ticket = cluster.ticket("seal.before_propose")
    cluster.ticket("seal.applied")
    number = await cluster.begin()

    async def is_about_to_seal():
        return not ticket.exists()

    await until(is_about_to_seal, "the leader has read all parts")
    spoil(Path(parts, min(set(os.listdir(parts)) - before)))
    await cluster.expect_exit(victim.child)
    await cluster.wait_leader(other_than=victim.id)
    assert (await cluster.epoch(number))["state"] == "sealed"
    return number, victim


async def check_that_epochs_continue(cluster, number, victim):
    """Check that the cluster continues: the next epoch commits, and the store has no manifest of the abandoned one."""
    stone = decode_tombstone(cluster.open_store().get(manifest_key(number), size_max=1000))
    assert stone is not None
    assert stone.epoch == number
    await cluster.restart(victim)
    assert (await cluster.commit_one())["epoch"] == number + 1
    await cluster.check_invariants()


def flip(path):
    data = path.read_bytes()
    path.write_bytes(bytes([data[0] ^ 1]) + data[1:])


async def test_an_epoch_with_a_corrupt_part_is_reported_and_abandoned_and_the_next_follows(cluster):
    """A sealed epoch loses its leader, and one of its snapshots is corrupted.

    The next leader cannot rebuild the manifest. It must report that and abort the epoch, or no later epoch could
    commit.
    """
    number, victim = await orphaned(cluster, flip)

    leader = await cluster.leader()

    async def doctor_names_it():
        async with cluster._session.get(f"http://{leader.http}/v1/doctor") as response:
            checks = {check["name"]: check for check in (await response.json())["checks"]}
        return not checks["epochs"]["ok"] and "cannot be committed" in checks["epochs"]["detail"] and checks["epochs"]

    found = await until(doctor_names_it, "doctor says what is wrong")
    assert f"epoch {number} is sealed and cannot be committed: " in found["detail"]
    assert "expected digest" in found["detail"]
    assert f"`cleancut epoch abort {number}`" in found["hint"]
    assert (await cluster.status_of(leader))[1]["epochs"]["stuck"][0]["epoch"] == number
    record = await cluster.ended(number)
    assert record["state"] == "aborted"
    assert record["abort"]["phase"] == "manifest"
    assert record["abort"]["participant"] in cluster.specs
    snapshot = record["members"][record["abort"]["participant"]]["snapshot"]
    assert snapshot_key(snapshot) in record["abort"]["cause"]
    await check_that_epochs_continue(cluster, number, victim)


@pytest.mark.thorough
async def test_operator_can_abort_a_stuck_sealed_epoch_immediately(cluster):
    number, victim = await orphaned(cluster, Path.unlink)
    leader = await cluster.leader()
    arguments = ("epoch", "abort", str(number), "--coordinators", leader.http, "--secret-file", cluster.secret_file)

    async def accepted():
        code, document, err = await cleancut(*arguments)
        assert code in (0, 6), err
        return code == 0 and document

    document = await until(accepted, "the operator's word counts as soon as the trouble is known")
    assert document["state"] == "aborted"
    assert document["abort"]["phase"] == "operator"
    await check_that_epochs_continue(cluster, number, victim)


@pytest.mark.thorough
@pytest.mark.parametrize("point", sorted(failpoint for failpoint in POINTS if not failpoint.startswith("seal.")))
async def test_next_leader_finishes_abandoning_an_epoch_after_a_leader_crash(cluster, point):
    number, victim = await orphaned(cluster, flip)
    second = await cluster.leader()
    # The restart may take longer than the new leader waits.
    second.child.ended_on_purpose = True
    cluster.ticket(point)
    await cluster.restart(victim)
    await cluster.expect_exit(second.child)
    assert second.id in cluster.fired(point)
    await cluster.wait_leader(other_than=second.id)
    record = await cluster.ended(number)
    assert record["state"] == "aborted"
    await check_that_epochs_continue(cluster, number, second)
