"""Graphs in real processes that are killed in the middle of calls."""

import pytest

from cleancut.adapters import UNKNOWN
from tests.frameworks.compare import cases, check

PROGRAMS = "tests.frameworks.programs.langgraph_programs"
COMPARED = "tests.frameworks.programs.compared_langgraph"
IN_FULL = {
    "deep_default_back_end",
    "deep_approval_in_a_sub_agent",
}


@pytest.mark.thorough(but=["deep_default_back_end", "human_in_the_loop", "tool_retry"])
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", cases(COMPARED, {}))
def test_a_program_behaves_the_same_as_without_cleancut(request, name):
    check(request, COMPARED, name, PROGRAMS, in_full=IN_FULL)


def test_every_langchain_middleware_is_covered(rig):
    assert rig.ask(f"{PROGRAMS}:{COMPARED}:middleware_without_a_program") == []


@pytest.mark.thorough
def test_a_kill_in_any_call_repeats_only_that_call(rig):
    text = "DO buy(tea) pay(ann)"
    notes, lines = rig.run_with_kills(f"{PROGRAMS}:shop", text, "turn")
    asked = ["read news #0", "draft #0", "check #0", f"{text} #0", f"{text} #1"]
    assert rig.model_calls("cut") == dict.fromkeys(asked, 1)
    # The draft's prompt has a random id, so it is a new request when its node runs again.
    assert rig.model_calls() == dict.fromkeys(asked, 1) | {"draft #0": 2}
    assert rig.tokens_read() == len(asked) + 1
    assert rig.tool_calls() == rig.tool_calls("cut") == {"read prices": 1, "buy tea": 1, "pay ann": 1}
    told = ["You said: read news", "did read prices", "You said: draft", "You said: check", "approved: True"]
    assert [note.partition(" [")[0] for note in notes] == told
    assert [line["role"] for line in lines] == ["user", "call", "call", "result", "result", "assistant"]
    assert lines[-1]["text"].startswith("did buy tea, did pay ann")


def test_with_durability_epoch_the_supersteps_since_the_epoch_make_no_call_again(rig):
    text = "DO buy(tea) | pay(ann)"
    rig.kill_at("pay ann", f"{PROGRAMS}:shop", text, "epoch")
    rig.run(f"{PROGRAMS}:shop", text, "epoch")
    assert set(rig.model_calls().values()) == {1}
    assert rig.tool_calls() == {"read prices": 1, "buy tea": 1, "pay ann": 1}


def test_finished_tasks_of_the_functional_api_do_not_run_again(rig):
    rig.kill_at("b", f"{PROGRAMS}:functional")
    rig.kill_at("last", f"{PROGRAMS}:functional")
    assert rig.run(f"{PROGRAMS}:functional") == ["did a", "did b", True, "did last"]
    assert rig.tool_calls() == {"a": 1, "b": 1, "last": 1}


@pytest.mark.parametrize(("cut_off", "result"), [("tell", UNKNOWN), ("repeat", "did buy tea")])
def test_a_deploy_with_another_prompt_and_other_tools_continues_with_the_turn(rig, cut_off, result):
    text = "DO buy(tea) buy(milk)"
    rig.kill_at("buy tea", f"{PROGRAMS}:desk", text, "Be brief.", ["buy"], cut_off)
    assert rig.run(f"{PROGRAMS}:desk", text, "Be kind.", ["pay", "buy"], cut_off).startswith(f"{result}, did buy milk")
    assert rig.model_calls() == {f"{text} #0": 1, f"{text} #1": 1}
    assert rig.tool_calls() == {"buy milk": 1} | ({"buy tea": 1} if cut_off == "repeat" else {})


def test_a_plain_clients_requests_and_the_tools_of_one_tool_node_are_steps_of_their_own(rig):
    text = "DO buy(tea) buy(milk)"
    rig.kill_at(f"{text} #0", f"{PROGRAMS}:by_hand", text)
    rig.kill_at("buy milk", f"{PROGRAMS}:by_hand", text)
    assert rig.run(f"{PROGRAMS}:by_hand", text) == "did buy milk"
    assert rig.model_calls() == {"one #0": 1, "two #0": 1, f"{text} #0": 1}
    assert rig.tool_calls() == {"buy tea": 1, "buy milk": 1}
