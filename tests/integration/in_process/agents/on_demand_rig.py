"""Customers that start on demand, and the hosts that share their shards."""

import asyncio
from collections import Counter

import msgspec
import pytest

from participant import Agent, Context, DeadLetter, handler, value
from tests.integration.in_process.deploys.handover_rig import World
from tests.support.waiting import until

NAMES = [f"customer/{number}@example.com" for number in range(24)]
CHARGED = Counter()


class Note(msgspec.Struct, frozen=True):
    number: int
    how: str = ""
    to: str = ""


async def charge(agent: str, number: int) -> int:
    CHARGED[agent, number] += 1
    return number


class Customer(Agent, kind="customer"):
    failure = DeadLetter()
    notes = value(list[int], default=[])
    starts = value(int, default=0)

    async def on_start(self, ctx: Context) -> None:
        self.starts += 1

    @handler
    async def on_note(self, ctx: Context, note: Note) -> int:
        match note.how:
            case "pass":
                ctx.send(note.to, Note(note.number, "charge"))
                return 0
            case "later":
                ctx.after(0.5, Note(note.number))
                return 0
            case "call":
                return await ctx.call(note.to, Note(note.number))
            case "charge":
                await ctx.step(charge, self.id, note.number)
            case "keyed":
                await ctx.step(charge, self.id, 0, key="once")
            case "ask":
                await ctx.ask("sure?", answer=bool)
            case "emit":
                ctx.emit("out", note.number)
            case "fail":
                raise ValueError("a bug")
        self.notes = [*self.notes, note.number]
        return len(self.notes)


class Hosts(World):
    async def host(self, name, *agents, hosts=(Customer,), **options):
        # `notes` sees only agents in memory.
        return await self.start(name, *agents, hosts=hosts, **{"idle_after": None, **options})

    def notes(self):
        agents = [
            agent
            for participant in self.participants.values()
            for agent in participant.agents
            if isinstance(agent, Customer)
        ]
        return {agent.id: agent.notes for agent in agents if agent.starts == 1}

    async def have(self, notes):
        await until(lambda: self.notes() == notes)

    async def balanced(self):
        await asyncio.wait_for(self.coordinator.wait_balanced(), 20)
        return {member.id: member.shards.count("customer") for member in self.coordinator.ledger.state.topology.members}

    async def crash(self, name):
        await self.kill(name)
        self.coordinator.lose(name)


@pytest.fixture(params=["epoch", "turn"])
async def world(request, tmp_path):
    CHARGED.clear()
    async with Hosts("memory", tmp_path) as made:
        made.durability = request.param
        yield made
