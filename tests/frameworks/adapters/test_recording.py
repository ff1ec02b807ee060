"""`record_model_calls` and `once`, with the real clients of OpenAI and Anthropic."""

import json
import re
from datetime import UTC, date, datetime

import pytest

from cleancut.adapters.recording.requests import model_request, only_today_differs
from tests.support.waiting import block_until

AT = "tests.frameworks.programs.recording_programs:"


def stored(rig):
    return b"".join(file.read_bytes() for file in (rig.folder / "data").rglob("*") if file.is_file())


def test_a_kill_in_each_request_of_any_client_pays_once_per_request_and_stores_no_api_key(rig):
    asked = ["chat", "messages", "aiohttp", "responses", "blocking messages", "own loop"]
    texts = rig.run_with_kills(AT + "all_clients")
    assert [text.partition(" [")[0] for text in texts] == [f"You said: {prompt}" for prompt in asked]
    assert rig.model_calls() == rig.model_calls("cut") == {f"{prompt} #0": 1 for prompt in asked}
    assert rig.tokens_read() == len(asked)
    assert b"chat.completion.chunk" in stored(rig)
    assert b"must-not-be-stored" not in stored(rig)


@pytest.mark.parametrize(
    ("prompt", "way", "said"),
    [
        ("stable", "tasks", ""),
        ("time", "tasks", ""),
        ("ids", "swapped", "is sent again"),
        ("ids alone differ", "tasks", ""),
        ("ids alone differ", "swapped", ""),
        ("ids alone differ, and time", "tasks", ""),
        ("the same with the time", "in order", ""),
        ("ids alone differ, and noise", "lanes", "draw it with ctx.uuid()"),
        ("ids alone differ, and noise", "tasks", "cannot tell which recorded answer is its own"),
        ("ids alone differ, and noise", "swapped", "cannot tell which recorded answer is its own"),
        ("dates alone differ, and noise", "swapped", "has another date"),
    ],
)
def test_a_request_gets_its_own_answer_or_the_log_says_why_it_is_repeated(rig, prompt, way, said):
    process = rig.start(AT + "twice", prompt, way)
    asked, first, second = process.result()
    assert [text.partition(" [")[0] for text in second] == [f"You said: {user_text}" for user_text in asked]
    assert (first == second) == (len(rig.model.calls) == 2) == ("sent again" not in process.output) == (not said)
    assert said in process.output


@pytest.mark.parametrize(
    ("last", "calls"),
    [({"role": "tool", "tool_call_id": "a", "content": "done"}, 1), ({"role": "user", "content": "hello"}, 2)],
)
def test_in_another_task_a_request_with_new_ids_is_known_only_by_the_tool_call_that_it_answers(rig, last, calls):
    rig.run(AT + "in_another_task", last)
    assert len(rig.model.calls) == calls


def test_after_a_rollback_each_request_of_a_loop_with_commits_gets_its_answer_again(rig):
    before, after = rig.run(AT + "rolled_back")
    assert before == after
    assert len(set(after)) == len(rig.model.calls) == 3


def test_tools_are_not_called_again_although_their_contexts_differ(rig):
    rig.kill_at("pay 5", AT + "shopping", "Be brief.")
    assert rig.run(AT + "shopping", "Be brief.") == ["did buy You", "did pay 5"]
    assert rig.tool_calls() == {"buy You": 1, "pay 5": 1}


def test_a_tool_that_was_interrupted_is_in_doubt(rig):
    rig.kill_at("buy You", AT + "shopping", "Be brief.")
    assert "tool buy" in rig.run(AT + "shopping", "Be brief.")[0]
    assert not rig.tool_calls()


def test_after_a_deploy_the_model_is_asked_again_and_a_second_purchase_waits_for_a_person(rig):
    rig.model.script = lambda call: "tea" if call.messages[0][1] == "Be brief." else "coffee"
    rig.kill_at("pay 5", AT + "shopping", "Be brief.")
    process = rig.start(AT + "shopping", "Be kind.")
    assert "tool buy" in process.result()[0]
    assert "as after a change of the prompt" in process.output
    assert rig.tool_calls() == {"buy tea": 1}


def test_failures_are_not_recorded_so_a_later_attempt_gets_past_them(rig):
    answers = iter(["one", 429, 401, "half an answer", "two"])
    rig.model.script = lambda call: next(answers)
    rig.model.hold = lambda call: len(rig.model.calls) == 4
    process = rig.start(AT + "outage")
    block_until(lambda: rig.held)
    rig.model.release(broken=True)
    assert process.result() == ["one", "two", 4]
    assert b"half " not in stored(rig)


def test_a_failure_comes_without_its_key_and_the_next_attempt_waits_as_the_server_asks(rig):
    process = rig.start(AT + "failures_that_quote_the_key")
    waited, attempt = process.result()
    assert waited >= 0.3
    assert attempt == 5
    for text in (process.output, stored(rig).decode("latin-1")):
        assert "must-not-be-shown" not in text
        assert "[hidden] is wrong" in text


def test_bedrock_is_recorded_and_the_log_names_a_request_to_a_model_that_is_not(rig):
    process = rig.start(AT + "at_other_paths")
    assert process.result() == {"/model/m/invoke": 1, "/step": 1, "/gateway": 2, "/orders": 2, "/urllib": 2}
    assert re.findall(r"127.0.0.1(\S+) looks like one to a model", process.output) == ["/gateway"]


@pytest.mark.parametrize("client", ["httpx", "aiohttp", "blocking"])
def test_words_arrive_at_once_and_the_stop_button_ends_the_request(rig, client):
    rig.hold("long #0")
    assert rig.run(AT + "stopped", client).startswith("You said: next")
    assert rig.model_calls() == {"next #0": 1}


def test_only_requests_to_models_outside_of_steps_are_recorded_and_the_log_names_a_lost_context(rig):
    process = rig.start(AT + "left_alone")
    process.result()
    counts = {"in a step": 1, "no model": 2, "own path": 1, "bare pool": 2, "left early": 1}
    assert rig.model_calls() == {f"{text} #0": count for text, count in counts.items()}
    assert "has not copied the context variables" in process.output


def test_a_blocking_client_on_the_event_loop_is_refused_with_the_remedy(rig):
    process = rig.start(AT + "on_the_loop")
    assert process.result() == "failed"
    assert "await asyncio.to_thread" in process.output
    assert not rig.model.calls


@pytest.mark.parametrize("stream", [False, True])
def test_real_clients_parse_the_fake_model_in_all_formats(rig, stream):
    rig.model.script = lambda call: [f"You said {call.said}", ("buy", {"what": "tea"}), ("pay", {})]
    rig.run(AT + "all_formats", stream)
    assert rig.model_calls() == {"hello #0": 3}


@pytest.mark.parametrize("key", ["tool_call_id", "tool_use_id", "call_id"])
def test_the_order_of_parallel_results_does_not_count_but_that_of_other_messages_does(key):
    tea = {key: "a", "output": "tea"}
    milk = {key: "b", "output": "milk"}
    said = {"content": "hello"}
    assert request([said, tea, milk]) == request([said, milk, tea])
    assert request([tea, said, milk]).shape != request([milk, said, tea]).shape


def request(text):
    body = json.dumps({"model": "m", "input": text}).encode()
    return model_request("http://127.0.0.1:1/v1/messages", body, datetime(2031, 2, 1, 0, 1, tzinfo=UTC))


def shape(text):
    return request(text).shape


def test_the_digests_are_those_under_which_earlier_versions_have_recorded_an_answer():
    found = request('At "00:00:59",\nMon Jan 31: run_a1B2c3D4e5\nbye')
    assert found[:4] == ("06dabfbb382784bb5f6283c0", "288f6d4f31c5b55416f3cbb1", "c70064e0aac972ad3413571e", ["Jan 31"])


def test_only_the_last_minutes_count_as_the_current_time():
    assert request("at 23:59:30.5").timeless == request("at 00:00:59").timeless != request("at 00:01:01").timeless
    assert request("at 23:50:00").timeless != request("at 23:50:01").timeless


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("2031-01-31T23:59:59.5+00:00", "2031-02-01T00:00:01+00:00"),
        ("Friday, January 31, 2031 at 11:59 PM", "Saturday, February 1, 2031 at 12:01 AM"),
        ("Fri Jan 31 23:59:59 2031", "Sat Feb  1 00:00:01 2031"),
        ("31.01.2031 23:59", "1.2.2031 0:01"),
        ("at 1798283982.25", "at 1798283999.125"),
        ("run_a1B2c3D4e5", "run_9zYxWvUtSr"),
    ],
)
def test_times_and_ids_do_not_change_the_shape(one, other):
    assert shape(one) == shape(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("refund 50", "refund 5000"),
        ("at 10:00", "at 11:00"),
        ("Müller", "Möller"),
        ("A-17", "A-18"),
        ("1\na", "1\nb"),
        ("a1" * 200, "a2" * 200),
    ],
)
def test_numbers_and_names_change_the_shape(one, other):
    assert shape(one) != shape(other)


@pytest.mark.parametrize(
    ("wanted", "same"),
    [
        ("2031-01-31", True),
        ("Feb  1", True),
        ("2.2.2031", True),
        ("2031-01-20", True),
        ("2030-02-01", False),
        ("2031-02-03", False),
    ],
)
def test_only_a_date_that_changes_to_today_is_tolerated(wanted, same):
    assert only_today_differs(["2031-01-20"], [wanted], date(2031, 2, 1)) is same
