"""The reader agents, which put a source into the cut (promise P20).

Each split has one on-demand agent. One turn sends a chunk's messages and advances the position, so every epoch has
both or neither. Placement, failover and restores therefore need no protocol of their own.

A reader never waits for the broker in a turn. Its driver fetches a chunk, leaves it in memory as an `Offer`, and sends
`Poll`. So an idle source runs no turns, and records are not logged twice. The driver's position is only a cache: the
reader ignores an offer that does not start at its own position.

Two decisions depend on timing, and must be the same after a rollback: where ``start="latest"`` is, and where a batch
ends. They are steps, because the effect ledger does not roll back.
"""

from __future__ import annotations

import types
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from blake3 import blake3

from cleancut.streams.records import Chunk, Cursor, Record, RecordsGone
from cleancut.streams.routing import Router, Unreadable
from participant import Agent, Context, DeadLetter, handler, message, value
from protocol.errors import NoHost
from protocol.sources import READER_KIND_PREFIX, SKIP_TYPE

if TYPE_CHECKING:
    from cleancut.streams.driver import Driver
    from cleancut.streams.log_driver import LogDriver
    from cleancut.streams.queue_driver import QueueDriver

WHOLE_SOURCE: Final = "+all"
"""The name of the agent that stands for a whole source. `safe_name` gives it to no split."""
_PLANNING: Final = -1


@message("source.poll")
class Poll(msgspec.Struct, frozen=True):
    """Asks a reader to take its offer, if there is one, and to report its progress."""


@message("source.plan")
class PlanBatch(msgspec.Struct, frozen=True):
    """Proposes how many offsets the next batch spans."""

    span: int


@message("source.start")
class StartOf(msgspec.Struct, frozen=True):
    """Asks where the sending reader starts."""


@message(SKIP_TYPE)
class Skip(msgspec.Struct, frozen=True):
    """An operator accepts the loss after this position. A restore replays input, so it must not apply elsewhere."""

    position: str


@message("source.received")
class Received(msgspec.Struct, frozen=True):
    """A record of a queue."""

    record: Record


class Progress(NamedTuple):
    """A copy of a `LogReader`'s state."""

    cursor: Cursor | None
    identity: str | None
    records: int
    batch_span: int
    may_skip: bool


class Offer(NamedTuple):
    """What a driver has found after a cursor."""

    after: Cursor | None
    identity: str
    found: Chunk | RecordsGone
    is_complete: bool = False
    """No more records of the planned batch exist."""


class _Reader(Agent, kind="source", history=False):
    failure = DeadLetter()
    split = value(str, default="")
    position = value(int | str | None, default=None)
    records = value(int, default=0)

    def _route_again(self, ctx: Context, driver: Driver[Any], unreadable: Unreadable) -> None:
        if unreadable.problem:
            raise ValueError(unreadable.problem)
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
    batch_span = value(int, default=0)
    """The offsets that the next batch spans; 0 if that is not planned yet, or `_PLANNING`."""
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
    async def on_plan(self, ctx: Context, plan: PlanBatch) -> None:
        self.batch_span = await ctx.step(plan_batch, plan.span, repeatable=True, intent=ctx.origin, diverged="replay")
        ctx.send(self.id, Poll())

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
        self.batch_span = 0
        self.may_skip = False

    def _take_offer(self, ctx: Context) -> None:
        follower = self._driver.followers.get(self.id)
        if follower is None or self.batch_span == _PLANNING:
            return
        if not self.split:
            self.split = follower.split
        offer = follower.offer
        if offer is not None and offer.after == self._cursor():
            if isinstance(offer.found, RecordsGone):
                self._skip(offer.found, offer.identity)
            else:
                self._take_chunk(ctx, offer, offer.found)
        if self.batch_span != _PLANNING:
            follower.report(Progress(self._cursor(), self.identity, self.records, self.batch_span, self.may_skip))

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
        if records and self._driver.plans_batches:
            first = records[0]
            if not self.batch_span:
                self.batch_span = _PLANNING
                plan = PlanBatch(records[-1].offset - first.offset + 1)
                ctx.send_input(self.id, plan, f"{prefix}{first.position}+plan")
                return
            last_offset = first.offset + self.batch_span - 1
            if end.offset < last_offset and not offer.is_complete:
                return
            if records[-1].offset > last_offset:
                records = [record for record in records if record.offset <= last_offset]
                end = Cursor(records[-1].position, records[-1].offset)
        Router(ctx, self._driver).send_all(records, prefix)
        self.records += len(records)
        self._move_to(end)

    def _token_prefix(self) -> str:
        prefix = self.id.removeprefix(READER_KIND_PREFIX).replace("/", ":")
        if self.identity or self.resets:
            prefix += "@" + blake3(f"{self.identity} {self.resets}".encode()).hexdigest(length=4)
        return f"{prefix}:"


async def plan_batch(span: int) -> int:
    """The step that records where a batch ends."""
    return span


class QueueReader(_Reader, kind="source", history=False):
    """Routes the records of a queue. The input log keeps them unrouted, so a restore applies a corrected route."""

    def __init__(self, name: str, driver: QueueDriver) -> None:
        super().__init__(name)
        self._driver = driver

    @handler
    def on_received(self, ctx: Context, received: Received) -> None:
        Router(ctx, self._driver).send_or_set_aside(received.record, ctx.origin)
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
