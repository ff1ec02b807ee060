"""The checks of a joining worker: stores that lose or refuse its mark, and brokers in database mode."""

import asyncio
from contextlib import ExitStack

import pytest

from cleancut import Participant, Say
from protocol.errors import StoreError
from protocol.storage import FilesystemStore
from tests.integration.broker import Broker
from tests.support.clusters.operator_world import shop
from tests.support.programs.cart_worker import Cart, Stock
from tests.support.waiting import until


async def test_a_full_store_keeps_no_worker_out(tmp_path, monkeypatch, caplog):
    put = FilesystemStore.put

    def refuse_marks(store, key, data):
        if key.startswith("probes/join-"):
            raise StoreError("put", key, "no space", errno_name="ENOSPC")
        return put(store, key, data)

    monkeypatch.setattr(FilesystemStore, "put", refuse_marks)
    async with shop(tmp_path) as world:
        await world.join("w1", hosts=[Stock])
    assert "joins without a check" in caplog.text


async def test_a_collected_mark_is_written_again_and_removed_after_the_join(tmp_path, monkeypatch, caplog):
    put = FilesystemStore.put
    collected = []

    def collect_first_mark(store, key, data):
        result = put(store, key, data)
        if key.startswith("probes/join-") and not collected:
            collected.append(key)
            store.delete(key)
        return result

    monkeypatch.setattr(FilesystemStore, "put", collect_first_mark)
    async with shop(tmp_path) as world:
        await world.join("w1", hosts=[Stock])
        await until(lambda: not list(tmp_path.rglob("join-*")))
    assert collected
    assert "another store" not in caplog.text


@pytest.mark.thorough
async def test_a_worker_of_a_database_needs_the_same_broker(log_url, tmp_path_factory, caplog):
    right, wrong = (Broker(tmp_path_factory.mktemp("broker")) for _ in range(2))

    def worker(name, broker):
        return Participant(hosts=[Cart, Stock], id=name, database=log_url, transport=broker.url)

    with ExitStack() as brokers:
        for broker in (right, wrong):
            await broker.start()
            brokers.callback(broker.kill)
        async with worker("w1", right) as first:
            await first.wait_member()
            async with worker("w2", wrong), worker("w3", right) as third:
                await third.wait_member()
                await until(lambda: "w2, which may have another broker" in caplog.text)
                orders = await asyncio.gather(*(first.call(f"cart/{number}", Say("tea")) for number in range(12)))
                assert set(orders) == {1}
