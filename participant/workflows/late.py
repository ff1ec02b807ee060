"""Messages that a workflow has ended without receiving."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from participant.agents.hosting.host import decode_envelope
from participant.agents.messaging.messages import JSON_PREFIX
from protocol.envelope import POSTED_JSON
from protocol.json_struct import FrozenJsonStruct

LATE_BYTES_MAX: Final = 512 * 1024
"""Bounds a workflow's state. More than a few thousand late messages point to a sender's mistake."""


class LateMessage(FrozenJsonStruct, frozen=True, kw_only=True):
    """A message or a second start that a workflow has ended without receiving."""

    type: str
    """The registered name of its class."""
    body: Any
    """Its fields, as plain data."""
    source: str
    """The sending agent, or ``outside/ingest``."""
    token: str
    """Its idempotency key, if it had one."""


def read_late_message(data: bytes) -> LateMessage:
    """Convert an encoded envelope."""
    message = decode_envelope(data)
    body = msgspec.msgpack.decode(message.body)
    if message.body.startswith(JSON_PREFIX):
        body = msgspec.json.decode(body[POSTED_JSON])
    return LateMessage(type=message.type, body=body, source=message.source, token=message.token)
