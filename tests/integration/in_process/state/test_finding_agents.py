"""`Client.agents` in the test cluster: what matches, what is returned, and what is refused."""

import asyncio
import enum
import random
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from cleancut import Agent, ConfigError, Context, Refused, WorkflowContext, handler, keyed, value, workflow
from cleancut.testing import Cluster
from participant.agents.versions import catalog
from participant.agents.versions.declared_state import declared_state
from protocol.control.catalogs import declared_states
from protocol.epochs.digests import PACKS_PREFIX, manifest_key, pack_key
from protocol.offline import agent_search
from protocol.offline.agent_scan import read_chunks
from protocol.offline.agent_search import AgentQuery, find_agents
from protocol.offline.field_filter import Condition, FieldPath
from protocol.offline.reader import EpochReader


class Standing(enum.Enum):
    ACTIVE = "active"
    PAST_DUE = "past due"


@dataclass
class Address:
    city: str
    lines: list[str] = field(default_factory=list)


class Card(pydantic.BaseModel):
    brand: str = "visa"
    limit: Decimal = Decimal(0)


class Terms(msgspec.Struct, omit_defaults=True, rename="camel"):
    net_days: int = 30


@dataclass
class Fill:
    special: bool = False


@dataclass
class Give:
    pass


NINE_IN_OSLO = datetime(2030, 1, 31, 9, tzinfo=ZoneInfo("Europe/Oslo"))


class Member(Agent, kind="member"):
    standing = value(Standing, default=Standing.ACTIVE)
    owed = value(Decimal, default=Decimal(0))
    coins = value(int, default=10)
    rate = value(float, default=0.0)
    quota = value(float | None, default=None)
    vip = value(bool, default=False)
    code = value(str, default="")
    since = value(date | None, default=None)
    seen = value(datetime)
    grace = value(timedelta, default=timedelta(0))
    key = value(UUID | None, default=None)
    address = value(Address | None, default=None)
    card = value(Card, default=Card())
    terms = value(Terms, default=Terms())
    tags = value(set[str], default=set())
    by_year = value(dict[int, Decimal], default={})
    invoices = keyed(str, int)

    @handler
    def on_fill(self, ctx: Context, message: Fill) -> None:
        if not message.special:
            return
        self.standing = Standing.PAST_DUE
        self.owed = Decimal("9.90")
        self.coins = 2**60 + 1
        self.rate = 0.1
        self.quota = float("inf")
        self.vip = True
        self.code = "007"
        self.since = date(2030, 1, 31)
        self.seen = NINE_IN_OSLO
        self.grace = timedelta(days=3)
        self.key = UUID(int=0xAB)
        self.address = Address("Oslo", ["Storgata 1"])
        self.card = Card(limit=Decimal("5.0"))
        self.terms = Terms(60)
        self.tags = {"a", "b"}
        self.by_year = {2030: Decimal("1.50")}

    @handler
    def on_give(self, ctx: Context, message: Give) -> None:
        self.coins += 1


class JsonMember(Member, kind="json-member", serializer="json"):
    pass


# Path, its value for the special member, and that as a person may type it.
SPECIAL = [
    ("standing", Standing.PAST_DUE, "past due"),
    ("standing", Standing.PAST_DUE, "PAST_DUE"),
    ("owed", Decimal("9.9"), "9.9"),
    ("owed", Decimal("9.900"), "[1, 9.9]"),
    ("coins", 2**60 + 1, str(2**60 + 1)),
    ("rate", 0.1, "0.10"),
    ("quota", float("inf"), "inf"),
    ("vip", True, "True"),
    ("code", "007", "007"),
    ("code", "007", " 007 "),
    ("code", "007", "'007'"),
    ("code", "007", ' "007"'),
    ("code", "007", "\u201c007\u201d"),
    ("standing", Standing.PAST_DUE, " 'past due'"),
    ("owed", Decimal("9.9"), " 9.9 "),
    ("vip", True, " True"),
    ("since", date(2030, 1, 31), "2030-01-31"),
    ("seen", NINE_IN_OSLO.astimezone(UTC), "2030-01-31T09:00:00+01:00[Europe/Oslo]"),
    ("grace", timedelta(days=3), "PT72H"),
    ("key", UUID(int=0xAB), str(UUID(int=0xAB)).upper()),
    ("address", Address("Oslo", ["Storgata 1"]), '{"city": "Oslo", "lines": ["Storgata 1"]}'),
    ("address.city", "Oslo", "Oslo"),
    ("address.lines.0", "Storgata 1", "Storgata 1"),
    ("card", Card(limit=Decimal(5)), '{"limit": 5}'),
    ("card.limit", Decimal(5), "5"),
    ("terms.net_days", 60, "60"),
    ("tags", {"b", "a"}, '["b", "a"]'),
    ("by_year.2030", Decimal("1.5"), "1.5"),
]


async def names(found):
    return [agent.name async for agent in found]


@pytest.fixture
async def cluster():
    async with Cluster([], [], hosts=[Member, JsonMember], idle_after=1) as cluster:
        for kind in ("member", "json-member"):
            for name in ("ann", "bob", "cy"):
                await cluster.client.call(f"{kind}/{name}", Fill(special=name == "ann"))
        yield cluster


@pytest.mark.parametrize("cls", [Member, JsonMember])
async def test_each_type_is_compared_by_value_and_returned_as_declared(cluster, cls):
    epoch = (await cluster.epoch()).number
    for path, wanted, typed in SPECIAL:
        search = cluster.client.agents(cls, where={path: [wanted]}, fields=[path], epoch=epoch)
        assert {found.name: found.fields[path] async for found in search} == {"ann": wanted}, path
        assert await names(cluster.client.agents(cls.kind, where={path: [wanted]}, epoch=epoch)) == ["ann"], path

        query = AgentQuery(kind=cls.kind, where={path: typed}, text=True)
        page = find_agents(cluster.store, epoch, query, {cls.kind: declared_state(cls)})
        assert [row.agent for row in page.agents] == [f"{cls.kind}/ann"], path


@pytest.mark.parametrize(
    ("typed", "saved", "matches"),
    [
        ("Zoe\u0308", "Zo\u00eb", True),
        ("Zo\u00eb", "Zoe\u0308", True),
        ("'tis'", "'tis'", True),
        (" padded", " padded", True),
        ("Zoe", "Zo\u00eb", False),
        ("'tis", "tis", False),
        ("ann", "Ann", False),
    ],
)
def test_typed_text_matches_its_other_spellings_and_no_other_text(typed, saved, matches):
    path = FieldPath("code", Member.kind, declared_state(Member).fields)
    assert Condition(path, typed, text=True).holds(saved) is matches


async def test_defaults_unset_fields_and_alternatives_match(cluster):
    for where, expected in [
        ({"standing": "active"}, ["bob", "cy"]),
        ({"seen": None}, ["bob", "cy"]),
        ({"address.city": None}, ["bob", "cy"]),
        ({"terms.net_days": 30}, ["bob", "cy"]),
        ({"standing": set(Standing)}, ["ann", "bob", "cy"]),
        ({"standing": "active", "vip": True}, []),
        ({"code": "7"}, []),
        ({"coins": 2**60}, []),
        ({"code": []}, []),
        ({"code": " 007"}, []),
        ({"tags": [[]]}, ["bob", "cy"]),
    ]:
        assert await names(cluster.client.agents(Member, where=where)) == expected, where


async def test_without_the_class_values_are_json(cluster):
    found = await anext(cluster.client.agents("member", fields=["standing", "card"]))
    assert found.fields == {"standing": "past due", "card": {"brand": "visa", "limit": "5.0"}}


@pytest.mark.parametrize("kind", [Member, "member"])
async def test_a_query_that_can_never_match_is_refused_with_the_choices(cluster, kind):
    for options, message in [
        ({"where": {"standng": "active"}}, "no field 'standng'; it has address, by_year, card"),
        ({"fields": ["address.town"]}, "it has city, lines"),
        ({"fields": ["code.x"]}, "is of type text"),
        ({"fields": "code"}, "give a list"),
        ({"fields": ["invoices"]}, "only `value` fields"),
        ({"where": {"standing": "late"}}, "one of 'active', 'past due'"),
        ({"where": {"owed": {"$gt": 0}}}, "no operator .gt"),
        ({"where": {"owed": lambda owed: owed > 0}}, "epoch export"),
        ({"where": {"vip": 1}}, "true or false"),
        ({"where": {"code": 7}}, "expected text"),
        ({"where": {"tags": "a"}}, "a whole set"),
        ({"where": {"tags": ["a", "b"]}}, r'Write it as \[\["a", "b"]]'),
        ({"where": {"tags": []}}, r"for an empty set, write \[\[]]"),
        ({"where": {"card": {"limt": 5}}}, "brand, limit"),
    ]:
        with pytest.raises(ConfigError, match=message):
            await names(cluster.client.agents(kind, **options))
    with pytest.raises(ConfigError, match="there are json-member, member"):
        await names(cluster.client.agents("membr"))


async def test_all_pages_show_the_moment_of_the_first(cluster, monkeypatch):
    monkeypatch.setattr(agent_search, "EXAMINED_MAX", 1)
    search = cluster.client.agents(Member, where={"vip": False}, fields=["owed"])
    first = await anext(search)
    await cluster.client.call("member/cy", Fill(special=True))
    await cluster.client.call("member/dan", Fill())
    await cluster.epoch()

    (second,) = [found async for found in search]
    assert second.name == "cy"
    assert second.fields == {"owed": 0}
    assert second.epoch == first.epoch
    assert await names(cluster.client.agents(Member, where={"vip": False})) == ["bob", "dan"]


async def test_an_epoch_that_is_removed_between_pages_ends_the_search_with_an_error(cluster, monkeypatch):
    monkeypatch.setattr(agent_search, "EXAMINED_MAX", 1)
    search = cluster.client.agents(Member)
    first = await anext(search)
    await cluster.epoch()
    cluster.store.delete(manifest_key(first.epoch))
    with pytest.raises(Refused, match="retention has removed") as refusal:
        await anext(search)
    assert refusal.value.code == "epoch-gone"


async def test_an_epoch_that_is_removed_within_a_page_ends_the_search_with_an_error(cluster, monkeypatch):
    def read_after_removal(store, refs):
        for key in [*cluster.store.list(PACKS_PREFIX), manifest_key(first.epoch)]:
            cluster.store.delete(key)
        return read_chunks(store, refs)

    first = await anext(cluster.client.agents(Member))
    monkeypatch.setattr(agent_search, "read_chunks", read_after_removal)
    with pytest.raises(Refused, match="retention has removed"):
        await names(cluster.client.agents(Member, where={"vip": False}, epoch=first.epoch, partial=True))


async def test_sleepers_are_found_without_being_loaded_and_forgotten_agents_are_not(cluster, monkeypatch):
    await cluster.epoch()
    await cluster.advance(60)
    await cluster.client.forget_agents("member/bob")
    created = []
    monkeypatch.setattr(Member, "__init__", lambda self, name: created.append(name) or Agent.__init__(self, name))

    assert await names(cluster.client.agents(Member, fields=["owed"])) == ["ann", "cy"]
    assert created == []
    await cluster.client.call("member/cy", Fill())
    assert created == ["cy"], "it was asleep"


async def test_an_agent_with_damaged_state_is_named_and_the_others_are_found(cluster):
    await cluster.epoch()
    await cluster.client.call("member/bob", Give())
    epoch = (await cluster.epoch()).number
    record = EpochReader.open(cluster.store, epoch).agent_snapshot("member/bob")
    (coins,) = (saved for saved in record.fields if saved.name == "coins")
    cluster.store.delete(pack_key(coins.segments[0][0].pack))

    with pytest.raises(Refused, match=r"1 of the agents .*member/bob: its state is damaged"):
        await names(cluster.client.agents(Member, fields=["coins"], epoch=epoch))
    search = cluster.client.agents(Member, fields=["coins"], epoch=epoch, partial=True)
    assert await names(search) == ["ann", "cy"]
    assert list(search.unreadable) == ["member/bob"]
    assert search.unreadable_count == 1
    # Its other fields rule it out, so the result is complete.
    assert await names(cluster.client.agents(Member, where={"coins": 1, "vip": True}, epoch=epoch)) == []


async def test_searches_can_run_side_by_side(cluster):
    results = await asyncio.gather(*(names(cluster.client.agents(Member)) for _ in range(5)))
    assert results == [["ann", "bob", "cy"]] * 5


async def test_after_a_crash_only_an_older_epoch_can_be_searched(cluster):
    await cluster.epoch()
    await cluster.crash("p1")
    with pytest.raises(Refused, match="p1 has crashed"):
        await names(cluster.client.agents(Member))
    assert await names(cluster.client.agents(Member, epoch="latest")) == ["ann", "bob", "cy"]


@workflow
async def onboarding(ctx: WorkflowContext) -> None:
    await ctx.receive(Fill)


def test_the_types_that_a_workflow_could_receive_leave_room_for_the_fields(monkeypatch):
    """Unrelated classes, as from a library, fill the catalog to different levels."""
    names = [random.Random(seed).randbytes(8).hex() for seed in range(1000)]
    for count in range(880, 1000, 30):
        unrelated = [(("/onboarding", name, 1), ()) for name in names[:count]]
        monkeypatch.setattr(catalog, "_received_shapes", lambda *_, shapes=unrelated: shapes)
        described = declared_states(catalog.encode_catalog([Member, onboarding]))
        assert described["member"] == declared_state(Member)
