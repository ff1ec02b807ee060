"""After an undo the model gets the conversation as it was."""

import re

import pytest


@pytest.mark.thorough(but=["langgraph"])
@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai", "openai_agents"])
def test_a_message_is_edited_and_answered_again(rig, framework):
    preview, said = rig.run("tests.frameworks.undo_programs:edit", framework)
    asked = ["".join(dict.fromkeys(re.findall(r"word(\d)", str(call.body)))) for call in rig.model.calls]
    assert asked == ["1", "12", "13", "13", "134", "135"]
    assert said == ["word1", "word3", "word4"]
    assert '"text":"word2"' in preview
