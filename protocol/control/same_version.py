"""All processes of a cluster speak one protocol version. The first message of each connection names it.

So no message needs a flag for what its sender understands. Raise the number when a release changes what any message
means. Stored data has versions of its own.
"""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 4
REMEDY: Final = "stop all processes of the cluster, install the same version of Cleancut for each, and start them again"


def other_version(who: str, version: int, me: str) -> str:
    """Return the error message with which `me` rejects `who`."""
    return f"{who} speaks protocol version {version} and {me} speaks {PROTOCOL_VERSION}: {REMEDY}"
