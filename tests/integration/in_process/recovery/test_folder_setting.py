"""``Participant(folder=)`` within one process: what it stands for, what it refuses, and folders that are damaged."""

import asyncio
import errno
import os
import threading
from dataclasses import dataclass

import pytest

from coordinator.cli.root import run
from participant import Agent, Context, Participant, handler, value
from participant.events import Member
from participant.runtime.api.ingress.input_log import InputLog
from protocol.errors import ConfigError, FencedError, ObjectCorrupt, RecoveryError, StoreError


@dataclass
class Add:
    number: int


class Counter(Agent, kind="counter"):
    total = value(int, default=0)

    @handler
    def on_add(self, ctx: Context, add: Add) -> None:
        self.total += add.number


class Unfit(Agent, kind="counter"):
    total = value(list[str], default=[])


async def add_one(folder, **settings) -> int:
    counter = Counter("a")
    async with Participant(counter, folder=folder, **settings) as participant:
        await participant.ingest("counter/a", Add(1))
        await participant.wait_idle()
    return counter.total


async def test_agents_have_their_state_when_the_block_begins_and_no_event_is_missed(tmp_path):
    await add_one(tmp_path / "My Shop")
    moved = (tmp_path / "My Shop").rename(tmp_path / "moved")
    counter = Counter("a")
    async with Participant(counter, folder=str(moved)) as participant:
        assert counter.total == 1
        assert participant.config.cluster == "my-shop"
        assert participant.config.durability == "turn"
        events = participant.events()
        assert isinstance(await anext(events), Member)
        await events.aclose()
    assert (moved / "cluster.secret").stat().st_mode & 0o077 == 0


async def test_a_disk_that_fails_as_the_participant_joins_ends_it(tmp_path, monkeypatch):
    async def fail(_log, _life=None):
        raise StoreError("get", "log", "Input/output error", errno_name="EIO")

    with monkeypatch.context() as patch:
        patch.setattr(InputLog, "take_over", fail)
        with pytest.raises(StoreError, match="EIO"):
            await asyncio.wait_for(add_one(tmp_path), 30)
    assert await add_one(tmp_path) == 1


async def test_starts_with_either_durability_keep_the_state_and_leave_nothing_open(tmp_path, monkeypatch):
    monkeypatch.setattr("coordinator.runtime.embedded.journal.COMMANDS_MAX", 5)
    await add_one(tmp_path)
    descriptors = len(os.listdir("/proc/self/fd"))
    assert [await add_one(tmp_path, durability=durability) for durability in ("epoch", "epoch", "turn", "turn")] == [
        2,
        3,
        4,
        5,
    ]
    assert len(os.listdir("/proc/self/fd")) <= descriptors
    assert "cleancut-coordinator" not in [thread.name for thread in threading.enumerate()]
    assert (tmp_path / "coordinator/journal").read_bytes().count(b"CJB1") <= 5


async def test_repeated_crashes_do_not_stop_folder_mode(tmp_path):
    for _ in range(12):
        participant = await Participant(Counter("a"), folder=tmp_path, durability="epoch").__aenter__()
        await participant.ingest("counter/a", Add(1))
        participant._driver.end(FencedError("killed"))
        with pytest.raises(FencedError):
            await participant.__aexit__(None, None, None)
    assert await add_one(tmp_path) == 13


async def test_incompatible_code_is_refused_without_data_loss(tmp_path):
    await add_one(tmp_path)
    with pytest.raises(RecoveryError, match="total"):
        await Participant(Unfit("a"), folder=tmp_path).__aenter__()
    assert await add_one(tmp_path) == 2


async def test_multi_process_features_are_refused_with_a_migration_hint(tmp_path):
    await add_one(tmp_path)
    wrong = {"coordinators": ["127.0.0.1:1"], "transport": "mqtt://127.0.0.1:1", "targets": ["b"], "id": "second"}
    for name, given in wrong.items():
        with pytest.raises(ConfigError, match=rf"^{name}: .* cleancut keys init .* --from "):
            await add_one(tmp_path, **{name: given})


async def test_a_file_and_a_folder_of_somebody_else_are_refused(tmp_path):
    (tmp_path / "store").write_text("mine")
    with pytest.raises(ConfigError, match="it is a file"):
        await add_one(tmp_path / "store")
    with pytest.raises(ConfigError, match="specify a new folder"):
        await add_one(tmp_path)


async def test_a_torn_journal_is_fixed_and_a_damaged_or_missing_one_is_reported(tmp_path):
    await add_one(tmp_path)
    journal = tmp_path / "coordinator/journal"
    journal.write_bytes(journal.read_bytes() + b"CJB1 half")
    assert await add_one(tmp_path) == 2
    journal.write_bytes(journal.read_bytes().replace(b"counter/a", b"counter/b", 1))
    with pytest.raises(ObjectCorrupt, match="damaged at byte"):
        await add_one(tmp_path)
    journal.unlink()
    with pytest.raises(ObjectCorrupt, match="is missing"):
        await add_one(tmp_path)


async def test_a_missing_journal_stops_the_program_with_an_error_that_names_it(tmp_path, monkeypatch):
    def gone(*_):
        raise OSError(errno.ESTALE, "Stale file handle")

    participant = await Participant(Counter("a"), folder=tmp_path).__aenter__()
    await participant.ingest("counter/a", Add(1))
    with monkeypatch.context() as patch:
        patch.setattr("protocol.system.files.sync_data", gone)
        with pytest.raises(StoreError, match="Stale file"):
            await participant.__aexit__(None, None, None)
    assert await add_one(tmp_path) == 2


def test_keys_init_folder_supplies_settings_that_the_program_can_override(tmp_path):
    folder = tmp_path / "big"
    assert run(["keys", "init", str(folder), "--cluster", "shop", "--https", "--coordinators", "c1=127.0.0.1:1:2"]) == 0
    config = Participant(Counter("a"), folder=folder, id="one", local="elsewhere").config
    assert config.id == "one"
    assert config.cluster == "shop"
    assert config.local == "elsewhere"
    assert config.durability == "epoch"
    assert config.coordinators == ("https://127.0.0.1:2",)
    assert config.ca_file == str(folder / "tls/ca.pem")
    assert config.store == str(folder / "store")
    assert config.secret_file == str(folder / "cluster.secret")


async def test_a_failed_conversion_to_a_cluster_leaves_the_folder_usable(tmp_path):
    await add_one(tmp_path / "shop")
    (tmp_path / "shared/shop").mkdir(parents=True)
    grow = [
        "keys",
        "init",
        str(tmp_path / "big"),
        "--from",
        str(tmp_path / "shop"),
        "--store",
        str(tmp_path / "shared"),
    ]
    assert await asyncio.to_thread(run, grow) == 2
    assert not (tmp_path / "big").exists()
    assert await add_one(tmp_path / "shop") == 2
