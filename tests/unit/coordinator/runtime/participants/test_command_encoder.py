"""Member lists travel as deltas, and arrive as the leader sent them."""

from random import Random

import pytest

from coordinator.runtime.participants.command_encoder import CommandEncoder
from protocol.control.member_deltas import DeltaDecoder
from protocol.control.messages import Left, Restore, TopologyChanged, decode_from_coordinator, encode_control
from protocol.errors import MalformedFrame
from protocol.members import Member


def topology(version, members):
    return TopologyChanged(term=7, session=1, incarnation=1, version=version, members=members)


def restore(version, members):
    epoch = {"epoch": 5, "manifest": "b3:0", "newest_epoch": 9, "elapsed_ns": 1}
    return Restore(term=7, session=1, incarnation=2, version=version, members=members, note=True, **epoch)


def members_of(count):
    return tuple(Member(id=f"p{number:04}", session=1) for number in range(count))


@pytest.mark.parametrize("message", [topology(1, members_of(3)), restore(1, members_of(3)), Left(term=1, session=2)])
def test_the_first_command_of_a_connection_has_the_plain_encoding(message):
    assert CommandEncoder().encode(1, message) == encode_control(message)


def test_connections_that_skip_versions_repeat_them_or_reconnect_get_every_list_exactly():
    random = Random(1)
    encoder = CommandEncoder()
    decoders = [DeltaDecoder() for _ in range(4)]
    for version in range(1, 200):
        members = tuple(Member(id=name, session=random.choice((1, 1, 2))) for name in "abcde" if random.random() < 0.7)
        for connection in random.choices(range(4), k=5):
            if random.random() < 0.1:
                encoder.forget(connection)
                decoders[connection] = DeltaDecoder()
            message = random.choice((topology, restore))(version, members)
            assert decoders[connection].expand(decode_from_coordinator(encoder.encode(connection, message))) == message


def join_among(count, command=topology):
    encoder = CommandEncoder()
    encoder.encode(1, topology(1, members_of(count)))
    return encoder.encode(1, command(2, members_of(count + 1)))


@pytest.mark.parametrize("command", [topology, restore])
def test_the_size_of_a_change_does_not_depend_on_the_number_of_members(command):
    assert len(join_among(1000, command)) == len(join_among(2, command))


def test_a_delta_without_its_base_is_refused():
    with pytest.raises(MalformedFrame, match="changes to topology 1"):
        DeltaDecoder().expand(decode_from_coordinator(join_among(2)))
