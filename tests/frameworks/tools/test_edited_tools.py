"""A recorded tool call keeps its outcome, whatever a deploy or its rollback does to the tool."""

import pytest

from tests.frameworks.rig import follow_plan

PROGRAMS = "tests.frameworks.programs.team_programs:tests.frameworks.programs.edited_programs:"
TALK = PROGRAMS + "talk"
WITH_APPROVALS = ["pydantic_ai", "openai_agents"]
FRAMEWORKS = ["langgraph", *WITH_APPROVALS]
PLANS = {"before": "DO ticket(a) | refund(a)", "beside": "DO ticket(a) refund(a)"}
EDITS = [(framework, edit) for framework in FRAMEWORKS for edit in ("renamed", "removed", "argument")]
EDITS += [(framework, edit) for framework in WITH_APPROVALS for edit in ("hidden", "approval")]
WAITS = "asks about refund"
APPROVED = {"refund": True}


@pytest.mark.thorough(but=["langgraph-renamed-beside", "pydantic_ai-argument-before", "openai_agents-renamed-beside"])
@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize(("framework", "edit"), EDITS)
def test_a_finished_call_keeps_its_result(rig, framework, edit, plan):
    program = TALK, framework, PLANS[plan]
    assert rig.run(*program, "", {}) == WAITS
    assert "did refund a" in rig.run(*program, edit, APPROVED)
    assert "did ticket a" in str(rig.model.calls[-1].body)
    assert rig.tool_calls() == {"ticket a": 1, "refund a": 1}
    assert set(rig.model_calls().values()) == {1}


@pytest.mark.thorough(but=["pydantic_ai"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_rollback_keeps_the_results_of_both_versions(rig, framework):
    program = TALK, framework, "DO ticket(a) | open_ticket(b) refund(a)"
    rig.kill_at(f"{program[2]} #1", *program, "", {})
    assert rig.run(*program, "renamed", {}) == WAITS
    assert "did ticket b" in rig.run(*program, "", APPROVED)
    assert rig.tool_calls() == {"ticket a": 1, "ticket b": 1, "refund a": 1}


@pytest.mark.thorough(but=["pydantic_ai-renamed", "openai_agents-"])
@pytest.mark.parametrize("edit", ["", "renamed"])
@pytest.mark.parametrize("framework", WITH_APPROVALS)
def test_a_refused_call_stays_refused_when_its_tool_needs_no_approval_any_more(rig, framework, edit):
    program = TALK, framework, PLANS["before"]
    assert rig.run(*program, "approval", {"ticket": False}) == WAITS
    assert "did refund a" in rig.run(*program, edit, APPROVED)
    assert rig.tool_calls() == {"refund a": 1}


@pytest.mark.thorough
@pytest.mark.parametrize("edit", ["", "renamed"])
@pytest.mark.parametrize("framework", WITH_APPROVALS)
def test_an_approved_call_keeps_its_result(rig, framework, edit):
    program = TALK, framework, PLANS["before"]
    assert rig.run(*program, "approval", {"ticket": True}) == WAITS
    assert "did refund a" in rig.run(*program, edit, APPROVED)
    assert rig.tool_calls() == {"ticket a": 1, "refund a": 1}


@pytest.mark.parametrize("first_version", ["removed", "argument"])
def test_a_call_that_was_invalid_does_not_run_once_it_is_valid(rig, first_version):
    program = TALK, "pydantic_ai", PLANS["before"]
    assert rig.run(*program, first_version, {}) == WAITS
    assert "did refund a" in rig.run(*program, "", APPROVED)
    assert rig.tool_calls() == {"refund a": 1}


@pytest.mark.thorough(but=["langgraph-renamed"])
@pytest.mark.parametrize("edit", ["renamed", "argument"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_interrupted_call_stays_in_doubt(rig, framework, edit):
    program = TALK, framework, PLANS["before"]
    rig.kill_at("ticket a", *program, "", {})
    assert rig.run(*program, edit, APPROVED).startswith("in-doubt")
    assert len(rig.model.calls) == 1


@pytest.mark.thorough(but=["handoff-hidden", "as_tool-renamed"])
@pytest.mark.parametrize("edit", ["renamed", "hidden"])
@pytest.mark.parametrize("route", ["handoff", "as_tool"])
def test_a_finished_call_of_another_agent_is_replayed(rig, route, edit):
    def script(call):
        return [("ticket", {"what": "a"})] if (call.said, call.round) == ("a", 0) else follow_plan(call)

    rig.model.script = script
    program = TALK, f"openai_agents {route}", PLANS["before"]
    assert rig.run(*program, "", {}) == WAITS
    assert "did refund a" in rig.run(*program, edit, APPROVED)
    assert set((rig.tool_calls() + rig.model_calls()).values()) == {1}
