"""A restore repeats nothing, whichever records the broker has deleted since."""

import msgspec
import pytest

from cleancut import Agent, Context, TakeRecorded, WorkflowContext, handler, value, workflow
from cleancut.sinks import MemorySink
from cleancut.streams import Batch, Chunk, Cursor, MemorySource, Record, legacy
from cleancut.streams.plans import Plan
from cleancut.streams.readers import Skip
from cleancut.testing import Cluster
from tests.support.programs.stream_shop import PAID, Account, Deposit, pay, route, splits_of
from tests.support.waiting import until


class CompactedSource(MemorySource):
    """Leaves out single records without a stop, as compaction does."""

    def __init__(self, **settings):
        super().__init__("orders", route=route, batch=True, **settings)
        self.removed = set()

    async def connect(self, host):
        log = await super().connect(host)
        read = log.read

        async def read_compacted(split, after, limit):
            records, end = await read(split, after, limit)
            return Chunk([record for record in records if record.position not in self.removed], end)

        log.read = read_compacted
        return log


async def pay_all(numbers: list[int]) -> None:
    PAID.extend(numbers)


class BulkAccount(Agent, kind="account"):
    numbers = value(list[int], default=[])

    @handler
    async def on_batch(self, ctx: Context, batch: Batch[Deposit]) -> None:
        numbers = [deposit.number for deposit in batch]
        await ctx.step(pay_all, numbers)
        self.numbers += numbers
        for number in numbers:
            ctx.emit("receipts", number)


def shop(source, account=BulkAccount):
    return Cluster(hosts=[account], sources=[source], sinks=[MemorySink("receipts")])


async def append_in_threes(cluster, source, count):
    for first in range(0, count, 3):
        for number in range(first, first + 3):
            source.append(number)
        await cluster.wait_quiet()


async def restore_and_continue(cluster, epoch, *, accepts=True):
    await cluster.restore(epoch)
    await cluster.advance(2)
    for split in splits_of(*cluster.participants.values()):
        if split.state == "stopped":
            await cluster.send(split.agent, Skip(split.position))
    await cluster.advance(5)
    if accepts:
        await accept_lost_payments(cluster)
    await cluster.wait_quiet()


async def accept_lost_payments(cluster):
    """The deleted records have paid, and the account waits for them."""
    await cluster.advance(15)
    while blocked := await cluster.client.blocked_turns(cause="undone"):
        await cluster.client.accept_code(blocked)
        await cluster.advance(15)


@pytest.mark.parametrize(
    ("trimmed", "removed", "booked"),
    [
        pytest.param(1, [], range(3, 12), id="retention of the first record"),
        pytest.param(6, [], range(6, 12), id="retention of two whole reads"),
        pytest.param(7, [], range(9, 12), id="retention into the third read"),
        pytest.param(12, [], [], id="retention of everything"),
        pytest.param(0, [0], range(3, 12), id="compaction of a first record"),
        pytest.param(0, [5], [0, 1, 2, *range(6, 12)], id="compaction of a last record"),
        pytest.param(0, [3, 4, 5, 11], [0, 1, 2, 6, 7, 8], id="compaction of a read, and of the end"),
    ],
)
@pytest.mark.parametrize("from_start", [False, True])
async def test_restore_past_deleted_records_repeats_nothing(trimmed, removed, booked, from_start):
    source = CompactedSource()
    async with shop(source) as cluster:
        saved = await cluster.epoch()
        await append_in_threes(cluster, source, 12)
        source.trim(trimmed)
        source.removed.update(removed)
        await restore_and_continue(cluster, None if from_start else saved)
        source.append(12)
        await cluster.advance(2)
        await cluster.wait_quiet()
        assert PAID == cluster.sinks["receipts"].values == list(range(13))
        assert cluster["account/ann"].numbers == [*booked, 12]


async def test_retry_delivers_the_remains_of_a_batch_without_repeating_it():
    source = CompactedSource()
    async with shop(source, Account) as cluster:
        saved = await cluster.epoch()
        await append_in_threes(cluster, source, 6)
        source.removed.add(0)
        await restore_and_continue(cluster, saved)
        (letter,) = cluster.dead_letters
        assert "deleted 1 of the records" in letter.reason
        assert await cluster.retry_dead_letters() == 1
        await cluster.wait_quiet()
        await until(lambda: len(cluster.dead_letters) == 2)
        assert cluster["account/ann"].numbers == [3, 4, 5, 1, 2]
        assert PAID == cluster.sinks["receipts"].values == list(range(6))
        assert sorted(receipts_in_doubt(cluster)) == [1, 2]


def receipts_in_doubt(cluster):
    """Map each receipt to the id of its dead letter."""
    assert all("sink receipts may already have this output" in letter.reason for letter in cluster.dead_letters)
    return {msgspec.msgpack.decode(letter.message.body)["payload"]: letter.id for letter in cluster.dead_letters}


class FullSink(MemorySink):
    """Has an outage once it holds `capacity` outputs."""

    outputs_per_batch = 1
    capacity = 2

    async def deliver(self, writer, outputs):
        if len(self.values) >= self.capacity:
            raise ConnectionError("the sink is down")
        return await super().deliver(writer, outputs)


async def test_undelivered_receipts_match_the_restored_books():
    """The deleted record is missing from both. Its payment stays done."""
    source = CompactedSource()
    sink = FullSink("receipts")
    sink.capacity = 0
    async with Cluster(hosts=[Account], sources=[source], sinks=[sink]) as cluster:
        saved = await cluster.epoch()
        for number in range(3):
            source.append(number)
        await cluster.advance(5)
        await cluster.epoch()
        assert PAID == [0, 1, 2]
        source.trim(1)
        await restore_and_continue(cluster, saved)
        sink.capacity = 10
        assert await cluster.retry_dead_letters() == 1
        await cluster.wait_quiet()
        await until(lambda: len(cluster.dead_letters) == 2)
        await cluster.retry_dead_letters(list(receipts_in_doubt(cluster).values()))
        await cluster.wait_quiet()
        await until(lambda: len(sink.values) == 2)
        assert sorted(sink.values) == cluster["account/ann"].numbers == [1, 2]
        assert PAID == [0, 1, 2]


class Clerk(Agent, kind="clerk"):
    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        assert not ctx.headers
        await ctx.step(pay, deposit.number)
        ctx.emit("receipts", deposit.number)


@workflow
async def booking(ctx: WorkflowContext, deposit: Deposit) -> None:
    await ctx.step(pay, deposit.number)
    ctx.emit("receipts", deposit.number)


def forwarding(how):
    class Forwarder(Clerk, kind="account"):
        @handler
        async def on_batch(self, ctx: Context, batch: Batch[Deposit]) -> None:
            for deposit in batch:
                match how:
                    case "emit":
                        await self.on_deposit(ctx, deposit)
                    case "send" | "task":
                        ctx.send(f"clerk/{deposit.number}", deposit, task=how == "task")
                    case "one clerk":
                        ctx.send("clerk/main", deposit)
                    case "timer":
                        ctx.after(1, deposit)
                    case "workflow":
                        ctx.send(f"booking/{deposit.number}", deposit)

    return Forwarder


@pytest.mark.parametrize("how", ["emit", "send", "task", "one clerk", "timer", "workflow"])
async def test_no_output_of_the_remains_is_lost_or_repeated_if_the_sink_had_a_part(how):
    source = CompactedSource()
    sink = FullSink("receipts")
    async with Cluster(hosts=[forwarding(how), Clerk, booking], sources=[source], sinks=[sink]) as cluster:
        saved = await cluster.epoch()
        for number in range(3):
            source.append(number)
        await cluster.advance(5)
        await cluster.epoch()
        await until(lambda: sink.values == [0, 1])
        source.removed.add(0)
        # The deletion shifts the tasks' tokens, and a payment that is written off goes to no other task.
        await restore_and_continue(cluster, saved, accepts=how != "task")
        sink.capacity = 10
        assert await cluster.retry_dead_letters() == 1
        await accept_lost_payments(cluster)
        source.append(3)
        await cluster.advance(5)
        await cluster.wait_quiet()
        await until(lambda: 3 in sink.values and len(cluster.dead_letters) == 2)
        assert sink.values == [0, 1, 3]
        assert await cluster.retry_dead_letters() == 0
        letters = receipts_in_doubt(cluster)
        await cluster.drop_dead_letters([letters[1]])
        await cluster.retry_dead_letters([letters[2]])
        await cluster.wait_quiet()
        await until(lambda: 2 in sink.values)
        assert sink.values == [0, 1, 3, 2]
        assert sorted(PAID) == [0, 1, 2, 3]
        assert cluster.dead_letters == ()


@pytest.mark.parametrize(("is_schedule", "in_doubt", "sent"), [(True, [], [1, 2, 3]), (False, [1], [2, 3])])
async def test_periodic_work_that_the_remains_start_is_not_in_doubt_forever(is_schedule, in_doubt, sent):
    class Reporter(Agent, kind="account"):
        reports = value(int, default=0)

        @handler
        def on_batch(self, ctx: Context, _: Batch[Deposit]) -> None:
            (ctx.every if is_schedule else ctx.after)(60, Deposit(0))

        @handler
        def on_due(self, ctx: Context, due: Deposit) -> None:
            self.reports += 1
            ctx.emit("receipts", self.reports)
            if not is_schedule:
                ctx.after(60, due)

    source = CompactedSource()
    async with shop(source, Reporter) as cluster:
        saved = await cluster.epoch()
        await append_in_threes(cluster, source, 3)
        source.removed.add(0)
        await restore_and_continue(cluster, saved)
        await cluster.retry_dead_letters()
        await cluster.wait_quiet()
        await cluster.advance(190)
        await cluster.wait_quiet()
        await until(lambda: 3 in cluster.sinks["receipts"].values)
        assert list(receipts_in_doubt(cluster)) == in_doubt
        assert cluster.sinks["receipts"].values == sent


async def test_with_reroute_the_remains_of_a_batch_arrive_in_order():
    source = CompactedSource(reroute=True)
    async with shop(source) as cluster:
        saved = await cluster.epoch()
        await append_in_threes(cluster, source, 6)
        source.removed.add(0)
        await restore_and_continue(cluster, saved)
        assert cluster["account/ann"].numbers == [1, 2, 3, 4, 5]
        assert cluster.dead_letters == ()


async def test_accepting_one_gap_does_not_accept_the_next():
    source = CompactedSource()
    async with shop(source) as cluster:
        saved = await cluster.epoch()
        await append_in_threes(cluster, source, 6)
        source.trim(6)
        await restore_and_continue(cluster, saved)
        source.append(6)
        source.trim(7)
        await cluster.advance(2)
        assert [split.state for split in splits_of(*cluster.participants.values())] == ["stopped"]


def test_plan_of_data_format_6_covers_its_span():
    records = [Record(None, None, "0", f"id-{offset}", offset) for offset in (10, 12, 13)]
    plan = Plan(span=3)
    assert plan.count_in(Chunk(records[:1], Cursor("id-10", 10))) == (1, False)
    chunk = Chunk(records, Cursor("id-13", 13))
    assert plan.count_in(chunk) == (2, True)
    assert legacy.upgraded([(7, [0, 2])], chunk, 2) == ([(7, ["id-10", "id-12"])], Cursor("id-12", 12))


async def test_a_step_for_the_whole_batch_waits_for_a_decision_and_is_not_repeated():
    source = CompactedSource()
    async with shop(source) as cluster:
        saved = await cluster.epoch()
        await append_in_threes(cluster, source, 3)
        source.removed.add(0)
        await restore_and_continue(cluster, saved)
        assert await cluster.retry_dead_letters() == 1
        (turn,) = await until(lambda: cluster.participant_of("account/ann").parked)
        assert turn.cause == "diverged"
        await cluster.settle(turn.token, TakeRecorded())
        await until(lambda: cluster["account/ann"].numbers == [1, 2])
        assert PAID == [0, 1, 2]


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_workflow_started_by_the_remains_is_held_only_if_edited(is_edited):
    reads_clock = False

    @workflow
    async def booking(ctx: WorkflowContext, deposit: Deposit) -> None:
        if reads_clock:
            ctx.now()  # an edit that changes no step
        await ctx.sleep(1000)
        await ctx.step(pay, deposit.number)

    source = CompactedSource()
    async with Cluster(hosts=[forwarding("workflow"), booking], sources=[source]) as cluster:
        saved = await cluster.epoch()
        for number in range(3):
            source.append(number)
        await cluster.advance(5)
        source.removed.add(0)
        await cluster.restore(saved)
        await cluster.advance(5)
        assert await cluster.retry_dead_letters() == 1
        await cluster.advance(5)
        waiting = await cluster.epoch()
        reads_clock = is_edited
        await cluster.restore(waiting)
        await cluster.advance(1000)
        assert sorted(PAID) == ([] if is_edited else [1, 2])
        reads_clock = False
        await cluster.restore(waiting)
        await cluster.advance(1000)
        assert sorted(PAID) == [1, 2]
