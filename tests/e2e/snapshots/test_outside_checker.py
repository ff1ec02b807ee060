"""`examples/check_cut.py`, which imports nothing of Cleancut, checks every epoch of a run with moves and a failover."""

import asyncio
import json
import re
import shutil
import signal
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from cleancut import Agent, Context, Participant, handler, value
from participant.runtime.persistence.epochs import writer
from protocol.offline.reader import EpochReader
from protocol.storage import open_store
from simulations.processes.demo.agents import START_CENTS, Transfer
from tests.e2e.snapshots.outside_checker import check
from tests.integration.coordinators import CLUSTER, cluster
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)

BUSY = 8
IDLE = 40


class Account(Agent, kind="account"):
    """The busy accounts pass money around a ring without end. The idle ones keep what they are given."""

    balance = value(int, default=START_CENTS)

    async def on_start(self, ctx: Context) -> None:
        if self.name == "0":
            for target in (*range(1, BUSY), *(f"idle-{number}" for number in range(IDLE))):
                self.balance -= 7
                ctx.send(f"account/{target}", Transfer(7))

    @handler
    async def on_transfer(self, ctx: Context, transfer: Transfer) -> None:
        self.balance += transfer.cents
        if self.name.isdigit() and transfer.cents:
            await asyncio.sleep(0.02)
            self.balance -= 1 + int(self.name)
            ctx.send(f"account/{(int(self.name) + 1) % BUSY}", Transfer(1 + int(self.name)))


class Bystander(Agent, kind="bystander"):
    pass


async def run_with_moves_and_a_failover(made):
    def worker(name, hosts=(Account,)):
        settings = {"cluster": CLUSTER, "store": made.store_url, "secret_file": str(made.secret_file)}
        addresses = [coordinator.http for coordinator in made.coordinators]
        local = str(made.folder / "local")
        return Participant(hosts=hosts, id=name, coordinators=addresses, local=local, idle_after=0.5, **settings)

    async def two_more_epochs(participant):
        machine = participant._running().machine
        goal = machine.newest_epoch + 2
        await until(lambda: machine.newest_epoch >= goal, "two more epochs")

    async with AsyncExitStack() as running:
        first = await running.enter_async_context(worker("a"))
        await first.wait_member()
        await first.ingest("account/0", Transfer(0))
        await until(lambda: first.statistics()["agents_filed"], "idle accounts are in a sleeper file")
        await two_more_epochs(first)
        second = await running.enter_async_context(worker("b"))
        await until(lambda: second._running().machine.router.shards, "shards have moved")
        await two_more_epochs(second)
        await (await made.leader()).end(signal.SIGKILL)
        await two_more_epochs(second)
        await first.leave()
        await until(lambda: second.agents, "the busy accounts have moved")
        await two_more_epochs(second)
        bystander = await running.enter_async_context(worker("c", [Bystander]))
        await bystander.wait_member()
        await second.leave()
        await two_more_epochs(bystander)  # nobody has the code of the accounts, so they stay suspended


async def test_every_epoch_is_checked_without_cleancut_and_damage_is_found(tmp_path, monkeypatch):
    """An independent checker reads the epochs of a run with moves, sleepers and a failover.

    A manifest, a snapshot and a pack are then corrupted, to show that the checker can fail.
    """
    monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=10, page_bytes=600))
    async with cluster(tmp_path, 3, kind="periodic", recovery="auto", interval_ms=200, pause_ms=20) as made:
        await run_with_moves_and_a_failover(made)
    folder = Path(made.store_url) / CLUSTER
    code, report = check(folder, made.secret_file)
    assert code == 0, report

    store = open_store(made.store_url, CLUSTER)
    found = {int(epoch): int(count) for epoch, count in re.findall(r"epoch (\d+) is sound: (\d+) accounts", report)}
    readers = {epoch: EpochReader.open(store, epoch) for epoch in found}
    assert found == {epoch: len(reader.agents()) for epoch, reader in readers.items()}
    assert found[max(found)] == BUSY + IDLE
    assert any(member.left for reader in readers.values() for member in reader.manifest.members)

    def damaged(pattern, change):
        copy = tmp_path / "copy"
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(folder, copy)
        for path in copy.glob(pattern):
            path.chmod(0o600)
            path.write_bytes(change(path.read_bytes()))
        code, report = check(copy, made.secret_file)
        return report if code == 1 else ""

    assert "MAC is wrong" in damaged("epochs/*", lambda data: json.dumps(json.loads(data) | {"policy": "?"}).encode())
    assert "is damaged" in damaged("snapshots/*", lambda data: data + b"\0")
    assert "NOT sound" in damaged("packs/*/*", lambda data: data[:8] + bytes([data[8] ^ 1]) + data[9:])
