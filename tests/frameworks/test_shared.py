"""What all adapters share, and the stand-in model, with the real clients."""

import pytest

from cleancut.adapters import UNKNOWN

CHAT = "tests.frameworks.shared_programs:chat"


def test_killed_in_each_call_a_turn_pays_for_each_once(rig):
    text = "DO buy(tea) buy(milk) | ask_research(prices)"
    reply = rig.under_fire(CHAT, text, {"buy": "repeat"})
    assert reply.startswith("did buy tea, did buy milk, You said: prices")
    assert rig.model_calls() == rig.model_calls("cut") == {f"{text} #{n}": 1 for n in range(3)} | {"prices #0": 1}
    assert rig.tool_calls() == rig.tool_calls("cut") == {"buy tea": 1, "buy milk": 1}


def test_the_model_is_told_of_a_tool_that_was_cut_off(rig):
    rig.kill_at("buy tea", CHAT, "DO buy(tea) buy(milk)", "tell")
    assert rig.run(CHAT, "DO buy(tea) buy(milk)", "tell").startswith(f"{UNKNOWN}, did buy milk")
    assert rig.tool_calls() == {"buy milk": 1}


@pytest.mark.parametrize("stream", [False, True])
def test_the_real_clients_read_the_stand_in_in_all_formats(rig, stream):
    from anthropic import Anthropic
    from openai import OpenAI

    rig.model.script = lambda call: [f"You said {call.said}", ("buy", {"what": "tea"}), ("pay", {})]
    said = [{"role": "user", "content": "hello"}]

    def ask(api, whole, final, **given):
        if not stream:
            return whole(model="m", **given)
        with api.stream(model="m", **given) as events:
            return getattr(events, f"get_final_{final}")()

    with OpenAI() as openai, Anthropic() as anthropic:
        chat = ask(openai.chat.completions, openai.chat.completions.create, "completion", messages=said)
        response = ask(openai.responses, openai.responses.create, "response", input=said)
        message = ask(anthropic.messages, anthropic.messages.create, "message", messages=said, max_tokens=9)
    chat = chat.choices[0].message
    assert chat.content == response.output_text == message.content[0].text == "You said hello"
    calls = [("buy", '{"what": "tea"}'), ("pay", "{}")]
    assert [(each.function.name, each.function.arguments) for each in chat.tool_calls] == calls
    assert [(each.name, each.arguments) for each in response.output[1:]] == calls
    assert [(each.name, each.input) for each in message.content[1:]] == [("buy", {"what": "tea"}), ("pay", {})]
    assert rig.model_calls() == {"hello #0": 3}
