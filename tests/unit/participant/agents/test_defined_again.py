"""A notebook runs the cell with a class again, while an agent still has the earlier one."""

import sys
import types

import pytest

from participant import Participant
from participant.agents.messages import MessageRegistry
from participant.state.encoding.schema import Schema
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


def test_an_agent_that_starts_with_the_earlier_class_is_warned_of(run_cell, caplog):
    old, _ = run_cell()
    run_cell()
    MessageRegistry([old])
    assert "notebook.Order was defined again" in caplog.text


def test_agents_with_both_classes_are_refused_with_the_way_out(run_cell):
    with pytest.raises(
        ConfigError, match=r"two definitions of notebook\.Order .* define all agents that handle it again"
    ):
        MessageRegistry([run_cell()[0], run_cell()[0]])


def test_state_of_the_new_class_is_refused_with_the_way_out(run_cell):
    (old, _), (new, _) = run_cell(), run_cell()
    with pytest.raises(Unsavable, match="its class was defined again"):
        Schema(list[old]).encode([new("a")], "a/b", "orders")


AGENT_CELL = """
from participant import Agent
class Shop(Agent):
    pass
"""


@pytest.mark.parametrize("on_demand", [False, True])
async def test_an_agent_that_runs_or_starts_with_the_code_of_an_earlier_class_is_warned_of(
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
