"""The buffer of a stream, with records that the network loses, repeats and delays."""

from participant.agents.streaming import Buffer, Record, without_buffer


def item(run, number):
    return Record(b"turn", run, number, (), '["str"]', f"{run}{number}".encode())


def read(buffer, after=""):
    return [event.data[1] if event.name == "item" else event.data for event in buffer.after(after)]


def test_a_lost_record_is_reported_and_a_repeated_one_is_dropped():
    buffer = Buffer("chat/a", "b1")
    for number in (1, 1, 4, 2, 4, 5):
        buffer.take(item("a", number))
    assert read(buffer) == [b"a1", {"count": 2}, b"a4", b"a5"]


def test_a_late_record_of_an_earlier_run_voids_nothing():
    buffer = Buffer("chat/a", "b1")
    buffer.take(item("a", 1))
    place = buffer.after("")[-1].id
    for record in (item("b", 1), item("a", 2), item("b", 2)):
        buffer.take(record)
    assert read(buffer, place) == [{"reason": "a turn runs again"}, b"b1", b"b2"]
    assert read(buffer) == [b"b1", b"b2"]
    assert read(buffer, buffer.after(place)[0].id) == [b"b1", b"b2"]


def test_position_from_another_process_restarts_the_stream_once():
    (event,) = without_buffer("b1-3")
    assert event.name == "restarted"
    assert without_buffer(event.id) == []
    assert without_buffer("") == []
    buffer = Buffer("chat/a", "b2")
    buffer.take(item("a", 1))
    assert [later_event.name for later_event in buffer.after("b1-3")] == ["restarted", "item"]
    assert [later_event.name for later_event in buffer.after(event.id)] == ["item"]
