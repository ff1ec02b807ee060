"""Mistakes in a program or a restore are reported, and can be corrected without losing anything."""

import asyncio
import json
import os
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from cleancut import Agent, Context, Participant, Rejected, Say, every, handler, value
from cleancut.sinks import MemorySink
from coordinator.cli.exits import Exit
from coordinator.cli.root import run
from participant.state.encoding.schema import Schema
from protocol.errors import Refused, Unsavable
from protocol.offline.reader import EpochReader
from protocol.storage import open_store


class Counter(Agent, kind="counter", history=False):
    count = value(int, default=0)

    @handler
    def on_say(self, ctx: Context, say: Say) -> int:
        self.count += 1
        return self.count


class Nightly(Counter, kind="nightly"):
    report = every("24h", Say("report"))


class Mailer(Agent, kind="mailer"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        ctx.emit("mail", say.text)


class Purse:
    coins = 0


class Wrapper(Agent, kind="wrapper"):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.purse = Purse()

    def capture(self) -> int:
        return self.purse.coins

    def restore(self, state: int) -> None:
        self.purse.coins = state

    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        self.purse.coins += 1
        if say.text == "fail":
            raise Rejected("no")


@pytest.fixture
def cleancut(tmp_path, capsys):
    async def command(words, code=0):
        ended = await asyncio.to_thread(run, [*words.split(), "--json", "--dir", str(tmp_path)])
        output = capsys.readouterr()
        assert ended == code, output
        return output.out

    return command


async def test_a_restore_that_lacks_input_is_refused_until_the_loss_is_allowed(tmp_path, cleancut):
    async def assert_refused():
        plan = json.loads(await cleancut("epoch restore before --check", Exit.REFUSED))
        assert plan["missing_input"] == ["main"]
        await cleancut("epoch restore before --yes", Exit.REFUSED)
        await cleancut("epoch restore start --yes", Exit.REFUSED)
        await cleancut("epoch restore latest --check")

    async with Participant(Counter("a"), folder=tmp_path, input_log_bytes_max=1 << 20) as team:
        await cleancut("epoch trigger --name before")
        for _ in range(12):
            await team.call("counter/a", Say(os.urandom(40_000).hex()))
            await team.wait_quiet()
        await assert_refused()
        assert await team.call("counter/a", Say("")) == 13
    await assert_refused()
    async with Participant(Counter("a"), folder=tmp_path, allow_lost_input=True):
        assert "would be lost" in await cleancut("epoch restore before --check")
    async with Participant(Counter("a"), folder=tmp_path):
        await cleancut("epoch restore before --yes", Exit.REFUSED)
        await cleancut("epoch restore start --yes", Exit.REFUSED)
    await cleancut("epoch restore before --yes", Exit.REFUSED)
    async with Participant(Counter("a"), folder=tmp_path, allow_lost_input=True):
        pass
    await cleancut("epoch restore before --yes")
    async with Participant(Counter("a"), folder=tmp_path, allow_lost_input=True) as team:
        assert await team.call("counter/a", Say("")) < 13


async def test_a_restore_that_lacks_a_sink_is_refused(tmp_path, cleancut, monkeypatch):
    async with Participant(Mailer("a"), folder=tmp_path, durability="epoch", sinks=[MemorySink("mail")]) as team:
        await team.call("mailer/a", Say("hello"))
    store = open_store(str(tmp_path / "store"), cluster=team.config.cluster)
    async with Participant(Mailer("a"), folder=tmp_path, durability="epoch"):
        epoch = next(number for number in count(1) if EpochReader.open(store, number).outputs("mailer/a"))
        assert "holds outputs for sink 'mail'" in await cleancut(f"epoch restore {epoch} --check", Exit.REFUSED)
        # The route must refuse by itself, for callers that ask for no preview.
        monkeypatch.setattr("coordinator.cli.commands.epochs.restore._preview", lambda *_, **__: None)
        assert "incompatible" in await cleancut(f"epoch restore {epoch} --yes", Exit.REFUSED)
        assert not json.loads(await cleancut("status"))["recovery"]["rollbacks"]


@pytest.mark.parametrize("declared", [["main"], []])
async def test_an_unused_kind_can_be_declared_or_removed(tmp_path, cleancut, caplog, declared):
    async with Participant(hosts=[Counter, Nightly], folder=tmp_path) as team:
        await team.call("counter/a", Say(""), token="first")
        await cleancut("epoch trigger --name before")
    assert caplog.text.count("nightly has a schedule, but no agent") == 1
    async with Participant(*map(Nightly, declared), hosts=[Counter], folder=tmp_path) as team:
        assert await team.call("counter/a", Say(""), token="first") == 1
        assert not json.loads(await cleancut("status"))["alerts"]["totals"]["suspended"]
        await cleancut("epoch restore before --yes")
        assert await team.call("counter/a", Say("")) == 2
        for name in declared:
            assert await team.call(f"nightly/{name}", Say("")) == 1
    async with Participant(hosts=[Counter, Nightly], folder=tmp_path) as team:
        assert await team.call("nightly/main", Say("")) == 1 + len(declared)


async def test_a_kind_with_an_agent_is_not_retired(tmp_path, caplog):
    async with Participant(hosts=[Nightly], folder=tmp_path) as team:
        await team.call("nightly/main", Say(""))
    caplog.clear()
    with pytest.raises(Refused, match="may exist already"):
        async with Participant(Nightly("main"), folder=tmp_path):
            pass
    async with Participant(hosts=[Nightly], folder=tmp_path) as team:
        await team.wait_quiet()
        assert await team.call("nightly/main", Say("")) == 2
    assert "has a schedule" not in caplog.text


@pytest.mark.parametrize("lost_by", ["stop", "failed turn"])
async def test_a_change_outside_a_turn_is_reported(tmp_path, caplog, lost_by):
    agent = Wrapper("a")
    async with Participant(agent, folder=tmp_path) as team:
        for text in ("pay", "fail", "pay"):
            with suppress(Rejected):
                await team.call(agent.id, Say(text))
        assert "outside a turn" not in caplog.text
        agent.purse.coins += 5
        if lost_by == "failed turn":
            with pytest.raises(Rejected):
                await team.call(agent.id, Say("fail"))
    assert caplog.text.count("wrapper/a: what its capture() returns has changed outside a turn") == 1


def test_errors_about_plain_objects_mention_cloudpickle():
    with pytest.raises(Unsavable, match="cloudpickle"):
        Schema(Any).encode({"purse": Purse()}, "wrapper/a", "capture")
    with pytest.raises(TypeError, match="cloudpickle"):

        class Holder(Agent):
            purse = value(Purse)
