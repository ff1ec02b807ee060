"""`cleancut.openai_agents` with the real SDK, in processes that are killed."""

import pytest

from cleancut.adapters import UNKNOWN
from tests.frameworks.compare import cases, check

CHAT = "tests.frameworks.programs.openai_agents_programs:chat"
REPEAT = {"cut_off": "repeat"}
COMPARED = "tests.frameworks.programs.compared_openai_agents"


@pytest.mark.thorough(but=["tools_side_by_side", "agent_as_a_tool_with_an_approval"])
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", cases(COMPARED, {}))
def test_a_program_behaves_the_same_as_without_cleancut(request, name):
    check(request, COMPARED, name, CHAT.partition(":")[0], in_full={"mcp_server", "agent_as_a_tool_with_an_approval"})


@pytest.mark.thorough
def test_a_kill_in_any_call_duplicates_no_payment(rig):
    text = "DO buy(tea) buy(milk) | cart() ask_research(prices) | refund(tea)"
    [reply] = rig.run_with_kills(CHAT, [text], {"guarded": True}, REPEAT, {})
    assert reply.startswith("did buy tea, did buy milk, desk/ann has milk and tea, You said: prices")
    asked = {f"{text} #{n}": 1 for n in range(4)} | {"prices #0": 1, "check 1 #0": 1}
    assert rig.model_calls() == rig.model_calls("cut") == asked
    assert rig.tokens_read() == len(asked)
    assert rig.tool_calls() == rig.tool_calls("cut") == {"buy tea": 1, "buy milk": 1, "refund tea": 1}


@pytest.mark.thorough
def test_an_agent_as_a_tool_with_an_approval_survives_a_kill_in_each_call(rig):
    def script(call):
        if call.results[1:] or (call.results and "clerk" in call.tools):
            return ", ".join(call.results)
        if "clerk" in call.tools:
            return [("clerk", {"input": "work"})]
        return [("refund" if call.results else "buy", {"what": "tea"})]

    rig.model.script = script
    assert rig.run_with_kills(CHAT, ["go"], {"api": "chat"}, REPEAT, {"durability": "epoch"}) == [
        "did buy tea, did refund tea"
    ]
    assert rig.model_calls() == {"go #0": 1, "go #1": 1, "work #0": 1, "work #1": 1, "work #2": 1}
    assert rig.tool_calls() == {"buy tea": 1, "refund tea": 1}


def test_the_model_is_told_of_an_interrupted_tool(rig):
    program = CHAT, ["DO buy(tea) buy(milk)"], {}, {"cut_off": "tell"}, {}
    rig.kill_at("buy tea", *program)
    assert rig.run(*program)[0].startswith(f"{UNKNOWN}, did buy milk")
    assert rig.tool_calls() == {"buy milk": 1}


def test_a_deploy_in_the_middle_of_a_turn_changes_prompt_and_tools_and_repeats_nothing(rig):
    text = "DO cart() | buy(tea) | buy(milk)"
    rig.kill_at(f"{text} #2", CHAT, [text], {}, {}, {})
    [reply] = rig.run(CHAT, [text], {"prompt": "Be brief.", "tools": ["refund", "buy"]}, {}, {})
    assert reply.startswith("desk/ann has , did buy tea, did buy milk")
    assert rig.model_calls() == {f"{text} #{n}": 1 for n in range(4)}
    assert rig.tool_calls() == {"buy tea": 1, "buy milk": 1}
    assert rig.model.calls[-1].messages[0] == ("system", "Be brief.")


@pytest.mark.parametrize("settles", [True, False])
def test_a_tool_that_was_interrupted_is_in_doubt_until_it_is_settled_or_stopped(rig, settles):
    text = "DO buy(tea) | buy(milk)"
    rig.kill_at("buy milk", CHAT, [text], {}, {}, {})
    lines = rig.run("tests.frameworks.programs.openai_agents_programs:decide", text, settles)
    assert lines[:3] == [text, "did buy tea", "bought by hand" if settles else UNKNOWN]
    assert len(lines) == 3 + settles
    assert rig.tool_calls() == {"buy tea": 1}
    assert sum(rig.model_calls().values()) == 2 + settles
