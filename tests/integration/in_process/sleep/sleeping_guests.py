"""Agents that fall asleep, and a cluster whose store can become unavailable."""

import asyncio

import msgspec
import pytest
from msgspec.structs import replace

from participant import Agent, Context, DeadLetter, handler, keyed, value
from participant.sinks import MemorySink
from participant.snapshots.filed import SleeperIndex
from participant.testing import Cluster
from protocol.errors import StoreError
from protocol.ids import cluster_name
from protocol.storage.memory import MemoryStore
from tests.support.waiting import until

ANN = "guest/ann@example.com"
BOB = "guest/bob"


class Do(msgspec.Struct, frozen=True):
    what: str


class Guest(Agent, kind="guest"):
    failure = DeadLetter()
    did = value(list[str], default=[])
    counts = keyed(str, int)
    start = value(bytes)

    async def on_start(self, ctx: Context) -> None:
        self.start = ctx.message_id
        self.opened = "start"

    async def on_restored(self, ctx: Context, what) -> None:
        self.opened = "sleep" if what.slept else "restore"

    @handler
    async def on_do(self, ctx: Context, do: Do) -> list[str]:
        self.did.append(do.what)
        self.counts[do.what] = self.counts.get(do.what, 0) + 1
        for word in do.what.split():
            match word:
                case "remind":
                    ctx.after(1000, Do("due"))
                case "self":
                    ctx.send(self.id, Do("own"))
                case "emit":
                    ctx.emit("out", do.what)
                case "forget":
                    ctx.forget()
                case "ask":
                    await ctx.ask("sure?", answer=bool)
                case "call":
                    await ctx.call(BOB, Do("ask"), timeout=None)
                case "fail":
                    raise ValueError("a bug")
        return self.did


class AwayStore(MemoryStore):
    away = False

    def get(self, key, **options):
        self._check(key)
        return super().get(key, **options)

    def get_range(self, key, *where, **options):
        self._check(key)
        return super().get_range(key, *where, **options)

    def _check(self, key):
        if self.away and key.startswith("packs/"):
            raise StoreError("get", key, "the store is unavailable")


class Inn(Cluster):
    @property
    def host(self):
        return self.participants["p1"]

    def awake(self):
        return {agent.id for agent in self.host.agents}

    async def do(self, agent, *whats):
        await asyncio.gather(*(self.send(agent, Do(what)) for what in whats))
        await self.idle()

    async def night(self):
        await self.epoch()
        await self.advance(200)

    async def restart(self, *, epoch=False):
        saved = await self.epoch() if epoch or self._durability == "epoch" else None
        if self._durability == "turn":
            # A thread writes the log's base. From an older base, the restart would replay turns and so wake agents.
            await self.host._running().turn_log.covered_by(0)
        await self.crash("p1")
        await (self.restore(saved) if self._durability == "epoch" else self.resume())
        await self.idle()


@pytest.fixture(params=["epoch", "turn"])
async def inn(request, tmp_path):
    sink = MemorySink("out")
    store = AwayStore(cluster_name("test"))
    async with Inn(hosts=[Guest], local=str(tmp_path), durability=request.param, sinks=[sink], store=store) as made:
        made.sink = sink
        yield made


async def filed(inn, count):
    await inn.night()
    await until(lambda: inn.statistics()["agents_filed"] == count)
    return await inn.epoch()


async def crowd(host, like, count):
    """So many more sleepers, each with the record of one that sleeps. No turn runs for them."""
    sleepers = host._running().sleepers
    record = sleepers.record(like)
    sleepers.adopt((replace(record, id=f"guest/{number}") for number in range(count)), SleeperIndex())
    await sleepers.file_all()
