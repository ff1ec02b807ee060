"""Migrates saved fields, and loads them into an agent. A restore does so, and so does its check, with an agent that is thrown away. Pure."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from participant.agents.migrations import SavedField, as_declared, check_version, checked_state, migrate, plain_field
from participant.state.cells import WholeCell
from participant.state.encoding.schema import encode
from participant.state.encoding.serializers import pickle_bytes
from participant.state.history import CutClock
from protocol.calls import UNDO_FIELD
from protocol.errors import RecoveryError, describe
from protocol.ids import AgentId

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.agent import Agent
    from participant.agents.context import Context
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


def needs_turn(agent: Agent, saved: int) -> bool:
    """Whether a migration between a saved version and that of the agent's class awaits.

    Raises:
        RecoveryError: A migration is missing.
    """
    steps, code = agent.__cleancut_migrations__, agent.state_version
    check_version(agent.id, saved, code, steps)
    return any(inspect.iscoroutinefunction(steps[version]) for version in range(saved, code))


def upgraded(
    agent: Agent, fields: Mapping[str, SavedField], saved: int, allowed: PickleAllowed | None
) -> Mapping[str, SavedField]:
    """Saved fields in the form that the agent's class has now. Returns `fields` itself if the version is the same.

    Args:
        agent: The agent that gets the fields. It is not changed here.
        fields: As an epoch has them.
        saved: Their state version.
        allowed: The right to unpickle, where a field was saved with cloudpickle.

    Raises:
        RecoveryError: The class cannot take them. The error names the version, migration or field.
    """
    code = type(agent).state_version
    if saved == code:
        return fields
    check_version(agent.id, saved, code, type(agent).__cleancut_migrations__)
    state = _plain_state(agent, fields, allowed)
    return _saved_fields(agent, migrate(agent.id, type(agent).__cleancut_migrations__, state, saved=saved, code=code))


async def upgraded_in_turn(
    agent: Agent, fields: Mapping[str, SavedField], saved: int, allowed: PickleAllowed | None, ctx: Context
) -> Mapping[str, SavedField]:
    """As `upgraded`, with migrations that await. What they raise is raised as it is, as from a handler."""
    steps = agent.__cleancut_migrations__
    check_version(agent.id, saved, agent.state_version, steps)
    state = _plain_state(agent, fields, allowed)
    for version in range(saved, agent.state_version):
        step = steps[version]
        given = step(state, ctx) if len(inspect.signature(step).parameters) > 1 else step(state)
        state = checked_state(agent.id, version, await given if inspect.iscoroutinefunction(step) else given)
    return _saved_fields(agent, state)


def _plain_state(agent: Agent, fields: Mapping[str, SavedField], allowed: PickleAllowed | None) -> dict[str, Any]:
    own = (name for name, field in fields.items() if _is_set(field) and name != UNDO_FIELD)
    return {name: plain_field(agent.id, name, fields[name], allowed) for name in own}


def _saved_fields(agent: Agent, state: dict[str, Any]) -> dict[str, SavedField]:
    cells = agent._cc_state.cells  # noqa: SLF001 - the agent's state is ours
    unclaimed = sorted(name for name in state if name not in cells)
    if unclaimed:
        raise RecoveryError(
            f"agent {agent.id}: after its migrations the state has {', '.join(unclaimed)}, and the class has no such field"
        )
    return {name: _saved_field(agent.id, cells[name], value) for name, value in state.items()}


def _is_set(field: SavedField) -> bool:
    return bool(field.segments) or field.shape == "keyed"


def _saved_field(agent: str, cell: Any, value: Any) -> SavedField:  # noqa: ANN401 - a cell, any value
    pickled = cell.serializer == "cloudpickle"
    if cell.shape == "keyed" and not isinstance(value, dict):
        raise RecoveryError(
            f"agent {agent}: keyed field {cell.name} is {type(value).__name__} after its migrations, not a dict"
        )
    try:
        if cell.shape == "keyed":
            value = [[key, pickle_bytes(item) if pickled else item] for key, item in value.items()]
        if pickled and cell.shape != "keyed":
            data = pickle_bytes(value)
        else:
            data = encode(value)
            if not pickled:
                data = as_declared(cell, data)
    except Exception as error:
        raise RecoveryError(
            f"agent {agent}: field {cell.name} cannot be saved after its migrations: {describe(error)}"
        ) from error
    return SavedField(cell.shape, cell.serializer, [data])
