"""A cluster whose store counts what each epoch writes."""

import random

import msgspec

from participant import Agent, handler, keyed, value
from participant.testing import Cluster
from protocol.storage import MemoryStore


class Add(msgspec.Struct):
    then: str = ""


class Remind(msgspec.Struct):
    seconds: float


class Edit(msgspec.Struct):
    seed: str


class Book(Agent, kind="book"):
    count = value(int, default=0)
    pages = keyed(int, bytes)

    def __init__(self, name, pages=0):
        super().__init__(name)
        chance = random.Random(name)
        self.pages.update({number: chance.randbytes(1000) for number in range(pages)})

    @handler
    async def on_add(self, ctx, message: Add) -> int:
        self.count += 1
        if message.then:
            ctx.send(message.then, Add())
        return self.count

    @handler
    async def on_remind(self, ctx, message: Remind):
        ctx.after(message.seconds, Add())

    @handler
    async def on_edit(self, ctx, message: Edit):
        chance = random.Random(message.seed)
        for number in chance.sample(range(len(self.pages)), len(self.pages) // 100):
            self.pages[number] = chance.randbytes(1000)


class CountingStore(MemoryStore):
    def __init__(self):
        super().__init__("test")
        self.sizes = []

    def put(self, key, data):
        self.sizes.append(len(data))
        return super().put(key, data)


def library(participants, each=1, pages=0, **settings):
    groups = [[Book(f"{host}-{number}", pages) for number in range(each)] for host in range(participants)]
    return Cluster(*groups, store=CountingStore(), **settings)


async def written(cluster):
    await cluster.idle()
    cluster.store.sizes = []
    await cluster.epoch()
    return cluster.store.sizes
