"""Which input of a log is later than an epoch, and what a restore leaves out of it (I70)."""

import pytest

from participant.agents.mailbox.cancelling import why_left_out
from participant.agents.messaging.messages import encode_envelope
from participant.logs import later_input
from participant.logs.inputs import InputRecord, JoinRecord, MarkRecord, TokensRecord
from participant.logs.later_input import InputFilter, cuts_in, later_inputs
from protocol.calls import SIGNAL
from protocol.envelope import OUTSIDE, Envelope
from protocol.errors import LimitExceeded
from protocol.headers import LEFT_OUT, checked_headers
from protocol.limits import LEAVE_OUT_TOKENS_MAX, MESSAGE_BYTES_MAX
from protocol.previews import differences
from protocol.restore.ancestry import LeftOut
from protocol.restore.leaving_out import InputExclusion
from protocol.restore.plan import LaterInputs, RestorePlan, SplitInput


def message(token="", version=1, body=b""):
    return Envelope(bytes(16), OUTSIDE, "till/main", "Sale", version, body, 1, token=token)


def taken(token=""):
    return InputRecord(b"", b"digest", encode_envelope(message(token)))


def cut(epoch, position):
    return TokensRecord((), (epoch, position))


@pytest.mark.parametrize(
    ("log", "position"),
    [
        pytest.param([JoinRecord(0, 0), taken(), taken(), cut(5, 2), MarkRecord(4, 1), JoinRecord(6, 2)], 2, id="cut"),
        pytest.param(
            [taken(), cut(3, 1), JoinRecord(5, 2), taken(), cut(6, 4), JoinRecord(7, 4)], 3, id="was unavailable"
        ),
        pytest.param([JoinRecord(0, 0), taken(), cut(3, 2)], 3, id="is still away"),
        pytest.param([taken(), JoinRecord(6, 0), cut(7, 1)], 0, id="its cut is deleted"),
        pytest.param([JoinRecord(0, 0), cut(5, 1), taken(), JoinRecord(5, 3, 1, "new")], 4, id="another cluster"),
    ],
)
def test_the_log_says_where_the_input_after_epoch_5_begins(log, position):
    assert cuts_in(lambda: enumerate(log, 1), {5}) == {5: position}


def test_the_preview_finds_what_is_named_among_more_than_it_lists():
    log = [*(taken(f"m{index}") for index in range(2000)), taken()]
    choice = InputExclusion(("m1999", "00" * 16, "m2000"))
    plan = RestorePlan(epoch=0, agents=())
    found = later_inputs(lambda: enumerate(log, 1), 0, choice.rules(0, 2))
    inputs = choice.preview(plan, {"a": found}).inputs
    assert inputs.count == 2001
    assert inputs.left_out == 2
    assert len(inputs.listed) == LEAVE_OUT_TOKENS_MAX
    assert (*(row.token for row in inputs.listed if row.left_out), *inputs.unknown) == choice.tokens
    unsure = choice.preview(plan, {"a": found, "b": "it is not running"})
    assert unsure.inputs.unknown == ()
    assert "m2000" in unsure.notes[-1]


def test_the_preview_says_when_input_may_come_again_in_another_order():
    def warns(choice, **logs):
        return any("may overtake it" in note for note in choice.preview(RestorePlan(epoch=1, agents=()), logs).notes)

    some = LaterInputs(count=2)
    none = LaterInputs(count=1, left_out=1)
    assert warns(InputExclusion(), a=some, b=some)
    assert warns(InputExclusion(), a=none, b="it is not running")
    assert not warns(InputExclusion(), a=some, b=none)
    assert not warns(InputExclusion(everything=True), a=none, b="it is not running")


def log_with(*agents, choice=InputExclusion()):  # noqa: B008 - it is immutable
    """Read a log that has one input for each agent. The agent's id is also the token."""
    envelopes = (Envelope(bytes(16), OUTSIDE, agent, "SetPrice", 1, b"", 1, token=agent) for agent in agents)
    log = [InputRecord(b"", b"digest", encode_envelope(envelope)) for envelope in envelopes]
    return later_inputs(lambda: enumerate(log, 1), 0, choice.rules(0, 2))


def split_input(choice=InputExclusion(), **logs):  # noqa: B008 - it is immutable
    plan = choice.preview(RestorePlan(epoch=1, agents=()), logs)
    assert bool(plan.problems()) == (plan.split_input is not None)
    return plan.split_input


def test_a_restore_is_refused_if_one_agent_has_input_in_two_logs():
    logs = {"a": log_with("item/1", "item/2"), "b": log_with("item/3"), "c": log_with("item/2")}
    assert split_input(**logs) == SplitInput(participants=("a", "c"), agent="item/2")
    assert split_input(InputExclusion(allow_reordering=True), **logs) is None


def test_logs_with_input_for_different_agents_need_no_common_order():
    assert split_input(a=log_with("item/1", "item/1"), b=log_with("item/2")) is None


def test_input_that_is_left_out_cannot_be_reordered():
    choice = InputExclusion(("item/2",))
    logs = {"a": log_with("item/1", "item/2", choice=choice), "b": log_with("item/2", "item/3", choice=choice)}
    assert split_input(choice, **logs) is None


def test_a_log_whose_agents_are_not_known_conflicts_only_with_one_that_has_input(monkeypatch):
    monkeypatch.setattr(later_input, "AGENTS_MAX", 2)
    for unknown in (log_with("item/1", "item/2", "item/3"), "it did not answer"):
        assert split_input(a=log_with("item/9"), b=unknown) == SplitInput(participants=("a", "b"))
        assert split_input(a=log_with(), b=unknown) is None


def test_cancel_command_persists_and_the_largest_input_still_fits_a_channel():
    sieve = InputFilter([LeftOut(2, 5)], {})
    assert sieve.rule_for(1, message(version=SIGNAL)) is None
    marked, data = sieve.marked(1, (message(body=bytes(MESSAGE_BYTES_MAX - 70)), b""))
    assert why_left_out(marked) == "left out by the restore to epoch 5"
    assert len(data) <= MESSAGE_BYTES_MAX


def test_caller_cannot_set_the_left_out_header():
    with pytest.raises(LimitExceeded):
        checked_headers({LEFT_OUT: "by me"})


@pytest.mark.parametrize(("tokens", "everything"), [([""], False), (["a"], True), ([*map(str, range(201))], False)])
def test_an_ambiguous_or_oversized_selection_is_refused(tokens, everything):
    with pytest.raises(LimitExceeded):
        InputExclusion.of({"leave_out": tokens, "leave_out_all": everything})


def preview_of(choice, **logs):
    read = {name: log if isinstance(log, str) else read_log(name, log, choice) for name, log in logs.items()}
    return choice.preview(RestorePlan(epoch=0, agents=()), read)


def read_log(name, log, choice):
    return later_inputs(lambda: enumerate(log, 1), 0, choice.rules(0, 2), name)


def test_input_that_arrives_after_the_preview_is_a_difference_and_is_never_left_out():
    everything = InputExclusion(everything=True)
    seen = preview_of(everything, a=[taken("shown")], b=[], down="it is not running").preview
    limited = everything.limited_to(seen, ["a", "b", "down", "joined"])
    logs = {"a": [taken("shown"), taken("newer")], "b": [], "joined": [taken("first")], "down": "it is not running"}

    now = preview_of(limited, **logs)
    assert [difference.now.subject for difference in differences(seen, now.preview)] == ["a", "joined"]
    assert {row.token: row.left_out for row in now.inputs.listed} == {"shown": True, "newer": False, "first": False}
    assert read_log("down", [taken("unseen")], limited).left_out == 1, "the preview has said so"


def test_newer_input_is_kept_however_many_participants_there_are():
    everything = InputExclusion(everything=True)
    seen = preview_of(everything, a=[taken("shown")]).preview
    limited = everything.limited_to(seen, ["a", *(f"worker-{number}" for number in range(1_000))])
    assert read_log("a", [taken("shown"), taken("newer")], limited).left_out == 1


def test_newer_input_that_is_kept_needs_an_order_but_a_log_that_is_left_out_unread_does_not():
    everything = InputExclusion(everything=True, keep_newer=True)
    seen = preview_of(everything, a=[], b=[], down="it is not running").preview
    limited = everything.limited_to(seen, ["a", "b", "down"])
    assert not preview_of(limited, a=[taken("one")], b=[], down="it is not running").problems()
    assert preview_of(limited, a=[taken("one")], b=[taken("two")]).split_input.agent == "till/main"
