"""Starts a workflow under a name that may have been used before.

The first run's idempotency key is ``kind/name``. That key may outlive the name, and would swallow the next start. So
a later run gets a key of its own. Two clients may then start it under two keys, and its agent runs only the first.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

from participant.workflows.definition import arguments_digest
from participant.workflows.messages import NOT_STARTED, Describe, Outcome
from protocol.errors import Refused
from protocol.limits import TOKEN_CHARS_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.clients.client import Client
    from participant.runtime.api.ingress.input_log import Taken

_SUFFIX_BYTES: Final = 6


async def start_run(client: Client, agent: str, ingest: Callable[..., Awaitable[Taken]], seconds: float | None) -> str:
    """Start a run with ``ingest(token=...)`` unless the name is in use, and return the key of its start."""
    try:
        if not (await ingest(token=agent)).duplicate:
            return agent
    except Refused as error:
        if error.code != "token-conflict":
            raise
    token = await _current_token(client, agent, seconds)
    await ingest(token=token)  # for a name in use, this checks the arguments
    return token


async def has_same_arguments(client: Client, agent: str, message: object, seconds: float | None) -> bool:
    """Whether a start equals the first, apart from fields that a deploy has added or removed since."""
    outcome = await client.call(agent, Describe(), answer=Outcome, timeout=seconds)
    return outcome.arguments == arguments_digest(message)


async def _current_token(client: Client, agent: str, seconds: float | None) -> str:
    outcome = await client.call(agent, Describe(), answer=Outcome, timeout=seconds)
    if outcome.state == NOT_STARTED:
        status = await client.task(agent).status(timeout=seconds)
        if not status.finished:
            return agent  # the first start is still on its way
        outcome = await client.call(agent, Describe(), answer=Outcome, timeout=seconds)
        if outcome.state == NOT_STARTED and outcome.was_dropped and status.state != "done":
            return agent
    if outcome.state != NOT_STARTED and not outcome.start_id:
        return agent  # it has ended under release 0.5.0, which had no other keys
    suffix = f"/{secrets.token_hex(_SUFFIX_BYTES)}"
    return outcome.start_token or agent[: TOKEN_CHARS_MAX - len(suffix)] + suffix
