"""A workflow's messages change in a rolling deploy and in its rollback. Each release is a module of its own."""

import contextlib
import sys
from types import ModuleType

import aiohttp
import pytest

from cleancut import Participant, Say
from cleancut.testing import Cluster
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.versions.catalog import decode_catalog, encode_catalog
from protocol.errors import Refused
from protocol.keys import ClusterKeys, read_secret
from protocol.limits import CATALOG_CHARS_MAX, ROLLOUT_GRACE_NS
from tests.support.waiting import until

AFTER_GRACE = ROLLOUT_GRACE_NS / 1e9 + 1
PROGRAM = """
from dataclasses import asdict, dataclass
from cleancut import Agent, Context, Say, WorkflowContext, handler, workflow

@dataclass
class Data:
    cents: int
    {field}

SAMPLE = Data(5, {value})

async def pay(what):
    book(what)

async def look_up() -> Data:
    return SAMPLE

class Bank(Agent, kind="bank"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> Data:
        return SAMPLE

    @handler
    async def on_data(self, ctx: Context, data: Data) -> None:
        await ctx.step(file, data)

async def file(data):
    book("filed")

@workflow
async def filing(ctx: WorkflowContext, data: Data) -> None:
    await ctx.step(file, data)

@workflow
async def child(ctx: WorkflowContext) -> Data:
    return SAMPLE

@workflow
async def order(ctx: WorkflowContext, start: {start}) -> dict:
    try:
        data = {source}
        {edit}
        await ctx.receive(Say)
    except Exception:
        await ctx.step(pay, "refund")
        raise
    await ctx.step(pay, data.cents)
    return asdict(data)
"""
SOURCES = {
    "start": "start",
    "arguments": "start[0]",
    "receive": 'await ctx.receive(Data, timeout="1h")',
    "early": 'await ctx.receive(Data, timeout="1h")',
    "reply": 'await ctx.call("bank/main", Say("quote"), answer=Data)',
    "answer": 'await ctx.ask("How much?", answer=Data)',
    "child": 'await ctx.call_workflow(child, "1")',
    "handle": 'await (await ctx.start(child, "1")).result()',
    "step": "await ctx.step(look_up)",
}
PLAIN = {}
UNSET = {"field": 'note: str = ""'}
NOTE = {"field": 'note: str = ""', "value": '"urgent"'}
REQUIRED = {"field": "note: str", "value": '"urgent"'}
CHANNEL = {"field": 'channel: str = "web"'}
NEW_MESSAGES = ["start", "arguments", "receive", "early"]


class Shop:
    """Two workers. The workflow runs on `host`, and messages have the classes of the release that was loaded last."""

    def __init__(self, way, monkeypatch):
        self._way = way
        self._monkeypatch = monkeypatch
        self.paid = []

    def load(self, release):
        self.app = ModuleType("rollout_app")
        self.app.book = self.paid.append
        self._monkeypatch.setitem(sys.modules, "rollout_app", self.app)
        start = {"start": "Data", "arguments": "list[Data]"}.get(self._way, "int")
        parts = {"field": "", "value": "", "edit": "", "start": start, "source": SOURCES[self._way]}
        exec(PROGRAM.format(**parts | release), vars(self.app))
        return {cls: cls for cls in (self.app.order, self.app.child, self.app.filing, self.app.Bank)}

    async def deploy(self, release, *workers):
        cluster = self.cluster
        cluster._hosted = self.load(release)
        cluster._kinds = {cls.kind: cls for cls in cluster._hosted}
        cluster._registry = MessageRegistry()
        for worker in workers or (self.other, self.host):
            await cluster.crash(worker)
            await cluster.resume()
            await cluster.idle()

    async def send(self, message):
        # The other worker encodes it, as a web server with that release would.
        await self.cluster.participants[self.other].client.ingest("order/1", message)
        await self.cluster.idle()

    async def start(self):
        argument = {"start": self.app.SAMPLE, "arguments": [self.app.SAMPLE]}.get(self._way, 1)
        await self.send(self.app.order.definition.input_message((argument,)))

    async def begin(self):
        """Start the workflow, and give it its data."""
        if self._way == "early":
            await self.send(self.app.SAMPLE)
        await self.start()
        if self._way == "receive":
            await self.send(self.app.SAMPLE)
        for question in self.cluster.questions():
            await self.cluster.answer(question.token, vars(self.app.SAMPLE))
            await self.cluster.idle()

    @property
    def is_held(self):
        alerts = self.cluster.participants[self.host]._running().alerts.collect().listed
        return any(alert.kind == "held-message" for alert in alerts)

    async def result(self):
        assert not self.cluster.dead_letters
        assert not self.is_held
        assert self.paid.count(5) == 1
        assert "refund" not in self.paid
        return await self.cluster.client.workflow(self.app.order, "1").result()

    async def accept_code(self):
        await self.cluster.client.accept_code(await self.cluster.client.blocked_turns(cause="held"))
        await self.cluster.idle()

    async def finish(self):
        await self.send(Say("go"))
        return await self.result()


@pytest.fixture
def shop_with(tmp_path, monkeypatch):
    @contextlib.asynccontextmanager
    async def start(way, release):
        shop = Shop(way, monkeypatch)
        settings = {"local": str(tmp_path), "durability": "turn"}
        async with Cluster([], [], hosts=shop.load(release), **settings) as shop.cluster:
            await shop.cluster.epoch()
            shop.host = shop.cluster.participant_of("order/1").id
            (shop.other,) = shop.cluster.participants.keys() - {shop.host}
            yield shop

    return start


@pytest.mark.parametrize("way", NEW_MESSAGES)
async def test_an_old_worker_takes_a_message_whose_new_field_has_its_default(shop_with, way):
    async with shop_with(way, PLAIN) as shop:
        await shop.deploy(UNSET, shop.other)
        await shop.begin()
        assert await shop.finish() == {"cents": 5}


@pytest.mark.parametrize("way", NEW_MESSAGES)
async def test_a_new_value_waits_for_its_code_through_a_rollback_and_past_the_timeout(shop_with, way):
    async with shop_with(way, PLAIN) as shop:
        await shop.deploy(NOTE, shop.other)
        await shop.begin()
        await shop.send(Say("go"))
        await shop.deploy(PLAIN, shop.other)
        await shop.cluster.advance("2h")
        assert shop.is_held
        assert not shop.paid
        await shop.deploy(NOTE)
        assert await shop.result() == {"cents": 5, "note": "urgent"}


@pytest.mark.parametrize("way", NEW_MESSAGES)
async def test_a_removed_field_is_ignored_once_its_last_worker_has_gone(shop_with, way):
    async with shop_with(way, NOTE) as shop:
        old = shop.app
        await shop.deploy(PLAIN, shop.host)
        shop.app = old
        await shop.begin()
        await shop.deploy(PLAIN, shop.other)
        assert await shop.finish() == {"cents": 5}


@pytest.mark.parametrize("way", [way for way in SOURCES if way != "step"])
async def test_a_consumed_message_is_neither_held_nor_refused_after_a_rollback(shop_with, way):
    async with shop_with(way, PLAIN) as shop:
        await shop.deploy(NOTE)
        await shop.begin()
        await shop.deploy(PLAIN)
        assert await shop.finish() == {"cents": 5}


@pytest.mark.parametrize(
    ("way", "edit"),
    [
        ("start", "await ctx.step(file, data)"),
        ("start", 'ctx.send("bank/main", data)'),
        ("arguments", 'await ctx.call("bank/main", data)'),
        ("receive", 'await ctx.call_workflow(filing, "1", data)'),
        ("answer", 'await (await ctx.start(filing, "1", data)).result()'),
    ],
)
async def test_a_deploy_that_only_removes_a_field_repeats_nothing_to_which_it_was_passed(shop_with, way, edit):
    async with shop_with(way, REQUIRED | {"edit": edit}) as shop:
        await shop.begin()
        await shop.deploy({"edit": edit})
        await shop.accept_code()
        await shop.finish()
        assert shop.paid == ["filed", 5]


@pytest.mark.parametrize("way", SOURCES)
async def test_a_rollback_that_cannot_decode_a_record_holds_the_workflow_until_the_code_returns(shop_with, way):
    async with shop_with(way, REQUIRED) as shop:
        await shop.deploy(PLAIN)
        await shop.begin()
        await shop.deploy(REQUIRED)
        await shop.send(Say("go"))
        await shop.cluster.advance("2h")
        assert shop.is_held
        await shop.deploy(PLAIN)
        assert await shop.result() == {"cents": 5}


@pytest.mark.parametrize(
    ("added", "paid"),
    [('await ctx.step(pay, "fee")', ["fee", 5]), ('await ctx.call_workflow(child, "1")', [5])],
    ids=["step", "child"],
)
async def test_a_workflow_in_a_withdrawn_patch_continues_when_the_patch_returns(shop_with, added, paid):
    patched = {"edit": f'if ctx.patched("fee"): {added}'}
    async with shop_with("receive", patched) as shop:
        await shop.begin()
        await shop.deploy(PLAIN)
        await shop.send(Say("go"))
        await shop.cluster.advance("2h")
        await shop.deploy(patched)
        await shop.result()
        assert shop.paid == paid


async def test_a_workflow_that_has_passed_a_patch_is_unaffected_by_its_deploy_and_rollback(shop_with):
    async with shop_with("receive", PLAIN) as shop:
        await shop.begin()
        await shop.deploy({"edit": 'if ctx.patched("fee"): await ctx.step(pay, "fee")'})
        await shop.deploy(PLAIN)
        await shop.finish()
        assert shop.paid == [5]


async def test_after_a_rollback_a_held_message_makes_way_for_a_readable_one_and_is_retried(shop_with):
    twice = {"edit": "data = await ctx.receive(Data)"}
    async with shop_with("receive", twice) as shop:
        await shop.deploy(NOTE | twice, shop.other)
        await shop.begin()
        await shop.deploy(twice, shop.other)
        await shop.send(shop.app.Data(7))
        await shop.cluster.advance(AFTER_GRACE)
        (letter,) = shop.cluster.dead_letters
        assert "rollout was undone" in letter.reason
        await shop.deploy(NOTE | twice)
        assert await shop.finish() == {"cents": 5, "note": "urgent"}


@pytest.mark.parametrize("way", ["start", "early"])
async def test_a_field_that_no_worker_knows_makes_a_dead_letter_on_arrival(shop_with, way):
    async with shop_with(way, PLAIN) as shop:
        shop.load(NOTE)
        await shop.send(shop.app.SAMPLE)
        (letter,) = shop.cluster.dead_letters
        assert "note would be dropped" in letter.reason


@pytest.mark.parametrize("decision", ["retry", "drop"])
async def test_an_early_message_that_a_deploy_makes_unreadable_is_a_dead_letter_once(shop_with, decision):
    async with shop_with("early", PLAIN) as shop:
        await shop.send(shop.app.SAMPLE)
        await shop.deploy(REQUIRED)
        await shop.start()
        await shop.deploy(UNSET)
        (letter,) = shop.cluster.dead_letters
        assert "missing required field" in letter.reason
        await getattr(shop.cluster, f"{decision}_dead_letters")()
        await shop.cluster.idle()
        await shop.deploy(UNSET)
        if decision == "drop":
            await shop.send(shop.app.Data(5, "second"))
        assert (await shop.finish())["note"] == {"retry": "", "drop": "second"}[decision]


@pytest.mark.parametrize("way", ["start", "receive", "reply", "answer", "handle"])
@pytest.mark.parametrize("first", [NOTE, CHANNEL], ids=["deploy", "rollback"])
async def test_a_renamed_field_holds_the_workflow_that_has_consumed_it(shop_with, first, way):
    async with shop_with(way, first) as shop:
        await shop.deploy(NOTE)
        await shop.begin()
        await shop.deploy(CHANNEL)
        assert shop.is_held
        await shop.deploy(NOTE)
        assert await shop.finish() == {"cents": 5, "note": "urgent"}


@pytest.mark.parametrize(("posted", "is_held"), [("note", True), ("never_declared", False)])
async def test_posted_json_is_held_only_for_a_field_that_was_read(tmp_path, monkeypatch, posted, is_held):
    shop = Shop("receive", monkeypatch)
    noted = {"edit": 'book("received")'}
    async with Participant(hosts=shop.load(NOTE | noted), folder=tmp_path, http="127.0.0.1:0") as worker:
        await worker.client.start(shop.app.order, "1", 1)
        token = ClusterKeys.from_secret(read_secret(worker.config.secret_file)).token("operator")
        url = f"http://{worker.http_address}/v1/agents/order/1/messages"
        body = {"type": "Data", "body": {"cents": 5, posted: "urgent"}}
        async with aiohttp.request("POST", url, json=body, headers={"Authorization": f"Bearer {token}"}):
            await until(lambda: shop.paid)
    async with Participant(hosts=shop.load(CHANNEL), folder=tmp_path) as worker:
        await worker.ingest("order/1", Say("go"))
        await until(lambda: 5 in shop.paid or worker._running().roster.get("order/1").hold_reason)
        assert (5 not in shop.paid) == is_held


@pytest.mark.parametrize(("before", "after"), [(NOTE, PLAIN), (PLAIN, CHANNEL)], ids=["removed", "added"])
async def test_other_changes_of_fields_hold_nothing(shop_with, before, after):
    async with shop_with("receive", before) as shop:
        await shop.begin()
        await shop.deploy(after)
        assert (await shop.finish())["cents"] == 5


@contextlib.asynccontextmanager
async def rolled_back_call(shop_with):
    """The workflow has called a bank on the old worker with a new field, and that deploy is rolled back."""
    async with shop_with("receive", PLAIN) as shop:
        banks = (f"bank/{number}" for number in range(99))
        bank = next(bank for bank in banks if shop.cluster.participant_of(bank).id == shop.other)
        call = {"edit": f"await ctx.call({bank!r}, data)"}
        await shop.deploy(NOTE | call, shop.host)
        for message in (shop.app.order.definition.input_message((1,)), shop.app.SAMPLE):
            await shop.cluster.participants[shop.host].client.ingest("order/1", message)
        await shop.cluster.idle()
        await shop.deploy(call, shop.host)
        await shop.cluster.advance("2h")
        (letter,) = shop.cluster.dead_letters
        assert letter.agent == bank
        assert shop.paid == []
        yield shop, NOTE | call


async def test_a_call_with_a_new_field_continues_by_itself_when_its_code_returns(shop_with):
    async with rolled_back_call(shop_with) as (shop, release):
        await shop.deploy(release, shop.host)
        await shop.cluster.advance("1m")
        await shop.deploy(release, shop.other)
        await shop.finish()
        assert shop.paid == ["filed", 5]


async def test_dropping_such_a_call_fails_it(shop_with):
    async with rolled_back_call(shop_with) as (shop, _):
        await shop.cluster.drop_dead_letters()
        await shop.accept_code()  # without the field, the call has other values than its record
        await shop.cluster.advance("1m")
        assert shop.paid == ["refund"]


async def test_such_a_call_is_not_handled_after_its_workflow_was_cancelled(shop_with):
    async with rolled_back_call(shop_with) as (shop, release):
        await shop.cluster.client.workflow(shop.app.order, "1").cancel()
        await shop.cluster.advance("8d")
        await shop.deploy(release)
        assert shop.paid == []


def registered(monkeypatch, events, imports):
    sources = {
        "shop_events": f"from dataclasses import dataclass, make_dataclass\n{events}",
        "shop_flows": f"from cleancut import workflow\n{imports}\n@workflow\nasync def order(ctx, cents: int): pass",
    }
    for name, source in sources.items():
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        exec(source, vars(module))
    catalog = encode_catalog([module.order])
    assert len(catalog) <= CATALOG_CHARS_MAX
    return {name: shape for (kind, name, _), shape in decode_catalog(catalog).items() if kind == "order"}


@pytest.mark.parametrize(
    "imports", ["import shop_events", *(f"from shop_events import {name}" for name in ("Paid", "Event", "wait"))]
)
def test_a_class_is_registered_however_the_workflow_reaches_it(monkeypatch, imports):
    events = "@dataclass\nclass Paid: cents: int\nEvent = Paid | None\ndef wait(ctx): return ctx.receive(Paid)"
    assert "Paid" in registered(monkeypatch, events, imports)


def test_a_large_module_displaces_neither_the_start_nor_an_imported_class(monkeypatch):
    fields = "[(f'f{sha256(bytes([n, m])).hexdigest()}', int) for m in range(8)]"
    events = (
        f"from hashlib import sha256\nfor n in range(60): globals()[f'M{{n}}'] = make_dataclass(f'M{{n}}', {fields})"
    )
    shapes = registered(monkeypatch, events, "import shop_events\nfrom shop_events import M59")
    assert shapes["order"][0].fields
    assert shapes["M59"][0].fields
    assert "M58" not in shapes


async def test_a_consumed_message_is_not_held_when_a_restore_delivers_it_again(shop_with):
    deposit = {"edit": 'await ctx.step(pay, "deposit")'}
    async with shop_with("receive", PLAIN | deposit) as shop:
        await shop.deploy(NOTE | deposit)
        await shop.start()
        before_the_message = await shop.cluster.epoch()
        await shop.send(shop.app.SAMPLE)
        await shop.deploy(PLAIN | deposit)
        await shop.cluster.restore(before_the_message)
        assert await shop.finish() == {"cents": 5}
        assert shop.paid == ["deposit", 5]


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_second_start_without_a_removed_field_has_the_same_arguments(shop_with, has_ended):
    async with shop_with("start", NOTE) as shop:
        await shop.cluster.client.start(shop.app.order, "1", shop.app.SAMPLE)
        if has_ended:
            await shop.finish()
        await shop.deploy(PLAIN)
        team = shop.cluster.client
        again = await team.start(shop.app.order, "1", shop.app.SAMPLE)
        with pytest.raises(Refused, match="token"):
            await team.start(shop.app.order, "1", shop.app.Data(6))
        assert await shop.finish() == await again.result() == await team.call("order/1", shop.app.SAMPLE)
