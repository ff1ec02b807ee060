"""Which lanes a run waits for, and which pauses may end meanwhile."""

import pytest

from participant.agents.replay.catch_up import blocking_pauses, lanes_behind
from participant.agents.replay.history import LIMIT, PAUSE, RecordedCall, Traits

FIRST, SECOND = (("step", "pay", ordinal, b"") for ordinal in range(2))
LEFT = {
    of: RecordedCall(of, b"", Traits(b"", "", lane, False, 0, 0, 0)) for of, lane in ((FIRST, ".1"), (SECOND, ".2"))
}


@pytest.mark.parametrize(
    ("missing", "lanes"),
    [
        ([], {".1"}),
        ([SECOND], {".2"}),
        ([(LIMIT, ".3", 0, b""), ("sleep", ".4", 0, b"")], {".3", ".4"}),
        ([("call", "", 0, b"id")], set()),
    ],
)
def test_a_lane_is_behind_if_the_next_replay_event_or_call_is_its_own(missing, lanes):
    assert lanes_behind(missing, LEFT) == lanes


@pytest.mark.parametrize(
    ("behind", "only_own", "lanes"),
    [
        (".1", False, [".1"]),
        (".3", True, [".3"]),
        (".1.4", False, [".1"]),
        (".12", False, [".1", ".2"]),
        (".3.1", False, [".1", ".2"]),
        (".1.4", True, []),
    ],
)
def test_only_sleeps_nearest_to_a_lagging_lane_may_end(behind, only_own, lanes):
    pauses = [(PAUSE, lane, 0, b"") for lane in (".1", ".2", ".3")]
    found = blocking_pauses([*pauses, (LIMIT, ".1", 0, b"")], {behind}, pauses[2:], only_own=only_own)
    assert [of[1] for of in found] == lanes
