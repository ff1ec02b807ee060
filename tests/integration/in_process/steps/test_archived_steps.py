"""A local effect ledger keeps old steps in its archive: memory stays small, and none is done twice."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest
from msgspec.structs import replace

from participant.effects.documents import cursor
from participant.effects.entries import State
from participant.effects.ledger import Claimed, Known
from participant.runtime.offline.folder_reader import effects_page
from participant.runtime.persistence.ledgers import archiver, view
from participant.runtime.shared.resources import FolderEffects
from participant.testing import Cluster
from protocol.errors import FencedError, ObjectCorrupt
from protocol.outputs.output import FencingToken
from tests.conformance.effect_entries import FENCE, LATER, entry, local
from tests.integration.in_process.steps import racing_senders as reordered
from tests.integration.in_process.steps.racing_senders import nothing_done

__all__ = ["nothing_done"]  # Imported fixtures.


async def rested(effects):
    if effects._archiver and effects._archiver._task:
        await effects._archiver._task


async def do(effects, numbers, epoch, **fields):
    async def one(each):
        assert isinstance(await effects.claim(each, FENCE), Claimed)
        await effects.end(each.token, FENCE, b"one", State.DONE, result=b"\xa7receipt")

    entries = [replace(entry(number), **{"key": b"", **fields}) for number in numbers]
    await asyncio.gather(*map(one, entries))
    await effects.close_turn([ledger_entry.token for ledger_entry in entries], epoch, FENCE)
    await rested(effects)


@pytest.fixture
async def effects(tmp_path, monkeypatch):
    """Steps 0 to 9 of epoch 1 have keys. 10 to 19 are of epoch 1, too, and 20 to 29 of epoch 2."""
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", 10)
    monkeypatch.setattr("participant.effects.ledger.EFFECTS_MAX", 15)
    effects = local(tmp_path)
    await effects.open(FENCE)
    await do(effects, range(10), 1, key=b"\x01", agent="buyer/keyed")
    await do(effects, range(10, 20), 1)
    await do(effects, range(20, 30), 2)
    yield effects
    await effects.aclose()


@pytest.fixture
def file(tmp_path):
    return tmp_path / "p1/log" / archiver.ARCHIVE_FILE


async def numbers(effects):
    await rested(effects)
    return sorted(ledger_entry.ordinal for ledger_entry in await effects.entries(tuple(State)))


async def test_a_restart_loads_no_archived_steps_but_can_look_up_each(effects):
    await effects.aclose()
    await effects.open(LATER)
    assert effects.statistics()["effects"] == 0
    assert effects.statistics()["effects_archived"] == 30
    found = await effects.claim(entry(17, claim_id=b"two"), LATER)
    assert type(found) is Known
    assert found.entry.result == b"\xa7receipt"


async def test_a_cluster_without_an_identity_gets_an_archive_too(tmp_path, monkeypatch, file):
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", 10)
    effects = local(tmp_path, identity=lambda: "shop")
    await effects.open(FENCE)
    for number in range(30):
        await do(effects, [number], 2)
    assert file.exists()
    assert effects.statistics()["effects_archived"] >= 20
    await effects.aclose()


async def test_large_results_leave_the_memory_too(effects, monkeypatch):
    monkeypatch.setattr(archiver, "EFFECTS_RECENT_BYTES", 10_000)
    await do(effects, [30], 3, shown="x" * 20_000)
    assert effects.statistics()["effects"] == 0


async def test_archived_steps_expire_by_the_same_rules(effects):
    await effects.spare([entry(10).token], FENCE)
    await do(effects, range(30, 39), 1)
    await effects.close_turn([entry(0).token], 2, FENCE)
    await effects.expire(2, FENCE)
    assert await numbers(effects) == [*range(11), *range(20, 30)]
    await effects.close_turn([entry(10).token], 1, FENCE)
    await effects.expire(2, FENCE, keys=True)
    assert await numbers(effects) == [0, 10, *range(20, 30)]
    assert await effects.prune(3, FENCE) == 12


async def test_undone_steps_stay_and_one_that_was_done_again_does_not_come_back(effects):
    fence = FencingToken("p1", 2, 3)
    await effects.open(fence)
    await effects.reopen(2, fence)
    await effects.close_turn([entry(20).token], 3, fence)
    await effects.prune(4, fence)
    assert await numbers(effects) == list(range(21, 30))


async def test_searches_say_the_same_as_without_an_archive(effects, tmp_path):
    await effects.close_turn([entry(11).token, entry(21).token], 3, FENCE)
    archived = effects.archived_view()
    whole = view.LedgerView({ledger_entry.token: ledger_entry for ledger_entry in await effects.entries(tuple(State))})
    for before, agent in ((None, ""), (cursor(entry(23)), ""), (None, "buyer/keyed")):
        assert archived.newest_steps(before, agent, 5) == whole.newest_steps(before, agent, 5) != []
    assert archived.steps_after(2, 50) == whole.steps_after(2, 50)
    assert archived.steps_after(2, 3)[1] == 11
    assert archived.unspent_agents() == {"buyer/keyed"}
    assert archived.first_closed({entry().message_id}, 9) == 1
    assert len(effects_page(tmp_path)["effects"]) == 30
    await effects.aclose()
    files = sorted(tmp_path.rglob("*"))
    assert effects_page(tmp_path, limit=29)["more"]
    assert await FolderEffects(tmp_path / "p1").entry(entry(5).token) == whole.get(entry(5).token)
    assert sorted(tmp_path.rglob("*")) == files


@pytest.mark.parametrize("damage", ["gone", "old", "empty", "token", "result"])
async def test_a_damaged_archive_never_makes_a_step_look_new(effects, file, tmp_path, damage):
    """The archive of finished steps is replaced by an older copy, altered, emptied or deleted.

    Claiming an archived step must then fail. Reporting it as new would repeat its effect.
    """
    await effects.aclose()
    old = file.read_bytes()
    await effects.open(FENCE)
    await do(effects, range(30, 40), 3)
    await effects.aclose()
    data = file.read_bytes()
    token = entry(35).token.encode()
    spoiled = {
        "old": old,
        "token": data.replace(token, token[:-1] + b"x"),
        "result": data.replace(b"receipt", b"receipT"),
    }
    file.write_bytes(spoiled.get(damage, b""))
    if damage == "gone":
        file.unlink()

    async def again():
        await effects.open(LATER)
        await effects.claim(entry(35), LATER)

    with pytest.raises(ObjectCorrupt, match=r"archive\.sqlite"):
        await again()


async def test_a_crash_between_archive_and_log_loses_and_duplicates_nothing(effects, tmp_path, monkeypatch):
    add = effects._archiver.archive.add

    def add_and_copy(rows):
        add(rows)
        shutil.copytree(tmp_path / "p1", tmp_path / "crashed/p1")

    monkeypatch.setattr(effects._archiver.archive, "add", add_and_copy)
    await do(effects, range(30, 40), 3)
    after = local(tmp_path / "crashed")
    await after.open(LATER)
    assert await numbers(after) == list(range(40))
    await after.aclose()


async def test_steps_continue_while_the_archive_cannot_be_written(effects, file, monkeypatch, caplog):
    monkeypatch.setattr(archiver, "_RETRY_SECONDS", 0)
    with closing(sqlite3.connect(file)) as frozen:
        frozen.execute("BEGIN IMMEDIATE")
        await do(effects, range(30, 40), 3)
    assert "old steps stay in memory" in caplog.text
    await do(effects, [40], 3)
    assert effects.statistics()["effects_archived"] >= 40


async def test_a_zombie_changes_nothing_in_the_archive(effects, tmp_path):
    successor = local(tmp_path)
    await successor.open(LATER)
    with pytest.raises(FencedError):
        await effects.prune(9, FENCE)
    assert await numbers(successor) == list(range(30))
    await successor.aclose()


@pytest.mark.parametrize(("join", "done"), reordered.KINDS)
@pytest.mark.parametrize(("loaded", "durability"), [(0, "epoch"), (100, "turn")])
async def test_archived_steps_are_found_in_whatever_order_their_messages_come_again(
    tmp_path, monkeypatch, join, done, loaded, durability
):
    monkeypatch.setattr(view, "UNDONE_LOADED_MAX", loaded)
    cluster = Cluster(*reordered.senders(), join("main"), local=str(tmp_path), durability=durability)
    cluster.effects = ""
    async with cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        first = sorted(reordered.receipts(cluster).values())
        for order in ("cba", "bac"):
            host = cluster.participants["p4"]
            await host._effect_ledger().backend._archiver._archive_finished()
            assert host.statistics()["effects"] == 0
            assert sorted((await reordered.come_again(cluster, epoch, order)).values()) == first
        assert reordered.World.done == done
