"""After a crash, an operator decides once about each interrupted call, and each restarts once."""

import pytest

TALK = "tests.frameworks.programs.team_programs:tests.frameworks.programs.nested_doubt_programs:talk"


@pytest.mark.thorough(but=["langgraph-tool-fallback-False", "pydantic_ai-openai_agents-graph-True"])
@pytest.mark.parametrize("has_paid", [False, True])
@pytest.mark.parametrize(
    ("framework", "middle", "innermost"),
    [
        ("langgraph", "tool", "tool"),
        ("langgraph", "tool", "fallback"),
        ("pydantic_ai", "step", "step"),
        ("pydantic_ai", "openai_agents", "graph"),
        ("openai_agents", "pydantic_ai", "once"),
    ],
)
def test_no_call_needs_a_second_decision(rig, framework, middle, innermost, has_paid):
    program = TALK, framework, middle, innermost, has_paid
    rig.kill_at("pay", *program)
    reply, decisions = rig.run(*program)
    assert "did pay" in reply
    assert decisions == ["tool outer", "tool middle", "tool pay"]
    calls = rig.tool_calls()
    assert calls["outer"] == 2
    assert calls["middle"] == 2
    assert calls["pay"] == (0 if has_paid else 1)
