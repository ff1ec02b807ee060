"""`cleancut.pydantic_ai` with the real package, in processes that are killed in the middle of calls."""

import re

import pytest

from cleancut.adapters import NOT_MADE, UNKNOWN
from tests.frameworks.compare import cases, check
from tests.support.waiting import block_until

P = "tests.frameworks.programs.pydantic_ai_programs:"
COMPARED = "tests.frameworks.programs.compared_pydantic_ai"


@pytest.mark.thorough(but=["tools_side_by_side", "delegation", "history_processor_with_a_summary"])
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", cases(COMPARED, {}))
def test_a_program_behaves_the_same_as_without_cleancut(request, name):
    check(request, COMPARED, name, P[:-1], in_full={"tools_side_by_side", "delegation"})


def rounds(text, count):
    return {f"{text} #{n}": 1 for n in range(count)}


@pytest.mark.thorough
def test_pydantic_ais_suite_for_durable_engines_passes_whole(rig):
    process = rig.start(P + "conformance")
    block_until(process.ended, "the suite ends", 110)
    outcomes = process.result()
    assert set(outcomes) == {"passed"}, process.output
    assert len(outcomes) >= 15, process.output


@pytest.mark.thorough
def test_a_kill_in_any_call_duplicates_no_payment(rig):
    text = "DO buy(tea) buy(gin) shelf_look(a) ann_look(b) | pay(5) refund(milk) ask_research(prices)"
    reply, lines = rig.run_with_kills(P + "chat", text)
    assert rig.model_calls() == rig.model_calls("cut") == rounds(text, 3) | {"prices #0": 1}
    done = dict.fromkeys(["buy tea for ann", "look a", "look b", "pay 5", "refund milk"], 1)
    assert rig.tool_calls() == rig.tool_calls("cut") == done
    assert all(f"did {action}" in reply for action in done)
    assert "we have no gin" in reply
    assert "You said: prices" in reply
    assert [role for role, *_ in lines] == [
        "user",
        *["call"] * 4,
        *["result"] * 4,
        *["call"] * 3,
        *["result"] * 3,
        "assistant",
    ]


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
def test_an_agent_inside_a_tool_takes_steps_of_its_own(rig, durability):
    program = P + "chat", "DO review(tea)", "repeat", durability
    rig.kill_at("file the review", *program)
    assert "You said: review tea" in rig.run(*program)[0]
    assert rig.model_calls() == rounds("DO review(tea)", 2) | {"review tea #0": 1}


def test_an_agent_inside_a_tool_needs_no_setting_and_its_usage_survives_a_crash(rig):
    text = "DO delegate(5) | used()"
    rig.kill_at("clerk DO pay(5) #1", P + "chat", text, None)
    rig.kill_at(f"{text} #1", P + "chat", text, None)
    reply, lines = rig.run(P + "chat", text, None)
    assert re.match(r"did pay 5 \S+, 4 requests, 2 calls", reply)
    assert rig.model_calls() == rounds(text, 3) | rounds("clerk DO pay(5)", 2)
    assert rig.tool_calls() == {"pay 5": 1}
    assert [tool for role, tool, _ in lines if role == "call"] == ["delegate", "used"]


@pytest.mark.thorough
def test_an_agent_in_a_history_processor_is_recorded_and_a_change_in_place_is_kept(rig):
    rig.kill_at("two #0", P + "summarising", ["one", "two"])
    rig.run(P + "summarising", ["one", "two"])
    assert rig.run(P + "summarising", ["three"]) == ["one", "two", "three"]
    assert rig.model_calls()["sum up #0"] == 1
    assert rig.model.calls[-1].messages[0][1].startswith("You said: sum up")


def test_what_tools_change_in_deps_survives_a_crash_and_the_message(rig):
    texts = ["DO buy(tea)", "DO buy(milk) | wrap_all()"]
    rig.kill_at(f"{texts[1]} #1", P + "answers", texts)
    assert "did wrap tea and milk" in rig.run(P + "answers", texts)[0][1]


@pytest.mark.parametrize("blocking", [False, True])
def test_an_agent_runs_in_a_custom_handler(rig, blocking):
    text = "DO buy(tea) pay(5) weigh(tea)"
    rig.kill_at(f"{text} #1", P + "own_handler", text, blocking)
    assert "did pay 5" in rig.run(P + "own_handler", text, blocking)
    assert rig.model_calls() == rounds(text, 2)
    assert rig.tool_calls() == {"buy tea for ann": 1, "pay 5": 1}


def test_outside_of_turns_the_capability_does_nothing(rig):
    assert rig.run(P + "outside_of_turns").startswith("did buy tea for ann, did look milk")


def test_a_tool_that_was_interrupted_is_in_doubt_by_default_until_it_is_settled(rig):
    rig.kill_at("buy tea for ann", P + "in_doubt", "DO buy(tea)")
    [(name, shown)], lines = rig.run(P + "in_doubt", "DO buy(tea)")
    assert ["result", "buy", "bought by hand"] in lines
    assert name == "tool buy"
    assert "tea" in shown
    assert rig.tool_calls() == {}


def test_mcp_tools_are_supported(rig):
    server = rig.start(P + "mcp_server")
    block_until(lambda: "/mcp\n" in server.output, "the MCP server listens")
    url = re.search(r"http://\S+/mcp", server.output)[0]
    text = "DO stock(tea) | stock(milk)"
    rig.hold("stock milk")
    first = rig.start(P + "with_mcp", text, url)
    block_until(lambda: rig.held or first.ended(), "the second call")
    first.kill()
    assert rig.run(P + "with_mcp", text, url)[0].startswith(f"did stock tea, {UNKNOWN}")
    assert rig.model_calls() == rounds(text, 3)
    assert [call.said for call in rig.world.calls] == ["stock tea", "stock milk"]

    assert rig.run(P + "many_with_mcp", url)[2].startswith("did stock 3, did stock 3, did stock 3")


def test_a_deploy_while_an_approval_is_open_repeats_nothing(rig):
    text = "DO buy(tea) ann_look(a) | pay(5) | wrap(tea)"
    assert rig.run(P + "left_waiting", text)["tool"] == "pay"
    rig.kill_at("pay 5", P + "deployed", text)
    assert rig.run(P + "deployed", text)[0].startswith("did buy tea for ann, did look a, did pay 5, did wrap tea")
    assert rig.model_calls() == rounds(text, 4)
    assert rig.tool_calls() == {"buy tea for ann": 1, "look a": 1, "pay 5": 1, "wrap tea": 1}


def test_a_rollback_repeats_nothing(rig):
    text = "DO buy(tea) pay(5) | ask_research(prices)"
    first, second = rig.run(P + "rolled_back", text)
    assert first == second
    assert [first[2][key] for key in ("role", "text", "tool")] == ["user", text, ""]
    assert rig.model_calls() == rounds(text, 3) | {"hello #0": 1, "prices #0": 1}
    assert rig.tool_calls() == {"buy tea for ann": 1, "pay 5": 1}


def test_approvals_and_external_tools_are_questions_and_the_turn_streams(rig):
    questions, words, lines, reply = rig.run(P + "watched")
    assert questions == {
        "pay": {"tool": "pay", "arguments": {"sum": "5"}},
        "refund": {"tool": "refund", "arguments": {"what": "tea"}, "reason": {"why": "it is late"}},
        "weigh": {"tool": "weigh", "arguments": {"what": "tea"}, "wants": "result"},
    }
    assert len(words) > 3
    assert "".join(words) == reply
    assert sorted(line[:2] for line in lines) == [
        [role, tool] for role in ("call", "result") for tool in sorted(questions)
    ]
    assert all(fragment in reply for fragment in ("did pay 5", "keep the tea", '{"grams":80}'))
    assert rig.tool_calls() == {"pay 5": 1}


@pytest.mark.parametrize(
    ("text", "during"),
    [
        ("DO buy(tea)", "DO buy(tea) #1"),
        ("DO buy(tea) | buy(milk)", "buy milk for ann"),
        ("DO buy(tea) | pay(5)", None),
    ],
    ids=["model", "tool", "approval"],
)
def test_after_the_stop_button_the_model_knows_what_was_done(rig, text, during):
    rig.hold(during)
    process = rig.start(P + "stopped", text)
    if during:
        block_until(lambda: rig.held, "the call")
        (rig.folder / "data.stop").touch()
        block_until(lambda: "What happened? #0" in rig.model_calls() or process.ended(), "the next message")
        rig.hold(None)
        rig.world.release()  # The tool's thread cannot be stopped.
    lines = process.result()
    assert lines[:3] == [
        ["user", "", text],
        ["call", "buy", '{"what":"tea"}'],
        ["result", "buy", "did buy tea for ann"],
    ]
    sent = rig.model.calls[-1].body["messages"]
    calls = [call["id"] for message in sent for call in message.get("tool_calls") or ()]
    assert calls == [message["tool_call_id"] for message in sent if message["role"] == "tool"]
    assert "did buy tea for ann" in str(sent)
    assert "pay 5" not in rig.tool_calls()
    last = {None: NOT_MADE, "buy milk for ann": UNKNOWN}.get(during, "did ")
    assert lines[-3][2] == sent[-2]["content"] == last


def test_a_permanent_error_rejects_the_message_and_the_conversation_continues(rig):
    endless = "DO ann_look(a) | ann_look(b) | ann_look(c)"
    stubborn = "DO buy(gin) | buy(gin)"
    (refused, limit, retries, hello), lines = rig.run(P + "answers", ["FAIL 400", endless, stubborn, "hello"])
    assert refused[0] == 400
    assert rig.model_calls("failed") == {"FAIL 400 #0": 1}
    assert "request_limit" in limit[1]
    assert "buy" in retries[1]
    assert [text for role, _, text in lines if role == "user"] == [endless, stubborn, "hello"]
    assert lines[-1] == ["assistant", "", hello]


def test_after_a_refusal_the_model_knows_what_an_inner_agent_has_paid_and_a_large_result_is_shortened(rig):
    plan = rig.model.script
    rig.model.script = lambda call: (
        401 if call.results == ["did pay 5"] else 400 if len(str(call.messages)) > 5000 else plan(call)
    )
    program = P + "answers", ["DO delegate(5)", "DO read(tea)", "hello"], False, 9
    rig.kill_at("read tea", *program)
    (_, large, hello), lines = rig.run(*program)
    assert large[0] == 400
    assert hello[:15] == "You said: hello"
    assert rig.tool_calls() == {"pay 5": 1, "read tea": 1}
    inner, shortened = (text for role, text in rig.model.calls[-1].messages if role == "tool")
    assert inner.endswith('pay({"sum":"5"}): did pay 5')
    assert shortened[:12] == "did read tea"
    assert lines[-3][2] == "did read tea" * 1000


@pytest.mark.thorough(but=["model-break"])
@pytest.mark.parametrize(("how", "fault"), [("model", "break"), ("model", "poor"), ("capability", "poor")])
def test_fallback_works_with_streaming_and_its_text_replaces_the_first_models(rig, how, fault):
    rig.model.script = lambda call: "The spare answers." if call.body["model"] == "spare" else f"A {fault} answer"
    rig.model.hold = lambda call: fault == "break" and call.body["model"] == "first"
    process = rig.start(P + "falling_back", how)
    block_until(lambda: rig.model.release(broken=True) or process.ended(), "the answer")
    assert process.result() == ["The spare answers.", ["front"], "The spare answers."]


@pytest.mark.thorough
def test_a_kill_in_the_second_model_of_a_fallback_model_does_not_ask_the_first_again(rig):
    rig.model.script = lambda call: "The spare answers." if call.body["model"] == "spare" else 404
    rig.kill_at(lambda _: rig.model.calls[-1].body["model"] == "spare", P + "falling_back", "model")
    assert rig.run(P + "falling_back", "model")[2] == "The spare answers."
    assert [call.body["model"] for call in rig.model.calls] == ["first", "spare", "spare"]


def test_in_a_custom_handler_a_refusal_is_the_clients_error_and_a_rejection(rig):
    assert rig.run(P + "refused_in_own_handler") == [[400], 400]


@pytest.mark.thorough
def test_a_turn_that_is_rejected_before_its_tools_leaves_the_models_memory(rig):
    rig.model.script = lambda call: ["At once.", ("buy", {"what": "tea"})]
    rig.run(P + "out_of_tokens")
    assert [text for role, text in rig.model.calls[1].messages if role != "system"] == ["Buy tea."]


def test_files_reach_the_model_also_with_the_next_message(rig):
    rig.run(P + "with_files")
    first, second = (call.body["messages"][0]["content"] for call in rig.model.calls)
    assert first == second
    assert [part["type"] for part in first] == ["text", "image_url", "image_url", "file"]


def test_an_overloaded_model_is_asked_again(rig):
    rig.model.script = lambda call: (
        429 if rig.model_calls("failed").total() < 3 else "at last"  # The client tries thrice.
    )
    assert rig.run(P + "answers", ["hello"])[0] == ["at last"]


@pytest.mark.thorough(but=["5-5"])
@pytest.mark.parametrize(("window", "sent"), [(0, 59), (5, 5)])
def test_a_turn_writes_only_what_it_adds(rig, window, sent):
    written, got, lines = rig.run(P + "long_talk", 30, window)
    # An answer has 4,000 bytes.
    assert written < 15 * 4000
    assert got == sent
    assert lines == 60


def test_typed_outputs(rig):
    assert rig.run(P + "typed") == ["Ticket(what='tea')", "[Ticket(what='a')]", "'no stream'"]


def test_invalid_arguments_are_refused_by_name(rig):
    words = ["not object", "usage_limit=", "message_history=", "'again'", "give cut_off= to that"]
    assert [word in text for word, text in zip(words, rig.run(P + "refusals"), strict=True)] == [True] * 5


@pytest.mark.parametrize(("begins", "end"), [(False, "whole"), (True, "NotImplementedError")])
def test_non_streaming_request_is_used_only_if_the_model_cannot_start_a_stream(rig, begins, end):
    assert rig.run(P + "stream_that_is_not_implemented", begins) == end


def test_the_stored_messages_follow_each_kind_of_change(rig):
    assert rig.run(P + "memory_after_changes") == [[0, "ab"], [2, "abc"], [0, "Abc"], [0, "Ab"], [0, "dbA"]]


def test_two_capabilities_of_one_class_need_ids(rig):
    assert "Toll(id=" in rig.run(f"{P}{COMPARED}:with_two_tolls")
    assert not rig.tool_calls()


@pytest.mark.thorough(but=["True"])
@pytest.mark.parametrize("stop", [False, True])
def test_an_agent_in_an_operation_pays_once_through_a_kill_a_new_prompt_and_a_stop(rig, stop):
    program = f"{P}{COMPARED}:with_a_clerk_in_an_operation"
    rig.kill_at("DO pay(ann) #1", program, "DO pay(ann)", False)
    assert ("stopped" if stop else "hello") in rig.run(program, "Please DO pay(ann)", stop)
    assert rig.tool_calls() == {"pay ann": 1}
