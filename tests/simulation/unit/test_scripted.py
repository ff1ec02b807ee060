"""A script of the demo that sends more tokens than there are."""

import pytest

from simulations.processes.demo.scripted import Command, Topology, uncovered_sends

PAIR = Topology(servers={"a": 1, "b": 5}, channels=(("a", "b"), ("b", "a")))


@pytest.mark.parametrize(
    ("sends", "uncovered"),
    [([("ab", 300)], [300]), ([("ba", 4), ("ba", 2)], [2]), ([("ab", 6), ("ba", 5)], [])],
)
def test_send_without_enough_incoming_tokens_is_reported(sends, uncovered):
    script = [Command(verb="send", source=source, target=target, number=n) for (source, target), n in sends]
    assert [send.number for send in uncovered_sends(PAIR, script)] == uncovered
