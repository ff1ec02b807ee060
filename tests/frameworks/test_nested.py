"""A kill in a tool that runs an agent of any framework, and also pays by itself."""

import pytest

TALK = "tests.frameworks.team_programs:tests.frameworks.nested_programs:talk"
FRAMEWORKS = ("langgraph", "pydantic_ai", "openai_agents")
ONE_OF_EACH = ["langgraph-pydantic_ai", "pydantic_ai-openai_agents", "openai_agents-langgraph", "langgraph-model"]
PAIRS = [(outer, inner) for outer in FRAMEWORKS for inner in (*FRAMEWORKS, "model")]
# The SDK's turn stays in memory while it waits inside a tool.
STOPS = [*((each, "loaded") for each in FRAMEWORKS), ("langgraph", "asleep"), ("pydantic_ai", "asleep")]


@pytest.mark.thorough(but=ONE_OF_EACH)
@pytest.mark.parametrize(("outer", "inner"), PAIRS)
def test_the_run_goes_on_and_a_payment_after_it_is_in_doubt(rig, outer, inner):
    talk, buys = (TALK, outer, inner, "pays_last"), inner != "model"
    rig.kill_at(f"DO buy(tea) #{int(buys)}", *talk)
    rig.kill_at("pay", *talk)
    assert "may have acted by itself (`act` in line" in rig.run(*talk)
    assert (rig.tool_calls(), set(rig.model_calls().values())) == ({"buy tea": 1} if buys else {}, {1})


@pytest.mark.thorough(but=["pydantic_ai"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_payment_before_the_run_is_not_made_again(rig, framework):
    rig.kill_at("DO buy(tea) #0", TALK, framework, framework, "pays_first")
    assert "may have acted by itself" in rig.run(TALK, framework, framework, "pays_first")
    assert rig.tool_calls() == {"pay": 1}


@pytest.mark.thorough(but=[f"{each}-loaded" for each in FRAMEWORKS])
@pytest.mark.parametrize(("framework", "how"), STOPS)
def test_a_stop_of_a_turn_that_does_not_run_keeps_a_sub_agent_s_payment(rig, framework, how):
    lines, questions = rig.run(TALK.replace(":talk", ":stopped"), framework, framework, how)
    assert "did buy tea" in lines[-1]
    assert (questions, rig.tool_calls(), rig.model_calls().total()) == (0, {"buy tea": 1}, 3)
