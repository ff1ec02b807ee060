"""The membership of a Raft group, as stored in its log and snapshots. Importing this module is cheap."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from coordinator.config import COORDINATORS_MAX
from protocol.errors import MalformedFrame

MEMBERS: Final = b"\x04"
"""The prefix of a membership entry. The library does not know it, so it replicates the entry without applying it."""


class Seat(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """One member's addresses and role."""

    raft: str = ""
    http: str = ""
    role: Literal["joining", "voter", "leaving"] = "voter"
    """Only voters count for a majority."""
    added: bool = False
    """It came by `cleancut coordinators add`. A settings file may still name an earlier coordinator with this id."""


class Members(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The whole group."""

    version: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The number of changes so far. 0 means the initial membership from the settings."""
    seats: Annotated[dict[str, Seat], msgspec.Meta(max_length=COORDINATORS_MAX)] = {}
    removals: dict[str, int] = {}
    """Id -> how often it was removed. Its certificates of a lower generation are revoked."""

    def having(self, role: str) -> list[str]:
        """The ids with this role, sorted."""
        return sorted(name for name, seat in self.seats.items() if seat.role == role)

    def changed(self, name: str, seat: Seat | None) -> Members:
        """The next version, in which `name` has this seat, or none."""
        seats = {**self.seats, name: seat}
        return Members(
            version=self.version + 1,
            seats={key: member for key, member in sorted(seats.items()) if member},
            removals=self.removals if seat else {**self.removals, name: self.removals.get(name, 0) + 1},
        )


def encode_members(members: Members) -> bytes:
    """The entry for the log."""
    return MEMBERS + msgspec.json.encode(members)


def decode_members(command: bytes) -> Members:
    """Decode a membership entry.

    Raises:
        MalformedFrame: It does not name a group that has a voter.
    """
    try:
        members = msgspec.json.decode(command[1:], type=Members)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedFrame(f"cannot decode the members in a log entry: {error}") from error
    if not members.having("voter"):
        raise MalformedFrame("a membership entry in the Raft log has no voter")
    return members


def newest_in(entries: list[tuple[bytes, int, int]]) -> tuple[int, Members] | None:
    """The last of these entries that names the members, with its index."""
    for command, index, _ in reversed(entries):
        if command.startswith(MEMBERS):
            return index, decode_members(command)
    return None
