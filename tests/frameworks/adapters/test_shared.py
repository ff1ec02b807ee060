"""What all adapters share, in processes that are killed."""

from cleancut.adapters import UNKNOWN

CHAT = "tests.frameworks.programs.shared_programs:chat"


def test_a_kill_in_any_call_duplicates_no_payment(rig):
    text = "DO buy(tea) buy(milk) | ask_research(prices)"
    reply = rig.run_with_kills(CHAT, text, {"buy": "repeat"})
    assert reply.startswith("did buy tea, did buy milk, You said: prices")
    assert rig.model_calls() == rig.model_calls("cut") == {f"{text} #{n}": 1 for n in range(3)} | {"prices #0": 1}
    assert rig.tool_calls() == rig.tool_calls("cut") == {"buy tea": 1, "buy milk": 1}


def test_the_model_is_told_of_an_interrupted_tool(rig):
    rig.kill_at("buy tea", CHAT, "DO buy(tea) buy(milk)", "tell")
    assert rig.run(CHAT, "DO buy(tea) buy(milk)", "tell").startswith(f"{UNKNOWN}, did buy milk")
    assert rig.tool_calls() == {"buy milk": 1}
