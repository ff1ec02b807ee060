"""What a workflow publishes is read, searched and added up like a field, and no replay shows an old value."""

import asyncio
from dataclasses import dataclass
from decimal import Decimal

import aiohttp
import pytest

from cleancut import (
    Agent,
    Backoff,
    BlockingClient,
    Client,
    ConfigError,
    Context,
    DeadLetter,
    Participant,
    Quantity,
    Rejected,
    Request,
    Retry,
    WorkflowContext,
    handler,
    saved_as,
    value,
    workflow,
)
from cleancut.testing import Cluster
from participant.workflows.data import DataCell
from protocol.keys import ClusterKeys, read_secret
from tests.integration.in_process.workflows.deploying import Deploys

both_modes = pytest.mark.parametrize("durability", ["turn", "epoch"])


@saved_as(deposit="bond")
@dataclass
class Rental:
    state: str = "new"
    weeks: int = 0
    deposit: Decimal = Decimal(0)


@dataclass
class Extend(Request[int]):
    weeks: int


@dataclass
class End:
    how: str = "return"


@workflow(data=Rental, failure=DeadLetter(), keep="30d")
async def rental(ctx: WorkflowContext, state: Rental) -> None:
    state.state = "active"
    ctx.set_data(state)
    state.state = "never published"
    request = await ctx.receive(Extend | End)
    if isinstance(request, End):
        ctx.set_data(Rental(request.how, state.weeks))
        assert request.how != "fail"
        if request.how == "reject":
            raise Rejected("no")
        return None
    state.weeks += request.weeks
    ctx.set_data(Rental("active", state.weeks, state.deposit))
    ctx.reply(request, state.weeks)
    return ctx.continue_as_new(rental, state)


@pytest.fixture
def published(monkeypatch):
    """Each value that a reader could have seen."""
    values = []
    publish = DataCell.publish

    def watched(cell, encoded):
        values.append(cell.form.load(encoded))
        publish(cell, encoded)

    monkeypatch.setattr(DataCell, "publish", watched)
    return values


@both_modes
@pytest.mark.parametrize("end", ["return", "reject", "fail"])
async def test_a_handle_reads_a_copy_that_outlasts_rounds_and_the_end(durability, end):
    async with Cluster(hosts=[rental], durability=durability) as cluster:
        assert await cluster.client.workflow(rental, "1").data() is None
        run = await cluster.client.start(rental, "1", Rental(deposit=Decimal("1.50")))
        for weeks in (1, 2):
            await cluster.client.call(run.id, Extend(1))
            assert await run.data() == Rental("active", weeks, Decimal("1.50"))
        await cluster.send(run.id, End(end))
        await cluster.idle()
        assert await run.data() == Rental(end, 2)


async def test_a_name_that_has_expired_has_no_data():
    async with Cluster(hosts=[rental]) as cluster:
        run = await cluster.client.start(rental, "1", Rental())
        await cluster.send(run.id, End())
        await cluster.advance("31d")
        assert await run.data() is None


async def test_a_search_finds_sleeping_runs_by_their_data_and_wakes_none():
    async with Cluster(hosts=[rental], idle_after=1) as cluster:
        team = cluster.client
        for weeks in (3, 1, 2):
            await team.start(rental, f"for-{weeks}", Rental(weeks=weeks))
        await cluster.send("rental/for-2", End())
        for _ in range(2):
            await cluster.advance("1h")
            await cluster.epoch()
        found = team.agents(rental, where={"data.state": "active"}, fields=["data.weeks"], order_by="data.weeks")
        assert [(row.name, row.fields["data.weeks"]) async for row in found] == [("for-1", 1), ("for-3", 3)]
        assert await team.agents("rental", where={"data.weeks": {">": 1}}).count() == 2
        assert await team.workflow(rental, "for-3").data() == Rental("active", 3)
        assert not cluster.participants["p1"].agents
        with pytest.raises(ConfigError, match="it has data"):
            await team.agents(rental, where={"state": "active"}).count()


async def test_both_clients_and_http_read_it_after_a_restart(tmp_path):
    async with Participant(hosts=[rental], folder=tmp_path) as worker:
        await worker.client.start(rental, "1", Rental())
        await worker.client.call("rental/1", Extend(2))
    async with Participant(hosts=[rental], folder=tmp_path, http="127.0.0.1:0") as worker:

        def read_blocking():
            with BlockingClient(folder=tmp_path) as team:
                return team.workflow(rental, "1").data()

        async with Client(folder=tmp_path) as team:
            assert await team.workflow(rental, "1").data() == Rental("active", 2)
        assert await asyncio.to_thread(read_blocking) == Rental("active", 2)
        token = ClusterKeys.from_secret(read_secret(worker.config.secret_file)).token("operator")
        url = f"http://{worker.http_address}/v1/agents/rental/1/messages?wait=30"
        body = {"type": "workflow.ReadData", "body": {}}
        async with aiohttp.request("POST", url, json=body, headers={"Authorization": f"Bearer {token}"}) as response:
            assert (await response.json())["reply"] == {"state": "active", "weeks": 2, "bond": "0"}


async def work(number: int) -> None:
    pass


async def unreachable() -> None:
    raise ConnectionError("down")


OUTAGES: list[str] = []


@workflow(data=int)
async def counter(ctx: WorkflowContext, wait: str) -> None:
    for number in range(3):
        ctx.set_data(number)
        await ctx.step(work, number)
    ctx.set_data(3)
    if OUTAGES:
        await ctx.step(work, 3)
        raise ConnectionError(OUTAGES.pop())
    if wait == "own":
        # This step has no line, so the script ends before the last value.
        await ctx.step(unreachable, repeatable=True, retry=Retry(attempts=9, backoff=Backoff(first=9999, maximum=9999)))
    await ctx.step(work, 3)
    await ctx.receive(End)


@pytest.mark.parametrize("fault", ["crash", "crash after the script", "failed attempt"])
async def test_a_replay_publishes_no_earlier_value(published, fault):
    OUTAGES[:] = ["the bank is down"] if fault == "failed attempt" else []
    async with Cluster(hosts=[counter], durability="turn") as cluster:
        run = await cluster.client.start(counter, "1", "own" if fault == "crash after the script" else "message")
        await cluster.advance("1h")
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.idle()
        assert await run.data() == 3
        assert published == [0, 1, 2, 3]


async def test_after_a_rollback_the_replay_publishes_only_what_it_catches_up_with(published):
    async with Cluster(hosts=[counter]) as cluster:
        before = await cluster.epoch()
        run = await cluster.client.start(counter, "1", "message")
        await cluster.idle()
        published.clear()
        await cluster.restore(before)
        await cluster.idle()
        assert (await run.data(), published) == (3, [3])


@workflow(data=int)
async def slow(ctx: WorkflowContext) -> None:
    for number in range(3):
        ctx.set_data(number)
        await ctx.receive(End)


async def test_an_epoch_has_the_value_at_its_cut():
    async with Cluster(hosts=[slow]) as cluster:
        await cluster.client.start(slow, "1")
        epochs = []
        for _ in range(3):
            await cluster.idle()
            epochs.append(await cluster.epoch())
            await cluster.send("slow/1", End())
        assert [epoch.state("slow/1")["data"] for epoch in epochs] == [0, 1, 2]


PROGRAM = """
from dataclasses import dataclass
from cleancut import Request, saved_as, workflow

@dataclass
class Rental:
    owed: int = 0

@dataclass
class Pay(Request[None]):
    pass

@workflow()
async def rental(ctx, state: Rental):
    # publish
    request = await ctx.receive(Pay, timeout="400d")
    ctx.reply(request, None)
    state.owed += 1
    return ctx.continue_as_new(rental, state)
"""
WITH_DATA = {"@workflow()": "@workflow(data=Rental)", "# publish": "ctx.set_data(state)"}


async def owed(site):
    await site.cluster.idle()
    return (await site.team.workflow(site.app.rental, "1").data()).owed


@pytest.mark.parametrize("saved_in", ["log", "epoch"])
async def test_a_deploy_that_adds_data_can_be_rolled_back(monkeypatch, saved_in):
    async with Deploys(monkeypatch, PROGRAM) as site:
        await site.team.start(site.app.rental, "1", site.app.Rental(5))
        await site.cluster.epoch()
        await site.deploy(WITH_DATA)
        assert await owed(site) == 5
        if saved_in == "epoch":
            await site.cluster.epoch()
        await site.deploy()
        await site.team.call("rental/1", site.app.Pay())
        await site.deploy(WITH_DATA)
        assert await owed(site) == 6


async def test_a_renamed_field_of_the_arguments_and_the_data_can_be_rolled_back(monkeypatch):
    renamed = WITH_DATA | {
        "owed": "arrears",
        "@dataclass\nclass Rental": "@saved_as(arrears='owed')\n@dataclass\nclass Rental",
    }
    async with Deploys(monkeypatch, PROGRAM) as site:
        await site.team.start(site.app.rental, "1", site.app.Rental(5))
        for release in (WITH_DATA, renamed, WITH_DATA):
            await site.deploy(release)
            await site.team.call("rental/1", site.app.Pay())
        assert await owed(site) == 8


async def test_a_run_that_is_held_publishes_nothing(monkeypatch):
    async with Deploys(monkeypatch, PROGRAM) as site:
        await site.deploy(WITH_DATA)
        await site.team.start(site.app.rental, "1", site.app.Rental(5))
        await site.deploy(WITH_DATA | {"set_data(state)": "set_data(Rental(99))", "400d": "1d"})
        assert await site.held()
        assert await owed(site) == 5


@workflow(data=int)
async def wrong_type(ctx: WorkflowContext) -> None:
    ctx.set_data("five")


@workflow
async def undeclared(ctx: WorkflowContext) -> None:
    ctx.set_data(5)


@pytest.mark.parametrize(("flow", "words"), [(wrong_type, "int"), (undeclared, "@workflow(data=...)")])
async def test_data_that_is_not_declared_is_a_dead_letter_at_once(flow, words):
    async with Cluster(hosts=[flow]) as cluster:
        await cluster.client.start(flow, "1")
        await cluster.idle()
        assert words in cluster.dead_letters[0].reason


@dataclass
class Move:
    cents: Decimal


class Account(Agent, kind="account"):
    cents = value(Decimal, default=Decimal(100))

    @handler
    def on_move(self, ctx: Context, move: Move) -> None:
        self.cents += move.cents

    @handler
    async def on_end(self, ctx: Context, _: End) -> None:
        self.cents -= 20
        await ctx.start(escrow, "1", Rental(deposit=Decimal(20)))


@workflow(data=Rental)
async def escrow(ctx: WorkflowContext, state: Rental) -> None:
    ctx.set_data(state)
    await ctx.receive(End)
    await ctx.call("account/1", Move(Decimal(-30)))
    state.deposit += 30
    ctx.set_data(state)
    await ctx.receive(End)
    return ctx.continue_as_new(escrow, state)


@pytest.mark.parametrize("starter", ["client", "agent"])
async def test_a_total_adds_data_up_and_doubts_a_round_that_has_moved_it(starter):
    moves = {Move: lambda move: move.cents, escrow: lambda state: state.deposit}
    money = Quantity({Account: "cents", escrow: "data.bond"}, moves)
    async with Cluster(hosts=[Account, escrow]) as cluster:
        await cluster.call("account/1", Move(Decimal(0)))
        if starter == "client":
            await cluster.client.start(escrow, "1", Rental())
        else:
            await cluster.call("account/1", End())
        totals = []
        for _ in range(3):
            await cluster.idle()
            total = await cluster.client.total(money, partial=True)
            totals.append("doubt" if total.doubts else total.value)
            await cluster.send("escrow/1", End())
        assert totals == [100 if starter == "client" else "doubt", "doubt", 100]


@pytest.mark.parametrize(
    ("flow", "path"), [(escrow, "bond"), (escrow, "data.state"), (escrow, "data.deposit"), (undeclared, "data")]
)
def test_a_quantity_refuses_a_path_that_leads_to_no_number(flow, path):
    with pytest.raises(ConfigError, match="has no number at"):
        Quantity({flow: path})


PAYING = """
from cleancut import Backoff, Retry, workflow

async def pay():
    pass

async def look_up():
    raise ConnectionError

@workflow(data=str)
async def order(ctx):
    ctx.set_data("unpaid")
    await ctx.step(pay)
    ctx.set_data("paid")
    await ctx.step(look_up, repeatable=True, retry=Retry(attempts=9, backoff=Backoff(first=9999, maximum=9999)))
    return "done"
"""


async def test_edited_code_publishes_no_earlier_value_at_its_last_recorded_step(monkeypatch, published):
    async with Deploys(monkeypatch, PAYING) as site:
        await site.team.start(site.app.order, "1")
        await site.cluster.idle()
        await site.deploy({'"done"': '"finished"'})
        await site.cluster.idle()
        assert published == ["unpaid", "paid"]
        await site.deploy({'"paid"': '"settled"'})
        await site.cluster.idle()
        assert published == ["unpaid", "paid", "settled"]


@workflow(data=int)
async def polling(ctx: WorkflowContext) -> None:
    ctx.set_data(0)
    await asyncio.sleep(0)
    if OUTAGES:
        for number in (1, 2):
            ctx.set_data(number)
        await ctx.step(work, 0, repeatable=True)
        raise ConnectionError(OUTAGES.pop())
    ctx.set_data(3)
    await ctx.receive(End)


async def test_a_retry_that_takes_a_shorter_path_publishes_only_its_latest_value(published):
    OUTAGES[:] = ["the bank is down"]
    async with Cluster(hosts=[polling]) as cluster:
        await cluster.client.start(polling, "1")
        await cluster.advance("1h")
    assert published == [0, 1, 2, 3]
