"""The dead letter of an output that its sink has refused, or that is in doubt. No I/O.

It is an internal message to the agent that emitted the output. A retry emits the output again under its first id, so a
service that did act on it can recognize the token. An output in doubt gets a new id, since another output may have
used its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from participant.agents.messaging.message_types import RESERVED_PREFIX
from protocol import checks
from protocol.envelope import OUTSIDE, Envelope
from protocol.errors import ConfigError
from protocol.ids import MESSAGE_ID_BYTES
from protocol.outputs.output import DOUBTFUL_PREFIX, Output, retried_id

if TYPE_CHECKING:
    from collections.abc import Container

    from participant.agents.context import Context

OUTPUT_TYPE: Final = RESERVED_PREFIX + "output"


class RefusedOutput(msgspec.Struct, frozen=True):
    """The body of the message."""

    id: bytes
    sink: str
    payload: msgspec.Raw
    """Embedded, so that commands show it as data."""


def as_message(output: Output) -> Envelope:
    """Wrap an output. The message's id depends only on the output's, so a second refusal adds no dead letter."""
    # A zero first byte marks an id that has no idempotency key.
    identity = b"\0" + blake3(output.id).digest(length=MESSAGE_ID_BYTES - 1)
    body = msgspec.msgpack.encode(RefusedOutput(output.id, output.sink, msgspec.Raw(output.payload)))
    return Envelope(identity, output.agent, output.agent, OUTPUT_TYPE, 1, body)


def decode(sinks: Container[str], body: bytes) -> RefusedOutput:
    """Decode the body of an `as_message`. If its sink is gone, this raises, so it is a dead letter again."""
    refused = msgspec.msgpack.decode(body, type=RefusedOutput)
    if refused.sink not in sinks:
        raise ConfigError("sinks", f"there is no sink {refused.sink!r} any more: add it, and retry")
    return refused


def is_doubtful(message: Envelope) -> bool:
    """Whether a dead letter is an output that its sink may already have under another id."""
    if message.type != OUTPUT_TYPE or message.source == OUTSIDE:
        return False
    return msgspec.msgpack.decode(message.body, type=RefusedOutput).id.startswith(DOUBTFUL_PREFIX)


def check_none_left(ctx: Context) -> None:
    """Fail a turn that would delete refused outputs together with its agent."""
    if any(letter.message.type == OUTPUT_TYPE for letter in ctx.host.dead_letters.all()):
        mistake = (
            f"agent {ctx.self_id}: ctx.forget() would delete outputs that a sink has refused. Retry or drop their "
            "dead letters, and then retry this message"
        )
        raise ctx.fail_turn(checks.FORGOTTEN_OUTPUT.describe(mistake))


def emit_again(_agent: object, ctx: Context, refused: RefusedOutput) -> None:
    """Handle the retried message."""
    ctx.outputs = [(retried_id(refused.id), refused.sink, bytes(refused.payload))]
