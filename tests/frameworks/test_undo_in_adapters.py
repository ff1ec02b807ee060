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


@pytest.mark.thorough(but=["langgraph"])
@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai", "openai_agents"])
def test_answering_again_in_a_new_process_reuses_the_result_of_a_tool(rig, framework):
    rig.model.script = lambda call: call.results[0] if call.results else [("refund", {"order": 7})]
    for _ in range(2):
        reply, refunds, previewed = rig.run("tests.frameworks.undo_programs:refund_again", framework)
        assert (reply, refunds) == ("receipt-41", ["7"])
        assert [name for name in previewed if not name.startswith("model")] == ["tool refund"]
    call_ids = set(re.findall(r"call_[0-9a-f]{16}", str(rig.model.calls[-1].body)))
    assert len(call_ids) == 1, "the reused result answers the new call"
