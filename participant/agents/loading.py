"""Loads saved fields into an agent. A restore does so, and so does its check, with an agent that is thrown away. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.migrations import needs_turn, upgraded
from participant.state.cells import WholeCell
from participant.state.history import CutClock
from protocol.calls import UNDO_FIELD
from protocol.errors import RecoveryError, describe
from protocol.ids import AgentId

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.agent import Agent
    from participant.agents.migrations import SavedField
    from participant.state.encoding.serializers import PickleAllowed


def load_fields(
    agent: Agent, fields: Mapping[str, SavedField], state_version: int | None, allowed: PickleAllowed | None
) -> None:
    """Make saved fields the agent's state.

    Args:
        agent: It runs no turn.
        fields: By name.
        state_version: Version of these fields. Older ones go through the class's migrations. None: the class's own
            version.
        allowed: The right to unpickle, where a field was saved with cloudpickle.

    Raises:
        RecoveryError: A field does not fit the agent's class. Nothing of that field was taken over.
    """
    cells = agent._cc_state.cells  # noqa: SLF001 - the agent's state is ours
    if state_version is not None:
        fields = upgraded(agent, fields, state_version, allowed)
    unclaimed = sorted(name for name in fields if name not in cells and name != UNDO_FIELD)
    if unclaimed:
        raise RecoveryError(
            f"agent {agent.id}: its class has no field {', '.join(unclaimed)} that the epoch holds; raise its state_version, "
            f"with a migration"
        )
    for name, cell in cells.items():
        saved = fields.get(name)
        if saved is None:
            if not isinstance(cell, WholeCell):
                cell.load([], b"", allowed)
            continue
        if saved.shape != cell.shape or saved.serializer != cell.serializer:
            raise RecoveryError(
                f"agent {agent.id}: field {name} was saved as {saved.shape} with {saved.serializer}, its class says "
                f"{cell.shape} with {cell.serializer}; raise its state_version, with a migration"
            )
        try:
            cell.load(saved.segments, saved.removed, allowed)
        except RecoveryError:
            raise
        except Exception as error:
            raise RecoveryError(
                f"agent {agent.id}: field {name} does not fit its declared type: {describe(error)}"
            ) from error


def check_fields(
    cls: type[Agent],
    agent_id: str,
    fields: Mapping[str, SavedField],
    state_version: int,
    allowed: PickleAllowed | None,
) -> None:
    """Check whether `load_fields` works for an agent of this class. Of the class's own code, only migrations run.

    If one of them awaits, none runs: it may take steps.

    Raises:
        RecoveryError: As `load_fields`.
    """
    agent = stand_in(cls, agent_id)
    if not needs_turn(agent, state_version):
        load_fields(agent, fields, state_version, allowed)


def stand_in(cls: type[Agent], agent_id: str) -> Agent:
    """An agent that only holds fields. Neither its ``__init__`` nor its ``restore`` is called."""
    agent = cls.__new__(cls)
    agent.id = AgentId(agent_id)
    state = agent._cc_state  # noqa: SLF001 - the agent's state is ours
    state.agent_id = agent.id
    state.adopt(CutClock())
    for cell in state.cells.values():
        if isinstance(cell, WholeCell):
            cell.gives = False
    return agent
