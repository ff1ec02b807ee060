"""`scan` of a keyed field gives what filtering and sorting all its items would."""

import random

import pytest

from participant import Agent, keyed
from participant.state.fields import CutClock


class Memory(Agent):
    notes = keyed(str, int)
    chats = keyed(tuple[str, int], list[str])
    numbers = keyed(int, int)


@pytest.mark.parametrize("scans", [1, 0.03])
def test_a_scan_follows_writes_removals_commits_and_rollbacks(scans):
    memory = Memory("a")
    draw = random.Random(1)
    state = memory._cc_state
    notes = memory.notes
    state.adopt(CutClock())
    for turn in range(400):
        state.begin()
        for key in ("".join(draw.choices("abé\U0010ffff", k=draw.randrange(6))) for _ in range(12)):
            notes[key] = turn
            if draw.random() < 0.4:
                del notes[key]
        if not turn or draw.random() < scans:
            assert list(notes.scan(key[:2])) == sorted(item for item in notes.items() if item[0].startswith(key[:2]))
        draw.choice([state.commit, state.commit, state.rollback])()
    notes.load([b"\x91\x92\xa1z\x07"], b"", None)
    assert list(notes.scan("")) == [("z", 7)]
    notes.replay(b"\x91\x92\xa1y\x06", b"\x91\xa1z", None)
    assert list(notes.scan("")) == [("y", 6)]


def test_tuples_are_scanned_by_their_first_parts_and_the_field_may_change_meanwhile():
    memory = Memory("a")
    memory.chats.update({("ann", 10): [], ("anna", 1): [], ("ann", 2): []})
    for _, lines in memory.chats.scan(("ann",)):
        lines.append("seen")
        del memory.chats["ann", 10]
    memory._cc_state.adopt(CutClock())
    assert dict(memory.chats) == {("ann", 2): ["seen"], ("anna", 1): []}


@pytest.mark.parametrize(("field", "prefix"), [("chats", "ann"), ("notes", b"a"), ("numbers", 1)])
def test_a_prefix_of_another_type_is_refused_even_while_the_field_is_empty(field, prefix):
    with pytest.raises(TypeError, match=f"{field}.scan"):
        getattr(Memory("a"), field).scan(prefix)
