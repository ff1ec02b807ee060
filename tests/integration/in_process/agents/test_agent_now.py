"""What the page asks of a participant: an agent as it is now, a search among sleepers, and the type of an answer."""

import datetime
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from cleancut import Agent, Context, Participant, handler, keyed, value
from participant.runtime.cluster.operators import agent_list
from participant.runtime.cluster.operators.live_agent import agent_now
from participant.runtime.offline.stored_agents import stored_agents
from participant.runtime.offline.stored_dead_letters import stored_letters
from participant.state.encoding.json_schema import json_schema
from participant.state.encoding.schema import Schema
from protocol.control.operator_requests import ListAgents, ReadAgent
from protocol.epochs import layers
from protocol.errors import Refused
from protocol.limits import SLEEPERS_FILED_AT
from protocol.offline.reader import EpochReader
from protocol.offline.state_pages import Page, PageReader
from tests.integration.in_process.sleep.sleeping_guests import crowd
from tests.support.waiting import until


@dataclass(frozen=True)
class Fill:
    count: int
    text: str = "x"


class Shelf(Agent, kind="guest"):
    plain = value(int, default=0)
    unset = value(list[int])
    no_items = value(list[str], default=[])
    no_keys = value(dict[str, int], default={})
    secret = value(str, default="", redact=lambda _: "hidden")
    long = value(list[dict[str, str]], default=[])
    record = value(Fill | None, default=None)
    by_text = keyed(str, Fill)
    by_pair = keyed(tuple[int, datetime.date], bytes)

    @handler
    def on_fill(self, ctx: Context, fill: Fill) -> None:
        self.plain = 2**60
        self.secret = "password"
        self.record = fill
        for number in range(fill.count):
            self.long.append({"text": fill.text})
            self.by_text[f"k{number}"] = Fill(number)
            self.by_pair[number, datetime.date(2026, 1, 1)] = b"\xff"


class Own(Agent, kind="own"):
    seen = 0

    def capture(self):
        return {"seen": self.seen}

    def restore(self, state):
        self.seen = state["seen"]

    @handler
    def on_fill(self, ctx: Context, fill: Fill) -> None:
        self.seen += fill.count


def now(host, agent, **page):
    return agent_now(host._running().roster.get(agent), ReadAgent(agent=agent, **page), 0)


async def test_an_agent_is_shown_now_as_an_epoch_shows_it_whatever_its_fields_are(tmp_path):
    pages = [{"limit": 100}, {"limit": 7, "offset": 1_995}]
    asked = [
        ("own/a", pages[0]),
        *(("guest/a", page) for page in (*pages, {"limit": 9, "field": "by_text", "key": "k7"})),
    ]
    async with Participant(Shelf("a"), Own("a"), folder=tmp_path, durability="epoch") as host:
        for agent in ("guest/a", "own/a"):
            await host.ingest(agent, Fill(2_000))
        await host.wait_idle()
        driver = host._running()
        shown = [await now(host, agent, **page) for agent, page in asked]
        with pytest.raises(Refused, match="no saved field 'nothing'"):
            await now(host, "guest/a", field="nothing")
    store = driver.waker._store
    manifest = EpochReader.open(store, driver.core.machine.newest_epoch).manifest
    for (agent, page), live in zip(asked, shown, strict=True):
        stored = PageReader(store, manifest, Page(**page)).state_page(agent)
        assert live == {key: stored[key] for key in live}
    assert shown[1]["fields"]["secret"] == "hidden"
    assert shown[1]["counts"]["long"] == 2_000


async def test_a_value_that_is_too_large_for_an_answer_is_left_out_and_the_others_are_shown(tmp_path):
    async with Participant(Shelf("a"), folder=tmp_path) as host:
        await host.call("guest/a", Fill(10, "x" * 300_000))
        fields = (await now(host, "guest/a"))["fields"]
    assert fields["long"]["left_out_bytes"] > 3_000_000
    assert len(fields["by_text"]) == 10


async def test_a_search_finds_agents_in_memory_and_in_files_and_wakes_none(tmp_path, monkeypatch):
    monkeypatch.setattr(agent_list, "_SEARCHED_AT_ONCE", 50)
    count = 2 * SLEEPERS_FILED_AT
    async with Participant(hosts=[Shelf], folder=tmp_path, idle_after=0.01) as host:
        await host.call("guest/A77", Fill(1))
        await until(lambda: host.statistics()["agents_asleep"])
        await crowd(host, "guest/A77", count)
        driver = host._running()
        found = []
        more = True
        while more:
            what = ListAgents(search="77", limit=7, after=found[-1] if found else "")
            page = await agent_list.list_agents(driver.core, driver.scheduler, driver.sleepers, what)
            found = found + [row["agent"] for row in page["agents"]]
            more = page["more"]
        assert found == sorted(f"guest/{name}" for name in ("A77", *range(count)) if "77" in str(name))
        with pytest.raises(Refused, match="is asleep"):
            await now(host, "guest/77")
        assert host.statistics()["agents_asleep"] == count + 1
        await host.forget_agent("guest/177")
        await host.leave(timeout=600)

    # The same from the folder, without a record of those that are not shown.
    decoded = []
    decode = layers._record.decode
    monkeypatch.setattr(layers, "_record", SimpleNamespace(decode=lambda data: decoded.append(1) or decode(data)))
    where = {"epoch": driver.core.machine.newest_epoch, "incarnation": 1}
    page = stored_agents(tmp_path, driver.waker._store, ListAgents(search="77", limit=7), **where)
    assert [row["agent"] for row in page.rows] == [agent_id for agent_id in found if agent_id != "guest/177"][:7]
    assert stored_letters(tmp_path, driver.waker._store, agent="", before="", limit=1, **where)["dead_letters"] == []
    assert page.more
    assert len(decoded) < 50


def test_a_type_has_a_json_schema_also_with_models_inside_or_else_none():
    import pydantic

    class Line(pydantic.BaseModel):
        count: int

    class Basket(pydantic.BaseModel):
        lines: list[Line]

    @dataclass
    class Other:
        name: str

    found = json_schema(Schema(list[Basket]))
    assert found["items"]["properties"]["lines"]["items"] == {"$ref": "#/$defs/Line"}
    assert found["$defs"]["Line"]["required"] == ["count"]
    assert json_schema(Schema(Fill | Other)) is None
