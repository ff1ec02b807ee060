"""The reader agents, which put a source into the cut (promise P20).

Each split has one on-demand agent. One turn sends a chunk's messages and advances the position, so every epoch has
both or neither. Placement, failover and restores therefore need no protocol of their own.

A reader never waits for the broker in a turn. Its driver fetches a chunk, leaves it in memory as an `Offer`, and sends
`Poll`. So an idle source runs no turns, and records are not logged twice. The driver's position is only a cache: the
reader ignores an offer that does not start at its own position.

Two decisions must be the same after a rollback: where ``start="latest"`` is, and how a read is divided into messages
(its `Plan`). They are steps, because the effect ledger does not roll back.
"""

from __future__ import annotations

import types
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from blake3 import blake3

from cleancut.streams.records import Chunk, Cursor, Record, RecordsGone
from cleancut.streams.routing import Plan, Router, Unreadable
from participant import Agent, Context, DeadLetter, handler, message, value
from protocol.errors import NoHost
from protocol.sources import READER_KIND_PREFIX, RECEIVED_TYPE, SKIP_TYPE

if TYPE_CHECKING:
    from cleancut.streams.driver import Driver
    from cleancut.streams.log_driver import LogDriver
    from cleancut.streams.queue_driver import QueueDriver

WHOLE_SOURCE: Final = "+all"
"""The name of the agent that stands for a whole source. `safe_name` gives it to no split."""
_REROUTED: Final = (
    "route gave this record to another agent or batch before, so its steps and outputs would happen a second time. "
    "Route it as before and restore again, or accept that: give the source reroute=True, and retry"
)


@message("source.poll")
class Poll(msgspec.Struct, frozen=True):
    """Asks a reader to take its offer, if there is one, and to report its progress."""


@message("source.plan")
class Propose(msgspec.Struct, frozen=True):
    """Proposes the plan of the next read. A plan from before a rollback takes precedence."""

    plan: Plan


@message("source.start")
class StartOf(msgspec.Struct, frozen=True):
    """Asks where the sending reader starts."""


@message(SKIP_TYPE)
class Skip(msgspec.Struct, frozen=True):
    """An operator accepts the loss after this position. A restore replays input, so it must not apply elsewhere."""

    position: str


@message(RECEIVED_TYPE)
class Received(msgspec.Struct, frozen=True):
    """A record of a queue."""

    record: Record
    agent: str = ""
    """Where it was routed on arrival. Erasure finds an agent's records by this field."""


class Progress(NamedTuple):
    """A copy of a `LogReader`'s state."""

    cursor: Cursor | None
    identity: str | None
    records: int
    plan: Plan | None
    may_skip: bool


class Offer(NamedTuple):
    """What a driver has found after a cursor."""

    after: Cursor | None
    identity: str
    found: Chunk | RecordsGone
    is_complete: bool = False
    """No more records of the planned read exist."""


class _Reader(Agent, kind="source", history=False):
    failure = DeadLetter()
    split = value(str, default="")
    position = value(int | str | None, default=None)
    records = value(int, default=0)

    def _route_again(self, ctx: Context, driver: Driver[Any], unreadable: Unreadable) -> None:
        if unreadable.problem:
            raise ValueError(unreadable.problem)
        if unreadable.is_rerouted and not driver.source.reroute:
            raise ValueError(_REROUTED)
        try:
            Router(ctx, driver).send(unreadable.record, unreadable.token)
        except NoHost as error:
            raise LookupError(str(error)) from None  # `NoHost` would be retried for minutes, for each record


class LogReader(_Reader, kind="source", history=False):
    """Reads one split of a log."""

    offset = value(int, default=-1)
    identity = value(str | None, default=None)
    resets = value(int, default=0)
    """How often the split has reused its positions without a new identity."""
    plan = value(Plan | None, default=None)
    """The recorded plan of the next read."""
    is_planning = value(bool, default=False)
    may_skip = value(bool, default=False)
    starts = value(dict[str, Cursor], default={})
    """Only in `WHOLE_SOURCE`: the first cursor of each reader, with ``start="latest"``."""

    def __init__(self, name: str, driver: LogDriver) -> None:
        super().__init__(name)
        self._driver = driver

    async def on_start(self, ctx: Context) -> None:
        driver = self._driver
        if driver.source.start == "earliest":
            return
        if self.id != driver.whole_source:
            self._move_to(await ctx.call(driver.whole_source, StartOf(), answer=Cursor | None, timeout=None))
            return

        async def find_latest() -> dict[str, Cursor]:
            return await driver.ends()

        if driver.records_steps:
            self.starts = await ctx.step(find_latest, repeatable=True, intent="latest", diverged="replay")
        else:
            self.starts = await find_latest()

    @handler
    def on_start_of(self, ctx: Context, _: StartOf) -> Cursor | None:
        return self.starts.get(ctx.source)

    @handler
    def on_poll(self, ctx: Context, _: Poll) -> None:
        self._take_offer(ctx)

    @handler
    async def on_propose(self, ctx: Context, proposal: Propose) -> None:
        async def plan_read() -> Plan:
            return proposal.plan

        self.plan = await ctx.step(plan_read, repeatable=True, intent=ctx.origin, diverged="replay")
        self.is_planning = False
        self._take_offer(ctx)

    @handler
    def on_skip(self, ctx: Context, skip: Skip) -> None:
        if skip.position == str(self.position):
            self.may_skip = True
        self._take_offer(ctx)

    @handler
    def on_unreadable(self, ctx: Context, unreadable: Unreadable) -> None:
        self._route_again(ctx, self._driver, unreadable)

    def _cursor(self) -> Cursor | None:
        return None if self.position is None else Cursor(self.position, self.offset)

    def _move_to(self, cursor: Cursor | None) -> None:
        self.position = None if cursor is None else cursor.position
        self.offset = -1 if cursor is None else cursor.offset
        self.plan = None
        self.may_skip = False

    def _take_offer(self, ctx: Context) -> None:
        follower = self._driver.followers.get(self.id)
        if follower is None or self.is_planning:
            return
        if not self.split:
            self.split = follower.split
        offer = follower.offer
        if offer is not None and offer.after == self._cursor():
            if isinstance(offer.found, RecordsGone):
                self._skip(offer.found, offer.identity)
            else:
                self._take_chunk(ctx, offer, offer.found)
        if not self.is_planning:
            follower.report(Progress(self._cursor(), self.identity, self.records, self.plan, self.may_skip))

    def _skip(self, gone: RecordsGone, identity: str) -> None:
        if not self.may_skip:
            return
        if identity != self.identity:
            self.resets = 0
        elif gone.reuses_positions:
            self.resets += 1
        self.identity = identity
        self._move_to(gone.resume)

    def _take_chunk(self, ctx: Context, offer: Offer, chunk: Chunk) -> None:
        self.identity = offer.identity
        records, end = chunk
        prefix = self._token_prefix()
        # Any record may have been read before a rollback, so its turn may take over that work's steps.
        ctx.taken_in = 0
        router = Router(ctx, self._driver)
        follower = self._driver.followers[self.id]
        if not records or not self._driver.plans_reads:
            router.send_all(router.route_all(records), prefix)
        elif self.plan is None:
            follower.routed = router.plan(records)
            self.is_planning = True
            ctx.send_input(self.id, Propose(follower.routed.plan), f"{prefix}{records[0].position}+plan")
            return
        elif follower.routed is not None and follower.routed.plan == self.plan:
            router.send_all(follower.routed.deliveries, prefix)
        else:
            last_offset = records[0].offset + self.plan.span - 1
            if end.offset < last_offset and not offer.is_complete:
                return
            if records[-1].offset > last_offset:
                records = [record for record in records if record.offset <= last_offset]
                end = Cursor(records[-1].position, records[-1].offset)
            router.send_as_planned(records, self.plan, prefix)
        self.records += len(records)
        self._move_to(end)

    def _token_prefix(self) -> str:
        prefix = self.id.removeprefix(READER_KIND_PREFIX).replace("/", ":")
        if self.identity or self.resets:
            prefix += "@" + blake3(f"{self.identity} {self.resets}".encode()).hexdigest(length=4)
        return f"{prefix}:"


class QueueReader(_Reader, kind="source", history=False):
    """Routes the records of a queue. The input log keeps them unrouted, so a restore applies a corrected route."""

    def __init__(self, name: str, driver: QueueDriver) -> None:
        super().__init__(name)
        self._driver = driver

    @handler
    def on_received(self, ctx: Context, received: Received) -> None:
        Router(ctx, self._driver).send_or_set_aside(received.record, ctx.origin, received.agent)
        self.position = received.record.position
        self.records += 1
        self._driver.report(self.position, self.records)

    @handler
    def on_poll(self, ctx: Context, _: Poll) -> None:
        self._driver.report(self.position, self.records)

    @handler
    def on_unreadable(self, ctx: Context, unreadable: Unreadable) -> None:
        self._driver.source.token_of(unreadable.record)  # this may be what has failed
        self._route_again(ctx, self._driver, unreadable)


@cache
def reader_class(base: type[Agent], source: str) -> type[Agent]:
    """Give a source a kind of its own, so that only the workers that have the source host its readers."""
    settings = {"kind": READER_KIND_PREFIX + source, "history": False}
    return types.new_class(
        f"{base.__name__}[{source}]", (base,), settings, lambda body: body.update(__module__=__name__)
    )
