"""Sources in `testing.Cluster`: positions in the cut, restores, dead letters and backpressure."""

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

import pytest

from cleancut import Agent, ConfigError, Context, DeadLetter, Participant, WorkflowContext, handler, workflow
from cleancut.sinks import MemorySink
from cleancut.streams import Batch, MemorySource, Record
from cleancut.streams.readers import Skip
from cleancut.testing import Cluster
from participant.machine.outbox import Outbox
from participant.runtime.api.ingress import sources
from tests.support.programs.stream_shop import PAID, Account, Booked, Deposit, ListQueue, pay, route, splits_of

both_modes = pytest.mark.parametrize("batch", [False, True])


def shop(source, **settings):
    return Cluster([], [], hosts=[Account], sources=[source], sinks=[MemorySink("receipts")], **settings)


def splits(cluster):
    return splits_of(*cluster.participants.values())


def alerts(cluster):
    return [alert.kind for member in cluster.participants.values() for alert in member._running().sources.alerts()]


@both_modes
@pytest.mark.parametrize("interval", [0, 0.1])
async def test_restore_reads_again_in_other_chunks_without_a_second_payment_or_output(batch, interval):
    source = MemorySource("orders", range(3), route=route, batch=batch)
    async with shop(source) as cluster:
        saved = await cluster.epoch()
        assert saved.state("source.orders/0")["position"] == 2
        for numbers in ([3, 4, 5], [6], [7, 8]):
            for number in numbers:
                source.append(number)
            await cluster.idle()
        await cluster.epoch()
        source.interval = interval
        await cluster.crash("p1")
        await cluster.restore(saved)
        source.append(9)
        await cluster.advance(3)
        await cluster.wait_quiet()
        assert cluster["account/ann"].numbers == PAID == cluster.sinks["receipts"].values == list(range(10))


def route_with(exceptions):
    """Return a route that sends the records at some positions to other agents. None skips a record."""

    def changed(record):
        agent, deposit = route(record)
        agent = exceptions.get(record.position, agent)
        return None if agent is None else (agent, deposit)

    return changed


@both_modes
async def test_record_that_a_new_route_moves_is_a_dead_letter_until_that_is_allowed(batch):
    source = MemorySource("orders", range(4), route=route_with({1: "account/Ann", 2: "account/Ann"}), batch=batch)
    async with shop(source) as cluster:
        await cluster.wait_quiet()
        source.route = route
        await cluster.restore(None)
        await cluster.wait_quiet()
        assert await cluster.retry_dead_letters() == 2
        await cluster.wait_quiet()
        assert sorted(PAID) == sorted(cluster.sinks["receipts"].values) == [0, 1, 2, 3]
        assert "reroute=True" in str(cluster.dead_letters)
        source.reroute = True
        assert await cluster.retry_dead_letters() == 2
        await cluster.wait_quiet()
        assert cluster["account/ann"].numbers == [0, 3, 1, 2]


@both_modes
@pytest.mark.parametrize(
    "mistake", [None, ("no name", Deposit(1)), ("account/ann", Deposit(object()))], ids=["skip", "name", "message"]
)
async def test_restore_with_a_route_that_reads_more_records_repeats_nothing(batch, mistake):
    source = MemorySource(
        "orders", range(3), route=lambda record: mistake if record.position == 1 else route(record), batch=batch
    )
    async with shop(source) as cluster:
        source.route = route
        await cluster.retry_dead_letters()
        await cluster.wait_quiet()
        await cluster.restore(None)
        await cluster.advance(15)
        # A record that was skipped could spend the money of the payment behind it, so an operator decides.
        blocked = await cluster.client.blocked_turns(cause="undone")
        assert len(blocked) == (mistake is None and not batch)
        for turn in blocked:
            await cluster.client.accept_code(turn)
        await cluster.wait_quiet()
        assert PAID == cluster.sinks["receipts"].values == [0, 2, 1]
        assert sorted(cluster["account/ann"].numbers) == [0, 1, 2]
        assert cluster.dead_letters == ()


async def test_batch_that_has_lost_a_record_is_not_delivered_again():
    source = MemorySource("orders", range(3), route=route, batch=True)
    async with shop(source) as cluster:
        await cluster.wait_quiet()
        source.route = route_with({1: None})
        await cluster.restore(None)
        await cluster.wait_quiet()
        assert cluster.sinks["receipts"].values == [0, 1, 2]
        assert len(cluster.dead_letters) == 2


async def test_repeating_many_short_reads_takes_linear_work():
    routed = []
    source = MemorySource("orders", route=routed.append)
    async with shop(source) as cluster:
        for number in range(40):
            source.append(number)
            await cluster.idle()
        assert len(routed) == 40
        await cluster.restore(None)
        await cluster.idle()
        assert 2 * 40 <= len(routed) <= 5 * 40


@dataclass
class Visit:
    at: datetime


async def test_batches_keep_the_order_and_the_exact_values_of_mixed_messages():
    batches = []

    class Door(Agent, kind="door"):
        @handler
        def on_batch(self, ctx: Context, batch: Batch[Deposit] | Batch[Visit]) -> None:
            batches.append(batch.items)

    visit = Visit(datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=2))))
    messages = [Deposit(1), Deposit(2), visit, visit, Deposit(3)]
    source = MemorySource("doors", range(5), route=lambda record: ("door/a", messages[record.position]), batch=True)
    async with Cluster(hosts=[Door], sources=[source], raise_errors=True):
        assert repr(batches) == repr([messages[:2], messages[2:4], messages[4:]])


async def test_new_splits_are_found_and_spread_over_the_workers():
    source = MemorySource("orders", route=route)
    async with shop(source) as cluster:
        for number in range(24):
            source.append(number, key=number % 8, split=f"ü/{number % 8}")
        await cluster.idle()
        assert [cluster[f"account/{key}"].numbers for key in range(8)] == [[key, key + 8, key + 16] for key in range(8)]
        assert all(splits_of(member) for member in cluster.participants.values())
        assert [split.lag for split in splits(cluster)] == [0] * 9


async def test_latest_start_survives_a_rollback_and_does_not_apply_to_later_splits():
    source = MemorySource("orders", range(3), route=route, start="latest")
    async with shop(source) as cluster:
        source.append(3)
        source.append(4, split=1)
        await cluster.idle()
        await cluster.restore(None)
        await cluster.idle()
        assert sorted(cluster["account/ann"].numbers) == sorted(PAID) == [3, 4]


@both_modes
@pytest.mark.parametrize(
    "mistake",
    [
        lambda: 1 / 0,
        lambda: Deposit(1),
        lambda: ("no name", Deposit(1)),
        lambda: (f"account/{b'ann'}", Deposit(1)),
        lambda: ("misspelt/ann", Deposit(1)),
        lambda: ("account/ann", Deposit(object())),
    ],
)
async def test_unreadable_record_is_a_dead_letter_that_can_be_retried(batch, mistake):
    source = MemorySource(
        "orders", route=lambda record: mistake() if record.position == 1 else route(record), batch=batch
    )
    async with shop(source) as cluster:
        await cluster.advance(31)
        for number in range(3):
            source.append(number)
        await cluster.idle()
        assert PAID == [0, 2]
        source.route = route
        assert await cluster.retry_dead_letters() == 1
        await cluster.idle()
        assert PAID == [0, 2, 1]


async def test_deleted_records_stop_only_their_split_until_it_is_continued():
    source = MemorySource("orders", [0], route=route)
    async with shop(source) as cluster:
        source.append(1)
        source.append(2)
        source.trim(2)
        source.append(10, split=1)
        await cluster.send("source.orders/0", Skip("7"))
        await cluster.advance("2m")
        assert PAID == [0, 10]
        assert alerts(cluster) == ["records-gone"]
        await cluster.send("source.orders/0", Skip("0"))
        await cluster.idle()
        assert PAID == [0, 10, 2]
        assert alerts(cluster) == []


async def test_outage_ends_by_itself_and_an_idle_source_runs_no_turns():
    source = MemorySource("orders", [0], route=route)
    async with shop(source) as cluster:
        turns = cluster.statistics()["turns"]
        await cluster.advance("10m")
        source.available = False
        source.append(1)
        await cluster.advance(20)
        assert cluster.statistics()["turns"] == turns
        assert alerts(cluster) == ["source-unavailable"]
        source.available = True
        await cluster.advance(2)
        assert PAID == [0, 1]
        assert alerts(cluster) == []


class Slow(Agent, kind="slow"):
    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        if not deposit.number:
            await ctx.sleep(10)


class Busy(Agent, kind="busy"):
    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        await ctx.sleep(0.1)


class Approver(Agent, kind="approver"):
    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        if self.name.startswith("asks"):
            await ctx.ask("Approve it?", answer=bool)
        PAID.append(deposit.number)


def states(cluster):
    return [(split.state, split.lag) for split in splits(cluster)]


async def test_reader_pauses_only_for_the_backlog_of_its_own_agents(monkeypatch):
    monkeypatch.setattr(sources, "BACKLOG_BYTES_MAX", 10_000)
    busy = MemorySource("busy", range(3000), route=lambda record: ("busy/a", Deposit(record.position)))
    other = MemorySource("orders", [0], route=route)
    async with Cluster(hosts=[Busy, Account], sources=[busy, other], sinks=[MemorySink("receipts")]) as cluster:
        other.append(1)
        await cluster.advance(5)
        assert states(cluster) == [("paused", 2000), ("reading", 0)]


def to_approver(record):
    return f"approver/{record.key.decode()}", Deposit(record.position)


async def test_waiting_agent_does_not_block_the_records_behind_its_own(monkeypatch):
    monkeypatch.setattr(sources, "BACKLOG_BYTES_MAX", 10_000)
    source = MemorySource("orders", route=to_approver)
    for key in ["asks"] * 3000 + ["bob"]:
        source.append(0, key=key)
    async with Cluster(hosts=[Approver], sources=[source]) as cluster:
        await cluster.advance(20)
        assert PAID == [3000]
        assert states(cluster) == [("reading", 0)]


async def test_waiting_agent_at_its_limit_pauses_only_the_splits_that_feed_it(monkeypatch):
    monkeypatch.setattr(sources, "BACKLOG_BYTES_MAX", 10_000)
    source = MemorySource("orders", route=to_approver)
    for _ in range(5000):
        source.append(0, key="asks")
    async with Cluster(hosts=[Approver], sources=[source]) as cluster:
        cluster.participants["p1"]._running().input.backpressure.bytes_max = 200_000
        await cluster.advance(20)
        source.append(0, key="bob", split=1)
        await cluster.advance(3)
        assert PAID == [0]
        assert states(cluster) == [("paused", 3000), ("reading", 0)]
        assert "approver/asks" in splits(cluster)[0].detail


async def test_split_pauses_if_all_of_its_many_agents_wait(monkeypatch):
    monkeypatch.setattr(sources, "BACKLOG_BYTES_MAX", 10_000)
    source = MemorySource("orders", route=to_approver)
    for number in range(3000):
        source.append(0, key=f"asks-{number % 20}")
    async with Cluster(hosts=[Approver], sources=[source]) as cluster:
        await cluster.advance(20)
        assert states(cluster) == [("paused", 2000)]


async def test_queue_record_is_acknowledged_only_when_an_epoch_has_it(tmp_path):
    class CheckedQueue(ListQueue):
        async def acknowledge(self, count):
            saved.append((await cluster.committed(cluster.participants["p1"]._running().machine.newest_epoch)).agents())
            await super().acknowledge(count)

    saved = []
    queue = CheckedQueue(Record(b"ann", b"1", position="a"))
    cluster = Cluster(hosts=[Account], sources=[queue], sinks=[MemorySink("receipts")], local=str(tmp_path))
    async with cluster:
        await cluster.advance(3)
        assert not queue.records
        assert "source.queue/+all" in saved[0]


async def test_reader_pauses_for_a_backlog_on_another_worker(monkeypatch):
    for module in ("lifecycle.driver", "execution.scheduling.pacer"):
        monkeypatch.setattr(f"participant.runtime.{module}.PACING_BYTES", 1_000)
    source = MemorySource("orders", route=lambda record: (remote, Deposit(record.position)))
    async with Cluster([], [], hosts=[Slow], sources=[source]) as cluster:
        reader_host = cluster.participant_of("source.orders/0")
        remote = next(f"slow/{name}" for name in range(99) if cluster.participant_of(f"slow/{name}") is not reader_host)
        for _ in range(2):
            for number in range(50):
                source.append(number)
            await cluster.advance(2)
        assert [(split.state, split.lag) for split in splits(cluster)] == [("paused", 50)]
        await cluster.advance(10)
        assert [split.lag for split in splits(cluster)] == [0]


@pytest.mark.parametrize("wraps", [False, True])
async def test_sink_outage_pauses_the_reader_and_causes_no_dead_letters(monkeypatch, tmp_path, wraps):
    class Printer(Agent, kind="printer"):
        failure = DeadLetter()

        @handler
        def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
            try:
                ctx.emit("receipts", deposit.number)
            except Exception as error:
                if wraps:
                    raise RuntimeError("the tool has failed") from error
                raise

    monkeypatch.setitem(Outbox.__init__.__kwdefaults__, "bytes_max", 10_000)
    source = MemorySource("orders", range(15), route=lambda record: ("printer/a", Deposit(record.position)))
    sink = MemorySink("receipts")
    sink.failures = 10**9
    settings = {"local": str(tmp_path), "durability": "turn"}
    async with Cluster(hosts=[Printer], sources=[source], sinks=[sink], **settings) as cluster:
        await cluster.advance("30m")
        source.append(15)
        await cluster.idle()
        assert [(split.state, split.lag) for split in splits(cluster)] == [("paused", 1)]
        sink.failures = 0
        await cluster.advance(32)
        await cluster.wait_quiet()
        await cluster.advance(2)
        await cluster.wait_quiet()
        assert sink.values == list(range(16))
        assert cluster.dead_letters == ()


async def test_records_start_a_workflow_and_reach_it_while_it_waits():
    @workflow
    async def settle(ctx: WorkflowContext, deposit: Deposit) -> None:
        await ctx.receive(Booked)
        await ctx.step(pay, deposit.number)

    messages = [Deposit(7), Booked()]
    source = MemorySource("orders", [0], route=lambda record: ("settle/7", messages[record.position]))
    async with Cluster(hosts=[settle], sources=[source]) as cluster:
        source.append(1)
        await cluster.wait_quiet()
        assert PAID == [7]
        await cluster.restore(None)
        await cluster.wait_quiet()
        assert PAID == [7]
        assert cluster.dead_letters == ()


def test_wrong_sources_are_refused_with_the_remedy(tmp_path):
    source = MemorySource("orders", route=route)
    for wrong, remedy in ((source, "must be a list"), ([source, source], "rename one"), (["redis://"], "not a source")):
        with pytest.raises(ConfigError, match=remedy):
            Participant(hosts=[Account], folder=tmp_path, sources=wrong)
