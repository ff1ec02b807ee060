"""Server-sent events are passed on whole, however the network cuts them."""

import pytest

from protocol.streams import take_complete_events

EVENTS = b'id: a-1\nevent: item\ndata: "x"\n\n: keep-alive\n\nid: end\nevent: reply\ndata: 1\n\n'


@pytest.mark.parametrize("size", [1, 2, 7, 31, 1_000])
def test_only_whole_events_leave_the_buffer(size):
    data = EVENTS + b"id: half\n"
    buffer = bytearray()
    taken = [take_complete_events(buffer, data[at : at + size]) for at in range(0, len(data), size)]
    assert all(entry.endswith(b"\n\n") for entry in taken if entry)
    assert b"".join(taken) == EVENTS
    assert buffer == b"id: half\n"
