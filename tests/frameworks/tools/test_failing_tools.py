"""A tool that may not be repeated raises an error that its framework does not give to the model."""

import pytest


@pytest.mark.thorough(but=["langgraph"])
@pytest.mark.parametrize("framework", ["langgraph", "pydantic-ai", "openai-agents"])
def test_the_caller_gets_the_error_and_the_conversation_continues_with_what_was_done(rig, framework):
    first, second, calls, parked, listed = rig.run(
        "tests.frameworks.programs.failing_programs:talk", framework, "DO buy(tea) | pay(5)"
    )
    assert first == ["pay", "tool pay has failed with KeyError: 'receipt'"]
    assert second.startswith("You said: Hello?")
    assert calls == ["buy", "pay"]
    assert parked == 0
    assert rig.tool_calls() == {"buy tea": 1, "pay 5": 1}
    assert listed, "the tool may have acted, so its step stays where people look"
    results = [text for role, text in rig.model.calls[-1].messages if role == "tool"]
    assert results[0] == "did buy tea", "a model refuses a call that has no result"
    assert len(results) == 2, "a model refuses a call that has no result"
