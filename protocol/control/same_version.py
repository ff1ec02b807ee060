"""All processes of a cluster speak one protocol version. The first message of each connection names it.

Within one version, a release may add fields that older ones ignore. Raise the number when it changes what any message
means. Stored data has a number of its own (`protocol.data_format`), and a release raises both or neither: workers of a
database tell each other's release by the one, and all other processes by the other.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

PROTOCOL_VERSION: Final = 5
REMEDY: Final = "stop all processes of the cluster, install the same version of Cleancut for each, and start them again"
PROTOCOL_HEADER: Final = "Cleancut-Protocol"
"""In each response of a coordinator, from protocol version 4 on."""
OTHER_RELEASE_HEADER: Final = "Cleancut-Other-Release"
"""From a leader to a starting participant: a live member of another release."""
UNHEARD_HEADER: Final = "Cleancut-Unheard"
"""From a leader to a starting participant: a live member that has not registered with this leader yet."""
_LEADER_HEADER: Final = "cleancut-leader"
"""Coordinators of earlier releases send it too, so it tells them from a proxy."""


def other_version(who: str, version: int, me: str) -> str:
    """Return the error message with which `me` rejects `who`."""
    return f"{who} speaks protocol version {version} and {me} speaks {PROTOCOL_VERSION}: {REMEDY}"


class CoordinatorsRelease:
    """Decides from the coordinators' response headers (in lower case) whether a participant may start.

    Without any answer it may, because a program can start its coordinators later. But once it has met another release,
    silence is not enough: those coordinators may only be restarting, while their participants keep running.
    It then also waits until a new leader knows the release of each member.
    """

    def __init__(self) -> None:
        self._obstacle = ""

    @staticmethod
    def is_from_leader(headers: Mapping[str, str]) -> bool:
        """Whether this answer decides alone."""
        return headers.get(_LEADER_HEADER) == "1"

    def obstacle(self, answers: Sequence[Mapping[str, str]]) -> str:
        """Take one round of answers, and return why the participant must wait, or ""."""
        coordinators = [headers for headers in answers if _LEADER_HEADER in headers]
        if leaders := list(filter(self.is_from_leader, coordinators)):
            is_known = UNHEARD_HEADER.lower() not in leaders[0]
            self._obstacle = _obstacle_in(leaders[0]) or ("" if is_known else self._obstacle)
        else:
            self._obstacle = next(filter(None, map(_obstacle_in, coordinators)), self._obstacle)
        return self._obstacle


def _obstacle_in(headers: Mapping[str, str]) -> str:
    version = headers.get(PROTOCOL_HEADER.lower(), "3 or lower")
    if version != str(PROTOCOL_VERSION):
        return f"the coordinators speak protocol version {version[:20]}, and this version speaks {PROTOCOL_VERSION}"
    if member := headers.get(OTHER_RELEASE_HEADER.lower()):
        return f"participant {member[:64]} runs another release"
    return ""
