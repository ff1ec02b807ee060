"""Who belongs to a group of coordinators, as its log and its snapshots say it. Importing this module is cheap."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from coordinator.config import COORDINATORS_MAX
from protocol.errors import MalformedFrame

MEMBERS: Final = b"\x04"
"""Begins an entry that names the members. The library has no such kind, so it replicates the entry and applies nothing."""


class Seat(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """One coordinator's place in the group."""

    raft: str = ""
    http: str = ""
    role: Literal["joining", "voter", "leaving"] = "voter"
    """Only voters count for a majority."""
    added: bool = False
    """It came by `cleancut coordinators add`. A settings file may still name an earlier coordinator with this id."""


class Members(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The whole group."""

    version: Annotated[int, msgspec.Meta(ge=0)] = 0
    """Changes so far. 0: the group is as its settings have founded it."""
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
            seats={key: each for key, each in sorted(seats.items()) if each},
            removals=self.removals if seat else {**self.removals, name: self.removals.get(name, 0) + 1},
        )


def encode_members(members: Members) -> bytes:
    """The entry for the log."""
    return MEMBERS + msgspec.json.encode(members)


def decode_members(command: bytes) -> Members:
    """Read such an entry.

    Raises:
        MalformedFrame: It does not name a group that has a voter.
    """
    try:
        members = msgspec.json.decode(command[1:], type=Members)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedFrame(f"a log entry with unreadable members: {error}") from error
    if not members.having("voter"):
        raise MalformedFrame("a log entry with members of whom none votes")
    return members


def newest_in(entries: list[tuple[bytes, int, int]]) -> tuple[int, Members] | None:
    """The last of these entries that names the members, with its index."""
    for command, index, _ in reversed(entries):
        if command.startswith(MEMBERS):
            return index, decode_members(command)
    return None
