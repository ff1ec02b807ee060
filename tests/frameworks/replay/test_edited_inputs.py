"""Ordinary edits, and the next day, do not change which record a nested request or run gets."""

import pytest

PROGRAMS = "tests.frameworks.programs.team_programs:tests.frameworks.programs.edited_input_programs:"
WAYS = ["request", "graph", "pydantic_ai", "openai_agents"]


@pytest.mark.thorough(but=["request-added", "pydantic_ai-field"])
@pytest.mark.parametrize("edit", ["added", "hidden", "renamed", "changed", "field", "later"])
@pytest.mark.parametrize("how", WAYS)
def test_an_edit_and_its_rollback_need_no_operator(rig, how, edit):
    program = PROGRAMS + "paying", how
    rig.kill_at("tell", *program, "")
    calls = rig.model_calls() + rig.tool_calls()
    rig.kill_at("tell", *program, edit, edit in {"renamed", "changed"})
    assert rig.run(*program, "") == ""
    assert set(rig.model_calls() + rig.tool_calls() - calls) <= {"tell", "DO work() #1"}


@pytest.mark.thorough(but=["request"])
@pytest.mark.parametrize("how", WAYS)
def test_a_changed_due_date_or_tool_list_counts_as_a_different_call(rig, how):
    program = PROGRAMS + "paying", how
    rig.kill_at("tell", *program, "")
    for edit, is_deploy in (("due", False), ("renamed", False), ("other", True)):
        assert rig.run(*program, edit, is_deploy) == "diverged", edit


@pytest.mark.thorough(but=["added-1", "renamed-2"])
@pytest.mark.parametrize(("edit", "requests"), [("added", 1), ("hidden", 1), ("renamed", 2), ("other", 2)])
def test_a_recorded_http_request_keeps_its_answer_if_that_fits_its_new_tools(rig, edit, requests):
    assert rig.run(PROGRAMS + "own_loop", "", {}) == "asks about refund"
    assert rig.run(PROGRAMS + "own_loop", edit, {"refund": True}) == "did buy tea"
    assert len(rig.model.calls) == requests
    assert rig.tool_calls() == {"buy tea": 1}


def test_a_new_argument_of_a_once_tool_counts_only_if_it_is_not_at_its_default(rig):
    program = PROGRAMS + "with_arguments"
    assert rig.run(program, {}, {}) == "asks about refund"
    assert rig.run(program, {"count": 2}, {"refund": True}).startswith("held")
    assert rig.run(program, {"count": 1}, {"refund": True}) == "did buy 1 tea"
    assert rig.tool_calls() == {"buy 1 tea": 1}
