import random

import pytest

from protocol import following
from protocol.following import SavedItems, TranscriptItem, update_after

USER = TranscriptItem("u", "user", "hi")
QUESTION = TranscriptItem("q", "question", '"ok?"')


def words(text, name="a"):
    return TranscriptItem(name, "assistant", text)


class Follower:
    def __init__(self):
        self.position = ""
        self.items = []

    def see(self, saved, live, pending=("t",)):
        update = update_after(self.position, SavedItems(saved), live, pending)
        update.apply(self.items)
        self.position = update.position
        return update


def test_text_is_sent_once_even_when_it_is_saved():
    follower = Follower()
    follower.see([], [USER, words("Hel")])
    update = follower.see([USER, words("Hello")], [USER], ())
    assert update.appended == {"a": "lo"}
    assert update.added == ()
    assert update.discard == ()


def test_a_replay_discards_only_the_void_text_and_only_once_it_has_new_text():
    follower = Follower()
    before = follower.see([], [USER, words("Hel")]).position
    assert follower.see([], []).position == follower.see([], [USER]).position == before
    assert follower.see([], [USER, words("Good")]).discard == ("a",)
    assert follower.items == [USER, words("Good")]


def test_a_closed_question_and_a_dropped_message_go_at_once():
    follower = Follower()
    follower.see([], [USER, QUESTION])
    assert follower.see([], []).discard == ("q",)
    assert follower.see([], [], ()).discard == ("u",)


def test_a_follower_reaches_any_transcript_from_any_other(monkeypatch):
    monkeypatch.setattr(following, "FOLLOW_PAGE_CHARS", 500)
    generator = random.Random(1)
    follower = Follower()
    for _ in range(1000):
        names = generator.sample("abcd", generator.randrange(5))
        items = [words(generator.choice(["x", "xé", "y"]), name) for name in names]
        split = generator.randrange(5)
        while follower.see(items[:split], items[split:], ()).more:
            pass
        assert follower.items == items


def test_an_invalid_position_is_refused():
    with pytest.raises(ValueError, match="not a transcript position"):
        update_after("1-2", SavedItems([]), [], ())
