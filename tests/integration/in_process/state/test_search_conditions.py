"""A search finds what its condition means: comparisons, unions, counts, and errors in place of an empty result."""

import asyncio
import enum
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import reduce
from operator import or_
from typing import Any, Literal, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from cleancut import Agent, ConfigError, Context, WorkflowContext, handler, value, workflow
from cleancut.testing import Cluster
from participant.agents.versions.declared_state import declared_state
from protocol.offline import agent_search
from protocol.offline.agent_search import AgentQuery, find_agents, kind_with_fields
from protocol.offline.field_filter import Condition
from protocol.offline.field_paths import FieldPath
from protocol.offline.field_values import RenamedPart
from protocol.offline.reader import EpochReader
from tests.support.waiting import until


@dataclass
class Card:
    last4: str
    limit: Decimal


@dataclass
class Voucher:
    """Has the same fields as `Card`."""

    last4: str
    limit: Decimal


class Iban(pydantic.BaseModel):
    iban: str
    limit: int = 0


class Mail(msgspec.Struct, tag=True, rename="camel", omit_defaults=True):
    sent_to: str
    tries: int = 3


class Sms(msgspec.Struct, tag=True, rename="camel"):
    sent_to: str


class Note(TypedDict):
    text: str


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Address:
    city: str
    zip: str = ""


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclass
class SignUp:
    pass


NOON = datetime(2030, 1, 31, 12, tzinfo=UTC)
CARD = Card("4242", Decimal("9.90"))
STATES = {
    "ann": {
        "owed": Decimal("9.90"),
        "coins": 2**60 + 1,
        "rate": 0.1,
        "plan": "pro",
        "level": Level.HIGH,
        "since": date(2030, 1, 31),
        "seen": NOON,
        "grace": timedelta(days=10),
        "meta": {"n": 10, "op": {">": 1}},
        "method": CARD,
        "contact": Mail("a@x"),
        "code": 7,
        "amount": Decimal("1.50"),
        "history": [CARD],
        "address": Address("Oslo", "0150"),
        "home": Point(1, 2),
    },
    "bob": {
        "owed": Decimal(100),
        "coins": 2**60,
        "rate": float("nan"),
        "plan": "basic",
        "meta": {"n": 9},
        "since": date(2029, 12, 1),
        "seen": NOON - timedelta(hours=1),
        "grace": timedelta(days=2),
        "method": Voucher("4242", Decimal("9.9")),
        "contact": Sms("a@x"),
        "code": "7",
        "amount": "1.5",
        "address": Address("Rome"),
        "history": [Note(text="hi")],
    },
    "cy": {"method": Iban(iban="NO1", limit=50)},
}


class Customer(Agent, kind="customer"):
    owed = value(Decimal, default=Decimal(0))
    coins = value(int, default=0)
    rate = value(float, default=0.0)
    plan = value(str | None, default=None)
    tier = value(Literal["gold", "silver"], default="gold")
    level = value(Level, default=Level.LOW)
    since = value(date | None, default=None)
    seen = value(datetime | None, default=None)
    grace = value(timedelta, default=timedelta(0))
    meta = value(dict[str, Any], default={})
    method = value(Card | Voucher | Iban | None, default=None)
    contact = value(Mail | Sms | None, default=None)
    code = value(int | str | None, default=None)
    amount = value(str | Decimal | None, default=None)
    history = value(list[Card | Note], default=[])
    address = value(Address | None, default=None)
    home = value(Point | None, default=None)
    schedule = value(str, default="")

    @handler
    def on_sign_up(self, ctx: Context, message: SignUp) -> None:
        for name, initial in STATES[self.name].items():
            setattr(self, name, initial)


class JsonCustomer(Customer, kind="json-customer", serializer="json"):
    @handler
    def on_sign_up(self, ctx: Context, message: SignUp) -> None:
        for name, initial in STATES[self.name].items():
            setattr(self, name, -1.0 if name == "rate" and self.name == "bob" else initial)


@workflow
async def onboarding(ctx: WorkflowContext) -> None:
    await ctx.receive(SignUp)


FIELDS = declared_state(Customer).fields


@pytest.fixture
async def cluster():
    async with Cluster([], [], hosts=[Customer, JsonCustomer, onboarding]) as cluster:
        for name in STATES:
            await cluster.client.call(f"customer/{name}", SignUp())
            await cluster.client.call(f"json-customer/{name}", SignUp())
        await cluster.epoch()
        yield cluster


async def names(cluster, kind, where):
    return " ".join([found.name async for found in cluster.client.agents(kind, where=where, epoch="latest")])


async def typed_page(cluster, where, **options):
    query = AgentQuery(kind="customer", where=where, text=True, **options)
    return find_agents(cluster.store, (await cluster.epoch()).number, query, {"customer": declared_state(Customer)})


COMPARISONS = [
    ({"owed": {">": Decimal("9.9")}}, "bob"),
    ({"owed": {">=": 9.9, "<": 100}}, "ann"),
    ({"owed": {">=": 100, "<=": 100}}, "bob"),
    ({"owed": {"!=": [0, 100]}}, "ann"),
    ({"coins": {">": 2**60}}, "ann"),
    ({"rate": {">=": 0}}, "ann cy"),
    ({"rate": {">": 0.1}}, ""),
    ({"plan": {"!=": "pro"}}, "bob cy"),
    ({"plan": {"!=": None}}, "ann bob"),
    ({"plan": {"<": "c"}}, "bob"),
    ({"level": {">": Level.LOW}}, "ann"),
    ({"since": {"<": date(2030, 1, 1)}}, "bob"),
    ({"seen": {">": "2030-01-31T12:30:00+01:00"}}, "ann"),
    ({"grace": {">": timedelta(days=3)}}, "ann"),
    ({"meta.n": {">": 9}}, "ann"),
    ({"meta.n": {">": Decimal("9.5")}}, "ann"),
    ({"meta.op": [{">": 1}]}, "ann"),
    ({"meta": {"!=": {}}}, "ann bob"),
    ({"code": {">": 6}}, "ann"),
    ({"code": {">": "6"}}, "bob"),
    ({"method.limit": {">": 10}}, "cy"),
]
UNIONS = [
    ({"method": Iban(iban="NO1", limit=50)}, "cy"),
    ({"method": {"__type__": "Card", "last4": "4242", "limit": "9.9"}}, "ann"),
    ({"method.__type__": "Voucher"}, "bob"),
    ({"method.limit": Decimal("9.900")}, "ann bob"),
    ({"method.limit": 50}, "cy"),
    ({"method.iban": None}, "ann bob"),
    ({"contact": Mail("a@x")}, "ann"),
    ({"contact": Sms("a@x")}, "bob"),
    ({"contact.sent_to": "a@x"}, "ann bob"),
    ({"contact.sentTo": "a@x"}, "ann bob"),
    ({"contact.type": "Sms"}, "bob"),
    ({"contact.tries": 3}, "ann"),
    ({"code": 7}, "ann"),
    ({"code": "7"}, "bob"),
    ({"amount": Decimal("1.500")}, "ann"),
    ({"history": [[Card("4242", Decimal("9.9"))]]}, "ann"),
    ({"history": [[{"text": "hi"}]]}, "bob"),
    ({"history.0.limit": 9.9}, "ann"),
    ({"home": Point(1, 2)}, "ann"),
    # No agent in Rome has another zip code than the default, so the record has only one meaning.
    ({"address": {"city": "Rome"}}, "bob"),
    ({"address": Address("Oslo")}, ""),
]


@pytest.mark.parametrize("kind", [Customer, "customer", JsonCustomer])
async def test_conditions_select_by_the_declared_type(cluster, kind):
    for where, expected in [*COMPARISONS, *UNIONS]:
        assert await names(cluster, kind, where) == expected, where


async def test_members_that_look_alike_are_told_apart_or_else_refused(cluster):
    assert await names(cluster, Customer, {"method": CARD}) == "ann"
    assert await names(cluster, Customer, {"method": {"!=": CARD}}) == "bob cy"
    with pytest.raises(ConfigError, match="may be Card or Voucher"):
        await names(cluster, "customer", {"method": CARD})


async def test_typed_conditions_select_the_same(cluster):
    for where, expected in [
        ({"owed": {">": " 9.9 "}}, ["bob"]),
        ({"coins": {">": str(2**60)}}, ["ann"]),
        ({"plan": {"!=": ["null", "'basic'"]}}, ["ann"]),
        ({"plan": {">=": '"pro"'}}, ["ann"]),
        ({"meta.n": {"<": "10"}}, ["bob"]),
        ({"code": "7"}, ["ann", "bob"]),
        ({"code": '"7"'}, ["bob"]),
        ({"code": "7.0"}, ["ann"]),
        ({"code": {">": "6"}}, ["ann"]),
        ({"method.limit": "9.9"}, ["ann", "bob"]),
        ({"method": '{"iban": "NO1", "limit": 50}'}, ["cy"]),
    ]:
        page = await typed_page(cluster, where)
        assert [row.agent.removeprefix("customer/") for row in page.agents] == expected, where

    # As saved, a decimal is text, in which "100" would come before "9.90".
    page = await typed_page(cluster, {"owed": {">": "10"}}, as_saved=True)
    assert [row.agent for row in page.agents] == ["customer/bob"]
    for typed, remedy in [("None", "write null"), ("basic,pro", "for several"), ("pro and owed>5", "second --where")]:
        with pytest.raises(ConfigError, match=remedy):
            await typed_page(cluster, {"plan": {"!=": typed}})


@pytest.mark.parametrize("kind", [Customer, "customer"])
async def test_a_condition_that_cannot_match_is_refused_with_the_remedy(cluster, kind):
    for where, remedy in [
        ({"address": {"city": "Oslo"}}, "its own path, as in address.PART"),
        ({"method": {"last4": "4242"}}, "write its path: method.PART"),
        ({"method": {"iban": "NO1"}}, "its own path"),
        ({"method": "Card"}, r"a whole Card \(last4, limit\)"),
        ({"method.lastt4": "4242"}, "it has iban, last4, limit"),
        ({"method.last4": 4242}, "expected text"),
        ({"history": [[{"txet": "hi"}]]}, "a whole list"),
        ({"code": True}, "a number or text"),
        ({"owed": {">": 10, "<": 5}}, "no value is > 10 and < 5"),
        ({"owed": {">": 5, "<=": 5}}, "no value is"),
        ({"owed": {">": None}}, "expects a number"),
        ({"owed": {">": float("nan")}}, "expects a number"),
        ({"owed": {">": [1, 2]}}, "expects a number"),
        ({"seen": {">": date(2030, 1, 1)}}, "2030-01-31T09:00:00Z"),
        ({"tier": {">": "gold"}}, "no order"),
        ({"meta.n": {"$gt": 1}}, "to compare, write"),
        ({"meta.n >": 1}, "to compare, write"),
        ({"owed__gt": 1}, "to compare, write"),
        ({"meta" + ".a" * 65: 1}, "nested more than 64 deep"),
    ]:
        with pytest.raises(ConfigError, match=remedy):
            await names(cluster, kind, where)
    # Another condition rules out the only agent for which the partial record is ambiguous.
    assert await names(cluster, kind, {"address": {"city": "Oslo"}, "plan": "basic"}) == ""


async def test_a_value_that_cannot_be_ordered_is_named_and_not_skipped(cluster):
    page = await typed_page(cluster, {"seen": {">": "2030-01-01T00:00:00"}, "meta.op": {"!=": "1"}})
    assert [row.agent for row in page.unreadable] == ["customer/ann", "customer/bob"]
    page = await typed_page(cluster, {"meta.op": {">": "1"}})
    assert [row.why for row in page.unreadable] == ["its meta.op is not a number, so > cannot compare it"]


@pytest.mark.parametrize(("path", "wanted"), [("address.zip", "0150"), ("address", {"city": "Oslo", "zip": "0150"})])
def test_a_part_that_older_code_saved_under_another_name_is_not_read_as_its_default(path, wanted):
    condition = Condition(FieldPath(path, "customer", FIELDS), wanted)
    with pytest.raises(RenamedPart, match="saved postcode and no zip"):
        condition.holds({"city": "Oslo", "postcode": "0150"})
    assert not condition.holds({"city": "Oslo"}), "the part was added"
    assert condition.holds({"city": "Oslo", "zip": "0150", "street": "x"}), "a part was removed"


async def test_a_page_ends_early_if_its_query_is_expensive(cluster, monkeypatch):
    monkeypatch.setattr(agent_search, "_OPERATIONS_MAX", 100)
    assert not (await typed_page(cluster, {"meta.a": "null"})).more
    assert (await typed_page(cluster, {f"meta.a{n}": "null" for n in range(100)})).after == "customer/ann"


async def test_a_count_leaves_the_loop_its_results_and_its_epoch(cluster, monkeypatch):
    monkeypatch.setattr(agent_search, "EXAMINED_MAX", 1)
    search = cluster.client.agents(Customer, where={"owed": {">": 0}}, fields=["owed"])
    assert await search.count() == 2
    await cluster.client.forget_agents("customer/bob")
    assert [found.fields["owed"] async for found in search] == [Decimal("9.90"), 100]
    assert await search.count() == 2
    assert await cluster.client.agents(Customer).count() == 2


async def test_a_workflow_points_to_labels_and_names_no_internal_field(cluster):
    await cluster.client.start(onboarding, "w1")
    await cluster.epoch()
    assert await names(cluster, onboarding, {}) == "w1"
    for kind in (onboarding, "onboarding"):
        with pytest.raises(ConfigError, match=r"team.workflows\(onboarding, labels=") as error:
            await names(cluster, kind, {"customer": "ann"})
        assert "input_digest" not in str(error.value)

    page = find_agents(cluster.store, (await cluster.epoch()).number, AgentQuery(kind="onboarding"), {})
    assert page.workflow
    assert page.known_fields == []
    kinds = {"customer": FIELDS, "onboarding": declared_state(onboarding).fields}
    assert kind_with_fields(AgentQuery(kind="", fields=["schedule"]), kinds) == "customer"


def test_a_huge_union_is_not_described():
    leaves = [make_dataclass(f"Leaf{n}", [(f"part{m}", int) for m in range(20)]) for n in range(20)]

    class Wide(Agent, kind="wide"):
        any_leaf = value(reduce(or_, leaves))

    assert declared_state(Wide).fields["any_leaf"].members == {}
    condition = Condition(FieldPath("any_leaf", "wide", declared_state(Wide).fields), {"part0": 1})
    assert condition.holds({"__type__": "Leaf0", "part0": 1})


@dataclass
class Fund:
    cents: int


@dataclass
class Move:
    to: str


@dataclass
class Audit:
    pass


class Department(Agent, kind="department"):
    budget = value(int, default=0)

    @handler
    def on_fund(self, ctx: Context, fund: Fund) -> None:
        self.budget += fund.cents

    @handler
    def on_move(self, ctx: Context, move: Move) -> None:
        self.budget -= 1
        ctx.send(f"department/{move.to}", Fund(1))

    @handler
    async def on_audit(self, ctx: Context, audit: Audit) -> None:
        await ctx.ask("are the books right?")


async def test_a_search_counts_the_unhandled_messages_of_the_agents_that_it_finds(monkeypatch):
    async def unhandled(**options):
        search = team.agents(Department, **options)
        await search.count()
        counted = search.unhandled
        assert [found async for found in search]
        assert search.unhandled == counted
        return counted

    monkeypatch.setattr(agent_search, "EXAMINED_MAX", 1)
    async with Cluster([], [], hosts=[Department]) as cluster:
        team = cluster.client
        await team.call("department/lab", Fund(10))
        await team.call("department/sales", Fund(20))
        assert await unhandled() == 0

        await team.ingest("department/sales", Audit())
        await until(team.questions)
        await team.call("department/lab", Move("sales"))
        assert await unhandled() == 2
        assert await unhandled(where={"budget": 20}) == 2
        assert await unhandled(where={"budget": 9}) == 0


@dataclass
class Baton:
    lane: int
    leg: int = 0


async def test_unhandled_messages_are_counted_wherever_the_cut_finds_them(monkeypatch):
    """Each baton is always in exactly one message, which is often in a channel, or for an agent that it will create."""

    class Runner(Agent, kind="runner"):
        @handler
        def on_baton(self, ctx: Context, baton: Baton) -> None:
            if not finished.is_set():
                ctx.send(f"runner/{baton.lane}-{(baton.leg + 1) % 30}", Baton(baton.lane, baton.leg + 1))

    finished = asyncio.Event()
    monkeypatch.setattr(agent_search, "EXAMINED_MAX", 40)
    async with Cluster([], [], [], hosts=[Runner]) as cluster:
        for lane in range(5):
            await cluster.client.call(f"runner/{lane}-0", Baton(lane))
        counts = []
        in_channels = 0
        while len(counts) < 3 or not in_channels:
            search = cluster.client.agents(Runner)
            await search.count()
            epoch = EpochReader.open(cluster.store, search.epoch)
            # A new agent first handles a message that starts it.
            starts = sum(message.type != "Baton" for agent in epoch.agents() for message in epoch.mailbox(agent))
            counts.append(search.unhandled - starts)
            in_channels += sum(channel.messages for channel in epoch.manifest.channels)
        finished.set()
    assert set(counts) == {5}
