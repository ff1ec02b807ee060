"""Sends member lists as deltas, so that a change costs each member a few bytes however wide the cluster is. No I/O.

The first `TopologyChanged` or `Restore` on a control connection has all members. Each later one has only the difference
from the one before. A connection delivers in order or ends, and a new one starts with a full list, so deltas need no
acknowledgement. The state machines at both ends see only full lists.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import UNSET
from msgspec.structs import replace

from protocol.control.messages import FromCoordinator, MemberDelta, Restore, TopologyChanged
from protocol.errors import MalformedFrame

if TYPE_CHECKING:
    from protocol.members import Member


def difference(
    previous: TopologyChanged | Restore, members: tuple[Member, ...]
) -> tuple[tuple[Member, ...], MemberDelta]:
    """Return the members that are new or changed since a previous command, and the rest of the delta."""
    before = {member.id: member for member in previous.members}
    changed = tuple(member for member in members if before.get(member.id) != member)
    removed = before.keys() - {member.id for member in members}
    return changed, MemberDelta(previous.version, tuple(sorted(removed)))


class DeltaDecoder:
    """Rebuilds the full member lists at the participant's end of one connection."""

    def __init__(self) -> None:
        self._version: int | None = None
        self._members: dict[str, Member] = {}

    def expand(self, message: FromCoordinator) -> FromCoordinator:
        """Return the message as the leader's state machine sent it.

        Raises:
            MalformedFrame: The delta does not follow the previous list. Reconnecting fetches a full one.
        """
        if not isinstance(message, TopologyChanged | Restore):
            return message
        delta = message.delta
        listed = {member.id: member for member in message.members}
        if delta is UNSET:
            self._version = message.version
            self._members = listed
            return message
        if delta.base != self._version:
            raise MalformedFrame(f"received changes to topology {delta.base}, but the last one was {self._version}")
        self._version = message.version
        members = self._members
        members.update(listed)
        for name in delta.removed:
            members.pop(name, None)
        return replace(message, members=tuple([members[name] for name in sorted(members)]), delta=UNSET)
