"""Runs migrations that await, or that raised, as the agent's first turn, so they can take steps and be retried.

The old state travels in the message of that turn, and the agent's fields keep their defaults until it commits. So
epochs and logs keep the old state like any message that waits, and corrected code finds it after a restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from blake3 import blake3

from participant.agents.agent import Agent, Handler
from participant.agents.messaging.messages import encode_envelope
from participant.agents.persistence.loading import load_fields, needs_turn, scratch_agent, upgraded_in_turn
from participant.agents.persistence.migrations import MigrationFailed, SavedField
from participant.state.cells import WholeCell
from participant.state.keyed_state import KeyedState
from protocol.envelope import MIGRATION_TYPE, Envelope
from protocol.ids import MESSAGE_ID_BYTES, AgentId

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.context import Context
    from participant.state.encoding.serializers import PickleAllowed
    from participant.state.fields import Value


class OldState(msgspec.Struct, frozen=True):
    """An agent's fields with their version. It is the body of the message."""

    version: int
    fields: dict[str, SavedField]


decode_old_state: Final = msgspec.msgpack.Decoder(OldState).decode


def load_at_once(agent: Agent, fields: Mapping[str, SavedField], version: int, allowed: PickleAllowed | None) -> bool:
    """As `load_fields`. Returns False, with nothing loaded, if the migrations have to run in a turn."""
    if version != agent.state_version and needs_turn(agent, version):
        return False
    try:
        load_fields(agent, fields, version, allowed)
    except MigrationFailed:
        return False  # the turn tries at once, and reports the error
    return True


def migration_message(
    agent: AgentId, lineage: str, version: int, fields: Mapping[str, SavedField]
) -> tuple[Envelope, bytes]:
    """The message that triggers the migration. The same state gives the same id, so its steps run only once."""
    body = msgspec.msgpack.encode(OldState(version, dict(fields)))
    # The id leaves `checked` out, so that a turn that an earlier release has begun finds its steps.
    unmarked = {name: field[: SavedField._fields.index("checked")] for name, field in fields.items()}
    content = msgspec.msgpack.encode({"version": version, "fields": unmarked})
    identity = blake3(f"{MIGRATION_TYPE}\0{lineage}\0".encode()).update(content).digest(length=MESSAGE_ID_BYTES)
    envelope = Envelope(identity, agent, agent, MIGRATION_TYPE, 1, body)
    return envelope, encode_envelope(envelope)


def migration_handler(allowed: PickleAllowed | None) -> Handler:
    """The handler for a `migration_message`. `allowed` is the permission to unpickle the old state."""

    async def migrate(agent: Agent, ctx: Context, old: OldState) -> None:
        fields = await upgraded_in_turn(agent, old.fields, old.version, allowed, ctx)
        ctx.check_open()
        # Validate and decode on a scratch agent. The real one gets ordinary writes, which commit or roll back.
        loaded = scratch_agent(type(agent), agent.id)
        load_fields(loaded, fields, None, allowed)
        for name in fields:
            cell = loaded._cc_cells[name]  # noqa: SLF001 - the agent's state is ours
            if isinstance(cell, WholeCell):
                agent._cc_cells[name].call_restore(cell.stored)  # noqa: SLF001 - as above
            elif isinstance(cell, KeyedState):
                agent._cc_cells[name].update(cell)  # noqa: SLF001 - as above
            else:
                cast("Value[Any]", agent.__cleancut_fields__[name]).__set__(agent, cell.current)

    return Handler("migration", migrate)
