"""A notebook runs the cell with a class again, while an agent still has the earlier one."""

import sys
import types

import pytest

from participant import Participant
from participant.agents.messaging.messages import MessageRegistry
from participant.state.encoding.schema import Schema
from participant.testing import Cluster
from protocol.errors import ConfigError, Unsavable

CELL = """
from dataclasses import dataclass
@dataclass
class Order:
    id: str
@dataclass
class Urgent(Order):
    pass
"""


@pytest.fixture
def run_cell(monkeypatch):
    notebook = types.ModuleType("notebook")
    monkeypatch.setitem(sys.modules, "notebook", notebook)

    def run():
        exec(CELL, vars(notebook))
        return notebook.Order, notebook.Urgent

    return run


def test_a_message_of_the_new_class_arrives_as_the_earlier_one_with_a_warning(run_cell, caplog):
    earlier = run_cell()
    registry = MessageRegistry(earlier)
    assert not caplog.text
    for old, new in zip(earlier, run_cell(), strict=True):
        assert registry.decode(*registry.encode(new("a"))) == old("a")
        assert f"notebook.{new.__name__} was defined again" in caplog.text


def test_an_agent_that_starts_with_the_earlier_class_causes_a_warning(run_cell, caplog):
    old, _ = run_cell()
    run_cell()
    MessageRegistry([old])
    assert "notebook.Order was defined again" in caplog.text


def test_agents_with_both_classes_are_refused_with_the_remedy(run_cell):
    with pytest.raises(
        ConfigError, match=r"two definitions of notebook\.Order .* define all agents that handle it again"
    ):
        MessageRegistry([run_cell()[0], run_cell()[0]])


def test_state_of_the_new_class_is_refused_with_the_remedy(run_cell):
    (old, _) = run_cell()
    (new, _) = run_cell()
    with pytest.raises(Unsavable, match="its class was defined again"):
        Schema(list[old]).encode([new("a")], "a/b", "orders")


AGENT_CELL = """
from participant import Agent
class Shop(Agent):
    pass
"""


@pytest.mark.parametrize("on_demand", [False, True])
async def test_an_agent_that_runs_or_starts_with_the_code_of_an_earlier_class_causes_a_warning(
    on_demand, run_cell, tmp_path, caplog
):
    notebook = vars(sys.modules["notebook"])

    def participant():
        shop = notebook["Shop"]
        return Participant(hosts=[shop], folder=tmp_path) if on_demand else Participant(shop("a"), folder=tmp_path)

    for _ in range(2):
        exec(AGENT_CELL, notebook)
        async with participant():
            pass
    assert "defined again" not in caplog.text
    later = participant()
    async with participant():
        exec(AGENT_CELL, notebook)
    assert "notebook.Shop was defined again, as in a notebook, while a participant runs" in caplog.text
    async with later:
        assert "this participant has the earlier class" in caplog.text


REQUEST_CELL = """
from dataclasses import dataclass
from participant import Agent, Rejected, handler
@dataclass
class Buy:
    wants: str
"""
ANSWER_CELL = """
@dataclass
class Receipt:
    cents: int
    {field}
class Papers:
    @dataclass
    class Bill:
        receipt: Receipt
class SoldOut(Rejected):
    pass
"""
SHOP_CELL = """
class Till(Agent, kind="notebook-till"):
    @handler
    def on_buy(self, ctx, buy: Buy) -> Receipt | Papers.Bill | list[Receipt]:
        ctx.stream(Receipt(1))
        if buy.wants == "error":
            raise SoldOut("no", receipt=Receipt(2))
        return eval(buy.wants)
class Buyer(Agent, kind="notebook-buyer"):
    @handler
    async def on_buy(self, ctx, buy: Buy) -> bool:
        return await ctx.call("notebook-till/a", buy) == eval(buy.wants)
"""


async def test_an_answer_has_its_class_as_the_notebook_has_last_defined_it(run_cell):
    async def check(*kinds):
        for wants in kinds:
            stream = cluster.stream("notebook-till/a", notebook.Buy(wants))
            assert [item async for item in stream] == [notebook.Receipt(1)]
            assert stream.reply == eval(wants, vars(notebook))
            assert await cluster.call("notebook-buyer/a", notebook.Buy(wants))
        with pytest.raises(notebook.SoldOut) as raised:
            await cluster.call("notebook-buyer/a", notebook.Buy("error"))
        assert raised.value.receipt == notebook.Receipt(2)

    notebook = sys.modules["notebook"]
    exec(REQUEST_CELL, vars(notebook))
    for field in ("", "tax: int = 95"):
        exec(ANSWER_CELL.format(field=field) + SHOP_CELL, vars(notebook))
        async with Cluster([notebook.Till("a"), notebook.Buyer("a")]) as cluster:
            await check("Receipt(5)", "Papers.Bill(Receipt(5))", "[Receipt(5)]")
            exec(ANSWER_CELL.format(field="tip: int = 1"), vars(notebook))  # while the agents run
            await check("Receipt(5)", "Papers.Bill(Receipt(5))")
