"""``cleancut check`` replays an open LangGraph turn, without a request or a tool call."""

import pytest

PROGRAMS = "tests.frameworks.programs.team_programs:tests.frameworks.programs.checked_programs:"


@pytest.mark.thorough(but=["subgraph"])
@pytest.mark.parametrize("shape", ["interrupt", "breakpoint", "middleware", "tool", "subgraph"])
def test_a_turn_that_waits_for_a_person_is_compatible(rig, shape):
    rig.run(PROGRAMS + "until_asked", shape)
    calls = rig.tool_calls() + rig.model_calls()
    code, output, node_calls = rig.run(PROGRAMS + "checked", shape)
    assert code is None, output
    assert node_calls == 0, output
    assert rig.tool_calls() + rig.model_calls() == calls


@pytest.mark.thorough
@pytest.mark.parametrize("request_number", [0, 1])
def test_a_turn_that_was_killed_in_a_request_is_compatible(rig, request_number):
    rig.kill_at(lambda label: label.endswith(f"#{request_number}"), PROGRAMS + "until_asked", "tool")
    code, output, _ = rig.run(PROGRAMS + "checked", "tool")
    assert code is None, output


def test_the_programs_own_node_is_replayed_only_on_request(rig):
    rig.run(PROGRAMS + "until_asked", "question")
    code, output, node_calls = rig.run(PROGRAMS + "checked", "question")
    assert code == "untried"
    assert node_calls == 0
    assert "--run-nodes" in output
    assert rig.run(PROGRAMS + "checked", "question", "a", "--run-nodes")[0] is None
    assert rig.run(PROGRAMS + "checked", "question", "b", "--run-nodes")[0] == "unfit"
    assert rig.tool_calls() == {"ticket a": 1}
