"""Retention and the collector in real processes: by command, on a full disk, with leaders that die or sleep."""

import signal
from pathlib import Path

import pytest

from participant.runtime.offline.folder_reader import read_effects
from protocol.epochs.walk import walk_epoch
from protocol.restore.forks import make_fork
from tests.e2e import real_cluster as real
from tests.e2e.storage.folder_rig import FEW, lines, work
from tests.support.prerequisites import small_disk
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.timeout(240)


def files(store):
    return {str(path.relative_to(store)) for path in Path(store).rglob("*") if path.is_file()}


def test_a_dry_run_lists_the_epochs_to_delete_and_the_oldest_kept_epoch_restores(start, cleancut):
    program = start("shop")
    work(program, cleancut, "ab")
    saved = cleancut("epoch pin latest early")["epoch"]
    work(program, cleancut, "cdefg")
    assert program.end() == ""
    (store,) = Path("shop/store").iterdir()
    orphans = {"snapshots/" + "0" * 64, "snapshots/.tmp-1-crashed"}
    for name in (*orphans, "snapshots/notes.txt"):
        (store / name).write_text("left")
    before = files(store)
    told = cleancut(f"store gc --dry-run {FEW}")
    assert cleancut(f"policy set {FEW}")["keep_last"] == 3
    assert files(store) == before
    assert cleancut("store gc") == told | {"dry_run": False}
    assert before - files(store) == set(told["objects"]) > orphans
    assert "snapshots/notes.txt" in files(store)
    assert len(cleancut("epoch list")["epochs"]) == told["kept"] == 4
    cleancut("store check")

    program = start("shop")
    program.order()
    assert "removed by retention" in str(cleancut(f"epoch restore {saved + 1} --yes", code=6))
    cleancut("epoch restore early --yes")
    block_until(lambda: len(program.order()["buyer/a"]) == 7)
    assert lines("charges") == lines("receipts") == list("abcdefg")


def test_a_damaged_epoch_stops_all_deletes_until_it_is_given_up(start, cleancut):
    program = start("shop")
    work(program, cleancut, "abcd")
    (manifest,) = Path("shop/store").glob("*/epochs/*01.json")
    manifest.write_text("rot")
    before = {name for name in files("shop/store") if "/.tmp-" not in name}  # the program may be writing one
    assert "--give-up 1" in str(cleancut("store gc", code=6))
    assert "epoch 1 is kept and damaged" in str(cleancut("doctor", code=1))
    assert files("shop/store") >= before
    assert cleancut("store gc --give-up 1")["epochs"] == [1]
    cleancut("doctor")


@pytest.mark.thorough
def test_an_epoch_stays_while_a_fork_copies_it(start, cleancut, monkeypatch):
    def copy_late(*given, **named):
        cleancut(f"policy set {FEW}")
        assert "savepoint fork-" in cleancut("store gc")["held"]["1"]
        return make_fork(*given, **named)

    work(start("shop"), cleancut, "abcde")
    monkeypatch.setattr("protocol.restore.forks.make_fork", copy_late)
    cleancut("epoch fork 1 --cluster copy --store copy")
    assert cleancut("epoch list --named")["epochs"] == []


def test_steps_from_before_a_rollback_still_expire_after_a_restart(start, cleancut):
    program = start("shop")
    work(program, cleancut, "ab")
    cleancut("epoch restore latest --yes")
    program.end()
    program = start("shop")
    program.order("c")
    program.end()
    (local,) = Path("shop/local").iterdir()
    assert [entry.closed_after >= 0 for entry in read_effects(local).entries.values()] == [True] * 3


@pytest.mark.thorough
def test_a_full_disk_is_freed_although_the_ledger_is_stored_on_it(start, cleancut, tmp_path):
    with small_disk(tmp_path / "disk", "2m") as disk:
        program = start("disk/shop")
        work(program, cleancut, "abcdefgh", "disk/shop")
        program.crash()
        with pytest.raises(OSError, match="No space"):
            (disk / "filler").write_bytes(bytes(4 << 20))
        cleancut(f"policy set {FEW}", "disk/shop")
        assert len(cleancut("store gc", "disk/shop")["epochs"]) >= 5
        (disk / "filler").unlink()
        state = start("disk/shop").order()
        assert len(state["buyer/a"]) == 8
        assert state["incarnation"] == 1


@pytest.mark.thorough
async def test_next_leader_finishes_a_collection_and_the_paused_leader_is_harmless(tmp_path):
    """One leader exits after it has retired epochs, and a later one is frozen just before it deletes.

    Their successors finish the work. The store must end with exactly the objects of the kept epochs.
    """
    points = {"retire.applied": "exit", "collector.before_delete": "sleep:1500"}
    async with real.real_cluster(tmp_path, coordinators=3, participants=2, points=points) as cluster:
        store = cluster.open_store()
        everybody = cluster.coordinators

        async def keep(count):
            await cluster.call("PUT", "/v1/policy", {"keep_last": count, "keep_hourly": 0, "keep_daily": 0})

        async def commit_when_left(count):
            await until(lambda: len(list(store.list("epochs/"))) == count, f"{count} epochs are left")
            await cluster.commit_one()

        for _ in range(7):
            await cluster.commit_one()
        dying = await cluster.leader()
        cluster.ticket("retire.applied")
        await keep(5)
        await cluster.expect_exit(dying.child)
        await cluster.restart(dying)
        await commit_when_left(5)

        await cluster.call("POST", "/v1/store/gc", {})
        sleeper = await cluster.leader()
        ticket = cluster.ticket("collector.before_delete")
        await keep(3)
        await until(lambda: not ticket.exists(), "it is about to delete")
        cluster.signal(sleeper.child, signal.SIGSTOP)
        cluster.coordinators = [participant for participant in everybody if participant is not sleeper]
        try:
            await commit_when_left(3)
        finally:
            cluster.signal(sleeper.child, signal.SIGCONT)
            cluster.coordinators = everybody
        await cluster.commit_one()
        await cluster.call("POST", "/v1/store/gc", {})
        listed = (await cluster.call("GET", "/v1/epochs?fresh=1"))["epochs"]
        kept = sorted(row["epoch"] for row in listed if row["state"] == "committed")
        assert len(kept) == 3
        cluster.check_store(kept)
        stored = {key for prefix in ("epochs/", "snapshots/", "packs/") for key in store.list(prefix)}
        assert stored == {stored_object.key for epoch in kept for stored_object in walk_epoch(store, epoch)}


@pytest.mark.thorough
async def test_a_new_cluster_begins_with_the_rules_in_its_configuration(tmp_path):
    async with real.real_cluster(tmp_path, participants=1, policy={"keep_last": 5, "keep_within_ms": "2h"}) as cluster:
        shown = await cluster.call("GET", "/v1/policy")
        assert shown["keep_last"] == 5
        assert shown["keep_within_ms"] == 7_200_000
        assert shown["keep_daily"] == 7
