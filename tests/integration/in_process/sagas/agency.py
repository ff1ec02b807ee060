"""A travel agency outside the cluster, and one program that runs either as a workflow or in an agent's handler."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from cleancut import Agent, Context, Rejected, WorkflowContext, handler, keyed, value, workflow
from cleancut.sinks import MemorySink
from cleancut.testing import Cluster
from protocol.offline.history import Lookup, Step
from protocol.storage.listing import list_sizes
from tests.support.waiting import until

FORMS = ["workflow", "handler"]


@dataclass
class Agency:
    """Its services are named like ``book car`` and ``cancel car``. No crash or rollback affects it."""

    held: set[str] = field(default_factory=set)
    log: list[str] = field(default_factory=list)
    """The requests that have taken effect, once for each idempotency key."""
    errors: dict[str, Exception] = field(default_factory=dict)
    """These services raise before they act."""
    lost: set[str] = field(default_factory=set)
    """These act, and then lose their answer."""
    slow: dict[str, asyncio.Event] = field(default_factory=dict)
    """These wait for an event before they act."""
    tokens: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The key of each request, by service."""
    outcomes: list[str] = field(default_factory=list)
    budget_pause: float = 0
    """For how many seconds the budget sleeps before it reserves."""
    program: object = None
    _served: set[str] = field(default_factory=set)

    async def serve(self, verb: str, item: str, token: str) -> None:
        service = f"{verb} {item}"
        self.tokens[service].append(token)
        if service in self.slow:
            await self.slow[service].wait()
        if service in self.errors:
            raise self.errors[service]
        if token not in self._served:
            self._served.add(token)
            self.log.append(service)
            (self.held.add if verb == "book" else self.held.discard)(item)
        if service in self.lost:
            raise ConnectionError("the answer is lost")

    def delay(self, service: str) -> asyncio.Event:
        return self.slow.setdefault(service, asyncio.Event())

    async def reached(self, service: str) -> None:
        await until(lambda: self.tokens[service])


agency = Agency()


async def book(item: str, token: str) -> str:
    await agency.serve("book", item, token)
    return f"{item} 7"


async def cancel(item: str, token: str) -> None:
    await agency.serve("cancel", item, token)


def booking(saga, item, **options):
    return saga.step(book, item, compensate=cancel, **{"idempotent": True, **options})


@dataclass
class Go:
    pass


@dataclass
class Note:
    pass


@dataclass
class Reserve:
    cents: int


@dataclass
class Release:
    cents: int


class Budget(Agent, kind="budget"):
    reserved = value(int, default=0)

    @handler
    async def on_reserve(self, ctx: Context, reserve: Reserve) -> int:
        if agency.budget_pause:
            await ctx.sleep(agency.budget_pause)
        await agency.serve("reserve", "budget", ctx.message_id.hex())
        self.reserved += reserve.cents
        return self.reserved

    @handler
    async def on_release(self, ctx: Context, release: Release) -> None:
        await agency.serve("release", "budget", ctx.message_id.hex())
        self.reserved -= release.cents


def reservation(saga):
    return saga.call(Budget.on_reserve, "it", Reserve(5), compensate=Release(5))


async def _run_program(ctx: Context, planner: Planner | None) -> None:
    try:
        await agency.program(ctx, planner)
    except Rejected as rejected:
        agency.outcomes.append(f"rejected: {rejected}")
        raise
    except asyncio.CancelledError:
        if ctx.cancelled:
            agency.outcomes.append("cancelled")
        raise
    agency.outcomes.append("done")


@workflow
async def trip(ctx: WorkflowContext) -> None:
    await _run_program(ctx, None)


class Planner(Agent, kind="planner"):
    spent = value(int, default=0)
    notes = value(list[str], default=[])
    orders = keyed(str, int)

    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        await _run_program(ctx, self)

    @handler
    def on_note(self, ctx: Context, note: Note) -> None:
        self.notes.append("noted")


class Trip:
    """The running program."""

    def __init__(self, cluster: Cluster, form: str) -> None:
        self.cluster = cluster
        self.agent = "trip/ann" if form == "workflow" else "planner/ann"
        self.task = cluster.task(self.agent)
        self.handle = None
        """That of a workflow's start."""

    @property
    def failure(self) -> str:
        """Why it waits for an operator, or ""."""
        letters = [letter.reason for letter in self.cluster.dead_letters if letter.agent == self.agent]
        return letters[0] if letters else self.cluster.stopped.get(self.agent, "")

    async def retry(self, *, confirm: bool = False) -> None:
        if self.agent in self.cluster.stopped:
            await self.cluster.resume_agent(self.agent)
        elif (await self.task.status()).state == "cancelled":
            await self.cluster.retry_dead_letters(agent=self.agent)
        else:
            await self.task.retry_failed(confirm=confirm)
        await self.cluster.advance(5)

    async def crash(self) -> None:
        await self.cluster.crash("p1")
        await self.cluster.resume()

    async def history(self) -> list[Step]:
        """The steps of its turns, as the web UI gets them."""
        await self.cluster.epoch()
        turns = Lookup(self.cluster.store, list_sizes, {}).agent(self.agent, "", before=0, limit=100).turns
        return [step for turn in turns for step in turn.steps]


@asynccontextmanager
async def running(program, form, folder, *, hosts=(), durability="turn"):
    """Start ``program(ctx, planner)``. In a workflow, `planner` is None."""
    agency.program = program
    settings = {"local": folder, "durability": durability, "sinks": [MemorySink("mail")]}
    async with Cluster(hosts=[trip, Planner, Budget, *hosts], **settings) as cluster:
        started = Trip(cluster, form)
        if form == "workflow":
            started.handle = await cluster.client.start(trip, "ann")
        else:
            await cluster.send("planner/ann", Go(), token="planner/ann")
        yield started
