"""Encodes commands to participants.

Member lists travel as deltas (`protocol.control.member_deltas`). Nearly all connections need the same delta, so it is
computed and encoded once. Doing that for each of them would take time quadratic in the cluster's size.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.control.member_deltas import difference
from protocol.control.messages import FromLeader, MemberDelta, Restore, TopologyChanged, encode_control

if TYPE_CHECKING:
    from protocol.members import Member

_encoder: Final = msgspec.msgpack.Encoder()


class CommandEncoder:
    """Encodes the commands of all connections. Each result must be sent, in order."""

    def __init__(self) -> None:
        self._previous: dict[int, TopologyChanged | Restore] = {}
        """Connection -> its last command with a member list."""
        self._members: tuple[Member, ...] = ()
        self._encoded: dict[int | None, tuple[msgspec.Raw, MemberDelta | msgspec.UnsetType]] = {}
        """Topology version that a connection has, if any -> what it needs to arrive at `_members`."""

    def encode(self, connection: int, message: FromLeader) -> bytes:
        """Return the bytes of the next command on a connection."""
        if not isinstance(message, TopologyChanged | Restore):
            return encode_control(message)
        if message.members is not self._members:
            self._members = message.members
            self._encoded = {}
        previous = self._previous.get(connection)
        self._previous[connection] = message
        base = None if previous is None else previous.version
        if base not in self._encoded:
            if previous is None:
                self._encoded[base] = msgspec.Raw(_encoder.encode(message.members)), msgspec.UNSET
            else:
                changed, rest = difference(previous, message.members)
                self._encoded[base] = msgspec.Raw(_encoder.encode(changed)), rest
        members, delta = self._encoded[base]
        return _encoder.encode(msgspec.structs.replace(message, members=members, delta=delta))

    def forget(self, connection: int) -> None:
        """Drop the state of a closed connection."""
        self._previous.pop(connection, None)
