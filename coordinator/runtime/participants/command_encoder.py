"""Encodes commands to participants.

Every member gets a new topology with the same list of members. To encode the list for each of them would take the
square of the cluster's size: the loop would stall for 0.6 s with a thousand members. So the list is encoded once and
put into each message. The bytes are the same as those of `encode_control`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.control.messages import Restore, TopologyChanged, encode_control

if TYPE_CHECKING:
    from protocol.control.messages import FromLeader
    from protocol.members import Member

_encoder: Final = msgspec.msgpack.Encoder()


class CommandEncoder:
    """An encoder that caches the most recent member list."""

    def __init__(self) -> None:
        self._members: tuple[Member, ...] = ()
        self._encoded = msgspec.Raw(_encoder.encode(()))

    def encode(self, message: FromLeader) -> bytes:
        """The message as bytes."""
        if not isinstance(message, TopologyChanged | Restore):
            return encode_control(message)
        if message.members is not self._members:
            self._members = message.members
            self._encoded = msgspec.Raw(_encoder.encode(message.members))
        return _encoder.encode(msgspec.structs.replace(message, members=self._encoded))
