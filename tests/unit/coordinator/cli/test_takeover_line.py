"""What `cleancut status` says that a takeover would cost."""

import pytest

from coordinator.cli.commands.operations.cluster import _takeover_line


@pytest.mark.parametrize(
    ("up", "answered", "expected"),
    [
        (2, {}, "with 0 answered calls"),
        (0, {}, "with an unknown number of answered calls"),
        (None, {}, "with an unknown number of answered calls"),
        (1, {"w1": 3}, "with at least 3 answered calls (3 at w1)"),
    ],
)
def test_the_count_is_a_lower_bound_while_a_member_is_down(up, answered, expected):
    takeover = {"epoch": 13, "answered_calls": sum(answered.values()), "participants": answered}
    assert _takeover_line(takeover, {"up": up, "members": 2}).endswith(expected)
