"""The replies that an agent keeps for callers outside."""

import pytest

from participant.agents.calls.replies import ReplyCache
from protocol.calls import Answer, encode
from protocol.epochs.contents import decode_replies
from protocol.limits import MIB, REPLIES_BYTES_MAX, REPLIES_MAX


def answer(number, size=1):
    return Answer(number.to_bytes(16), value=bytes(size))


@pytest.mark.parametrize(("size", "kept"), [(1, REPLIES_MAX), (MIB, REPLIES_BYTES_MAX // MIB)])
def test_the_oldest_replies_are_evicted(size, kept):
    replies = ReplyCache(answer(number, size) for number in range(2 * kept))
    assert replies.get(answer(kept).request) == answer(kept, size)
    assert replies.get(answer(kept * 9 // 10).request) is None


def test_a_cut_does_not_see_later_replies_and_shares_full_blocks_with_the_next():
    answers = [answer(number) for number in range(300)]
    replies = ReplyCache(answers)
    cut = replies.freeze()
    replies.add(answer(300).request, encode(answer(300)))
    assert [each for block in cut for each in decode_replies(block.encoded(), "")] == answers
    assert [one is other for one, other in zip(cut, replies.freeze(), strict=True)] == [True, False]
