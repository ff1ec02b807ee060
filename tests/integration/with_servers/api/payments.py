"""A payment message, and the request that sends a message to an agent."""

from __future__ import annotations

import msgspec


class Pay(msgspec.Struct, frozen=True):
    cents: int
    note: bytes = b""


async def post(made, agent: str, body: object, **options):
    status, document, _ = await made.call("POST", f"/v1/agents/{agent}/messages", body, **options)
    return status, document
