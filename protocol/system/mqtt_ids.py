"""Chooses the client id of an MQTT connection without a session: that of the transport, or of a sink."""

from __future__ import annotations

import secrets  # noqa: TID251 - only drivers use this module
from typing import Final

_PREFIX_MAX: Final = 119
"""With its suffix, a default id fits the 128 bytes that AWS IoT allows."""


def choose_client_id(given: str | None, *, cluster: str, name: str, worker: str) -> str:
    """Fill in the user's id, or make one that a rule for ``cleancut-*`` admits."""
    if given is not None:
        return given.replace("{worker}", worker)
    # A broker disconnects the older of two clients with one id, so a zombie must not have that of its successor.
    prefix = f"cleancut-{cluster}-{name}"
    return f"{prefix[:_PREFIX_MAX]}-{secrets.token_hex(4)}"
