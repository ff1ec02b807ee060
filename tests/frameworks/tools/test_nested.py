"""A kill in a tool, a node or a custom model that runs an agent of any framework."""

from itertools import product

import pytest

TALK = "tests.frameworks.programs.team_programs:tests.frameworks.programs.nested_programs:talk"
FRAMEWORKS = ("langgraph", "pydantic_ai", "openai_agents")
PAIRS = [(outer, inner) for outer in FRAMEWORKS for inner in (*FRAMEWORKS, "model")]
# The SDK's turn stays in memory while it waits inside a tool.
STOPS = [
    *((framework_name, "loaded") for framework_name in FRAMEWORKS),
    ("langgraph", "repeatable"),
    ("pydantic_ai", "repeatable"),
]


@pytest.mark.thorough(but=["langgraph-pydantic_ai"])
@pytest.mark.parametrize(("outer", "inner"), PAIRS)
def test_the_run_continues_and_a_payment_after_it_is_in_doubt(rig, outer, inner):
    talk = (TALK, outer, inner, "pays_last")
    buys = inner != "model"
    rig.kill_at(f"DO buy(tea) #{int(buys)}", *talk)
    rig.kill_at("pay", *talk)
    assert "may have acted by itself (`act` in line" in rig.run(*talk)
    assert rig.tool_calls() == ({"buy tea": 1} if buys else {})
    assert set(rig.model_calls().values()) == {1}


@pytest.mark.thorough(but=["pydantic_ai"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_payment_before_the_run_is_not_repeated(rig, framework):
    rig.kill_at("DO buy(tea) #0", TALK, framework, framework, "pays_first")
    assert "may have acted by itself" in rig.run(TALK, framework, framework, "pays_first")
    assert rig.tool_calls() == {"pay": 1}


@pytest.mark.thorough(but=["pydantic_ai-loaded"])
@pytest.mark.parametrize(("framework", "how"), STOPS)
def test_a_stop_of_a_turn_that_does_not_run_keeps_a_sub_agents_payment(rig, framework, how):
    lines, questions = rig.run(TALK.replace(":talk", ":stopped"), framework, framework, how)
    assert "did buy tea" in lines[-1]
    assert questions == 0
    assert rig.tool_calls() == {"buy tea": 1}
    assert rig.model_calls().total() == 3


@pytest.mark.thorough(but=["node-pydantic_ai", "openai_agents-langgraph"])
@pytest.mark.parametrize(
    ("place", "inner"), [*product(("node", "sync_node"), FRAMEWORKS[1:]), *product(FRAMEWORKS, FRAMEWORKS)]
)
def test_a_run_in_a_node_or_a_custom_model_pays_once(rig, place, inner):
    program = TALK.replace(":talk", ":outside_tools"), place, inner
    rig.kill_at("DO buy(tea) #1", *program)
    reply, roles = rig.run(*program)
    assert "did buy tea" in reply
    assert rig.tool_calls() == {"buy tea": 1}
    assert list(rig.model_calls().values()) == [1, 1]
    assert roles == (["user", "call", "result", "assistant"] if "node" in place else ["user", "assistant"])
