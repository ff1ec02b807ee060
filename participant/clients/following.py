"""Implements `Client.follow` as a sequence of long-polling reads."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

import msgspec

from participant.agents.calls.errors import CallTimeout
from protocol.errors import Overloaded, Refused
from protocol.following import Follow, TranscriptUpdate, check_position

_READ_SECONDS: Final = 30
_RETRY_SECONDS: Final = 0.5
_TRANSIENT: Final = frozenset({"not-reached", "unknown-outcome", "not-connected", "no-agent", "leaving"})


async def updates(
    call: Callable[..., Awaitable[bytes]],
    agent: str,
    position: str,
    seconds: float | None,
    *,
    inner: bool,
    details: bool = False,
) -> AsyncGenerator[TranscriptUpdate]:
    """Yield the first update within `seconds`, and then each change, through any outage."""
    check_position(position)
    started = False
    while True:
        request = Follow(position, inner, wait=started, details=details)
        try:
            data = await call(agent, request, answer=bytes, timeout=_READ_SECONDS if started else seconds)
        except (CallTimeout, Overloaded, Refused) as error:
            if not started or (isinstance(error, Refused) and error.code not in _TRANSIENT):
                raise
            await asyncio.sleep(_RETRY_SECONDS)
            continue
        update = msgspec.msgpack.decode(data, type=TranscriptUpdate)
        if update.position != position or not started:
            yield update
        position = update.position
        started = True
