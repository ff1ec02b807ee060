"""After an undo the model gets the conversation as it was."""

import json
import re

import pytest

from tests.support.prerequisites import program
from tests.support.waiting import block_until


@pytest.mark.thorough(but=["langgraph"])
@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai", "openai_agents"])
def test_a_message_is_edited_and_answered_again(rig, framework):
    preview, said = rig.run("tests.frameworks.programs.undo_programs:edit", framework)
    asked = ["".join(dict.fromkeys(re.findall(r"word(\d)", str(call.body)))) for call in rig.model.calls]
    assert asked == ["1", "12", "13", "13", "134", "135"]
    assert said == ["word1", "word3", "word4"]
    assert '"text":"word2"' in preview


@pytest.mark.thorough(but=["langgraph"])
@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai", "openai_agents"])
def test_answering_again_in_a_new_process_reuses_the_result_of_a_tool(rig, framework):
    rig.model.script = lambda call: call.results[0] if call.results else [("refund", {"order": 7})]
    for _ in range(2):
        reply, refunds, previewed = rig.run("tests.frameworks.programs.undo_programs:refund_again", framework)
        assert reply == "receipt-41"
        assert refunds == ["7"]
        assert [name for name in previewed if not name.startswith("model")] == ["tool refund"]
    call_ids = set(re.findall(r"call_[0-9a-f]{16}", str(rig.model.calls[-1].body)))
    assert len(call_ids) == 1, "the reused result answers the new call"


def make_the_listed_calls(call):
    calls = json.loads(call.said)
    return [tuple(calls[call.round])] if call.round < len(calls) else json.dumps(call.results)


@pytest.mark.thorough(but=["openai_agents"])
@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai", "openai_agents"])
def test_edited_message_runs_the_tests_again_but_not_the_payment(rig, framework):
    rig.model.script = make_the_listed_calls
    results = rig.run("tests.frameworks.programs.editing_programs:break_the_code", framework)
    assert [[*reply] for reply in results] == [["good\n", "receipt 1"], ["broken\n", "receipt 1"]]


@pytest.mark.timeout(900)
@pytest.mark.thorough
@pytest.mark.parametrize(("count", "shared"), [(4, True), (20, True), (20, False)])
def test_edited_and_regenerated_messages_of_a_deepagents_coder_match_a_plain_shell(rig, count, shared):
    program("git")
    rig.model.script = make_the_listed_calls
    process = rig.start("tests.frameworks.programs.editing_programs:edit_messages", count, shared)
    block_until(process.ended, "all messages are edited", seconds=800)
    assert process.result() == [*range(count)]
