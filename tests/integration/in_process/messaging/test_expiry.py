"""Participants forget tokens, steps and input that no kept epoch can bring back, and nothing else."""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import dataclass

import pytest

from coordinator.cli.root import run
from participant import Agent, Participant, Retry, handler
from participant.logs.inputs import InputsMissing
from participant.runtime.base.tasks import TaskSet
from participant.runtime.execution.outputs import TokenExpiry
from participant.runtime.persistence.disk.folder import WriterId
from participant.sinks import FileSink
from participant.sinks.base import SinkOutput
from protocol.limits import KIB
from protocol.outputs.output import FencingToken
from protocol.restore.ancestry import Ancestry
from tests.integration.in_process.messaging.input_log_rig import Desk, _until_deleted, closed, joined
from tests.support.waiting import until


def tokens(path):
    with closing(sqlite3.connect(f"{path}.cleancut")) as index:
        return {token for (token,) in index.execute("SELECT token FROM cleancut_outputs")}


async def test_a_token_stays_while_a_kept_epoch_holds_its_output_or_a_rollback_has_undone_it(tmp_path):
    sink = FileSink("out", tmp_path / "out")
    tasks = TaskSet(pytest.fail)
    expiry = TokenExpiry({"out": sink}, lambda: "shop", tasks)

    async def epoch(number, horizon, ancestry, token):
        outputs = [SinkOutput(token, "a/b", b"\x01")]
        expiry.cut(number)
        await sink.deliver(FencingToken("p", ancestry.incarnation, 1), outputs)
        expiry.received("out", ancestry.incarnation, outputs)
        expiry.committed(number)
        expiry.advance(horizon, ancestry)
        await expiry.close()
        return "".join(sorted(tokens(sink.path)))

    first = Ancestry(incarnation=1)
    second = Ancestry(incarnation=2, through=((1, 3),))
    assert await epoch(1, 0, first, "a") == "a"
    assert await epoch(2, 1, first, "b") == "ab"
    assert await epoch(3, 2, first, "c") == "bc"
    assert await epoch(4, 2, first, "d") == "bcd"
    assert await epoch(5, 3, second, "e") == "cde"
    assert await epoch(6, 6, second, "c") == "cd"
    assert await epoch(7, 7, second, "f") == "df"
    await tasks.close()
    await sink.close()


async def test_input_stays_for_an_old_kept_epoch_and_goes_with_it(tmp_path):
    desk = await joined(tmp_path, bytes_max=2048 * KIB)
    cut = {}
    for epoch in range(1, 260):
        desk.input_log.cut(epoch)
        cut[epoch] = desk.input_log.position
        await desk.add(bytes(3 * KIB))
        desk.input_log.retain([], 3 if epoch <= 180 else epoch - 2)
        desk.input_log.committed(epoch)
        await _until_deleted(desk)
        if epoch == 180:
            await desk.input_log.check(epoch=3, position=cut[3], ancestry=None)
            assert desk.input_log.missing(3, cut[3]) is None
    with pytest.raises(InputsMissing):
        await desk.input_log.check(epoch=3, position=cut[3], ancestry=None)
    await closed(desk)


@pytest.mark.parametrize("summary", ["whole", "damaged"])
async def test_a_start_skips_the_input_of_old_epochs_and_knows_the_newest_tokens(tmp_path, summary):
    desk = await joined(tmp_path, bytes_max=8192 * KIB)
    cut = {}
    desk.input_log._records.index._tokens_kept = 5
    for epoch in range(1, 100):
        desk.input_log.cut(epoch)
        cut[epoch] = desk.input_log.position
        await desk.add(bytes(25 * KIB), f"t{epoch}")
        desk.input_log.retain([], 1)
        desk.input_log.committed(epoch)
        await _until_deleted(desk)
    known = desk.input_log.statistics()["inputs_tokens"]
    assert known < 99
    if summary == "damaged":
        file = tmp_path / "p1/input.summary"
        file.write_bytes(file.read_bytes()[:-1] + b"x")
    async with Desk(tmp_path) as successor:
        assert successor.input_log.statistics()["inputs_tokens"] == (known if summary == "whole" else 99)
        await desk.add("after the successor has read the log", "late")
        await closed(desk)
        await successor.input_log.take_over()
        await successor.restore(WriterId(2, 2), epoch=2, position=cut[2])
        await successor.add(bytes(25 * KIB), "t50")
        assert len(successor.entered) == 99


@dataclass
class Order:
    name: str


async def test_a_program_forgets_old_steps_and_tokens_but_no_key_and_no_step_of_a_dead_letter(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.runtime.cluster.control.retention.EXPIRY_PAUSE_NS", 0)
    charged = []

    async def charge(name: str) -> None:
        charged.append(name)

    class Shop(Agent, kind="shop"):
        failure = Retry(attempts=1)

        @handler
        async def on_order(self, ctx, order: Order) -> None:
            await ctx.step(charge, order.name, **({"key": 1} if order.name == "keyed" else {}))
            if order.name == "bad":
                raise ValueError(order.name)
            ctx.emit("out", order.name)

    async def cleancut(command):
        assert await asyncio.to_thread(run, [*command.split(), "--dir", str(tmp_path / "shop")]) == 0

    async with Participant(Shop("a"), folder=tmp_path / "shop", sinks=[FileSink("out", tmp_path / "out")]) as host:

        async def order(name):
            await host.ingest("shop/a", Order(name))
            await host.wait_idle()

        for name in ("plain", "keyed", "bad"):
            await order(name)
        old = await until(lambda: tokens(tmp_path / "out"), "outputs have arrived")
        assert host.statistics()["effects"] == 3
        await cleancut("policy set --keep-last 2 --keep-hourly 0 --keep-daily 0 --interval 50ms")

        async def forgotten():
            await order("keyed")
            return host.statistics()["effects"] < 3 and old.isdisjoint(tokens(tmp_path / "out"))

        await until(forgotten, "the collector has run by itself")
        await order("keyed")
        assert host.statistics()["effects"] == 2
    assert charged == ["plain", "keyed", "bad"]


async def test_keys_expire_if_the_program_asks_for_that(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.runtime.cluster.control.retention.EXPIRY_PAUSE_NS", 0)

    async def charge() -> None: ...

    class Shop(Agent, kind="shop"):
        @handler
        async def on_order(self, ctx, order: Order) -> None:
            if order.name:
                await ctx.step(charge, key=order.name)

    async with Participant(Shop("a"), folder=tmp_path, expire_keys=True) as host:

        async def forgotten(name=""):
            await host.ingest("shop/a", Order(name))
            await host.wait_idle()
            return not host.statistics()["effects"]

        assert not await forgotten("keyed")
        command = "policy set --keep-last 2 --keep-hourly 0 --keep-daily 0 --interval 50ms"
        assert await asyncio.to_thread(run, [*command.split(), "--dir", str(tmp_path)]) == 0
        await until(forgotten, "the key has gone")
