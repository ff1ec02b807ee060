"""Migrates saved fields and loads them into an agent. A restore's preflight check does this on a scratch agent. No I/O.

A saved field that the class lacks is preserved, so a release that adds a field can be rolled back and forward again.
"""

from __future__ import annotations

import inspect
from functools import partial
from typing import TYPE_CHECKING, Any

from participant.agents.persistence.migrations import (
    SavedField,
    as_declared,
    check_version,
    checked_state,
    migrate,
    plain_field,
)
from participant.legacy.unions import load_field
from participant.state.cells import WholeCell
from participant.state.encoding.saved_names import with_saved_names
from participant.state.encoding.schema import UnknownFieldsError, encode
from participant.state.encoding.serializers import PickleAllowed, pickle_bytes
from participant.state.history import CutClock
from participant.state.warn_once import warn_once
from protocol.calls import UNDO_FIELD
from protocol.epochs.digests import DIGEST_PATTERN
from protocol.errors import RecoveryError, describe
from protocol.ids import AgentId
from protocol.restore.plan import rename_problem

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from participant.agents.agent import Agent
    from participant.agents.context import Context
    from participant.state.fields import AgentState


def load_fields(
    agent: Agent, fields: Mapping[str, SavedField], state_version: int | None, allowed: PickleAllowed | None
) -> None:
    """Make saved fields the agent's state.

    Args:
        agent: An agent with no running turn.
        fields: The saved fields, by name.
        state_version: Version of these fields. Older ones go through the class's migrations. None: the class's own
            version.
        allowed: The right to unpickle, where a field was saved with cloudpickle.

    Raises:
        RecoveryError: A field is incompatible with the agent's class. No part of that field was loaded.
    """
    cells = agent._cc_state.cells  # noqa: SLF001 - the agent's state is ours
    if state_version is not None:
        fields = upgraded(agent, fields, state_version, allowed)
    agent._cc_state.unknown = preserved_fields(agent, fields, allowed)  # noqa: SLF001 - as above
    for name, cell in cells.items():
        saved = fields.get(name)
        if saved is None:
            if not isinstance(cell, WholeCell):
                load_field(cell, partial(cell.load, [], b"", allowed), checked=False)
            continue
        if saved.shape != cell.shape or saved.serializer != cell.serializer:
            raise RecoveryError(
                f"agent {agent.id}: field {name} was saved as {saved.shape} with {saved.serializer}, its class says "
                f"{cell.shape} with {cell.serializer}; raise its state_version, with a migration"
            )
        load = partial(cell.load, saved.segments, saved.removed, allowed)
        try:
            load_field(cell, partial(preserving_records, cell.state, load), checked=saved.checked)
        except RecoveryError:
            raise
        except Exception as error:
            raise RecoveryError(
                f"agent {agent.id}: field {name} does not fit its declared type: {describe(error)}"
            ) from error


def preserving_records(state: AgentState, load: Callable[[], None]) -> None:
    """Load or check a field. If its records have unknown fields, do so again in the form that preserves these."""
    try:
        load()
    except UnknownFieldsError:
        from participant.state.preserving import preserve_record_fields

        preserve_record_fields(state)
        load()


def preserved_fields(
    agent: Agent, fields: Mapping[str, SavedField], allowed: PickleAllowed | None
) -> tuple[tuple[str, SavedField], ...]:
    """The saved fields that an agent's class lacks. Raises `RecoveryError` if the agent must not run without them."""
    cells = agent._cc_state.cells  # noqa: SLF001 - the agent's state is ours
    unknown = {name: field for name, field in fields.items() if name not in cells and name != UNDO_FIELD}
    if not unknown:
        return ()
    lost = [name for name, field in unknown.items() if not field.preserved]
    problem = rename_problem(lost, cells.keys() - fields.keys())
    if problem:
        raise RecoveryError(f"agent {agent.id}: {problem}")
    for name, field in unknown.items():
        obstacle = _why_not_preservable(field, allowed)
        if obstacle:
            raise RecoveryError(
                f"agent {agent.id}: its class has no field {name}, which cannot be preserved because {obstacle}. "
                "Run code that has the field, or raise state_version, with a migration"
            )
    for name in lost:
        warn_once(
            f"{type(agent).__name__} has no field {name}. Its saved values are preserved for code that has it; "
            "to delete them, raise state_version and add a migration"
        )
    return tuple((name, field._replace(preserved=True)) for name, field in unknown.items())


def _why_not_preservable(field: SavedField, allowed: PickleAllowed | None) -> str:
    if field.shape == "whole":
        return "it is the state that capture() returned"
    if field.serializer == "cloudpickle" and allowed is None:
        return "it is pickled and allow_cloudpickle is off"
    # A workspace is saved as the digest of its tree, after a string header of two bytes. Only a class that declares the
    # workspace keeps its files in the store.
    if (
        field.shape == "value"
        and field.segments
        and DIGEST_PATTERN.fullmatch(field.segments[0][2:80].decode("latin-1"))
    ):
        return "it refers to the files of a workspace"
    return ""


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
    agent = scratch_agent(cls, agent_id)
    if not needs_turn(agent, state_version):
        load_fields(agent, fields, state_version, allowed)


def needs_other_code(
    agent: Agent, fields: Mapping[str, SavedField], version: int, allowed: PickleAllowed | None
) -> bool:
    """Whether a class cannot decode state of its own version. Errors in ``restore`` do not count: they are retried."""
    if version != agent.state_version:
        return False
    if allowed is None and any(field.serializer == "cloudpickle" for field in fields.values()):
        return False  # carrying would sign pickles that this process does not trust
    try:
        check_fields(type(agent), agent.id, fields, version, allowed)
    except RecoveryError:
        return True
    return False


def scratch_agent(cls: type[Agent], agent_id: str) -> Agent:
    """Create a scratch agent that only holds fields. Neither its ``__init__`` nor its ``restore`` is called."""
    agent = cls.__new__(cls)
    agent.id = AgentId(agent_id)
    state = agent._cc_state  # noqa: SLF001 - the agent's state is ours
    state.agent_id = agent.id
    state.adopt(CutClock())
    for cell in state.cells.values():
        if isinstance(cell, WholeCell):
            cell.restores_on_load = False
    return agent


def needs_turn(agent: Agent, saved: int) -> bool:
    """Whether a migration between a saved version and that of the agent's class awaits.

    Raises:
        RecoveryError: A migration is missing.
    """
    steps = agent.__cleancut_migrations__
    code = agent.state_version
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
    state = migrate(agent.id, type(agent).__cleancut_migrations__, state, saved=saved, code=code)
    return _saved_fields(agent, state, fields)


async def upgraded_in_turn(
    agent: Agent, fields: Mapping[str, SavedField], saved: int, allowed: PickleAllowed | None, ctx: Context
) -> Mapping[str, SavedField]:
    """Like `upgraded`, but migrations may await. Their errors propagate unwrapped, as a handler's do."""
    steps = agent.__cleancut_migrations__
    check_version(agent.id, saved, agent.state_version, steps)
    state = _plain_state(agent, fields, allowed)
    for version in range(saved, agent.state_version):
        step = steps[version]
        result = step(state, ctx) if len(inspect.signature(step).parameters) > 1 else step(state)
        state = checked_state(agent.id, version, await result if inspect.iscoroutinefunction(step) else result)
    return _saved_fields(agent, state, fields)


def _plain_state(agent: Agent, fields: Mapping[str, SavedField], allowed: PickleAllowed | None) -> dict[str, Any]:
    own = (name for name, field in fields.items() if _is_set(field) and name != UNDO_FIELD)
    return {name: plain_field(agent.id, name, fields[name], allowed) for name in own}


def _saved_fields(agent: Agent, state: dict[str, Any], before: Mapping[str, SavedField]) -> dict[str, SavedField]:
    cells = agent._cc_state.cells  # noqa: SLF001 - the agent's state is ours
    # Migrations need not handle the fields that a rolled-back release left behind.
    leftovers = {name for name, field in before.items() if field.preserved and name not in cells}
    state = {name: value for name, value in state.items() if name not in leftovers}
    unclaimed = sorted(name for name in state if name not in cells)
    if unclaimed:
        raise RecoveryError(
            f"agent {agent.id}: after its migrations the state has {', '.join(unclaimed)}, "
            "and the class has no such field"
        )
    # A checked field shows that no migration of an earlier release has made the new fields.
    is_recent = any(field.checked for field in before.values())
    return {
        name: _saved_field(agent.id, cells[name], value, checked=before[name].checked if name in before else is_recent)
        for name, value in state.items()
    }


def _is_set(field: SavedField) -> bool:
    return bool(field.segments) or field.shape == "keyed"


def _saved_field(agent: str, cell: Any, value: Any, *, checked: bool) -> SavedField:  # noqa: ANN401 - a cell, any value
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
            data = encode(with_saved_names(value))
            if not pickled:
                data = as_declared(cell, data, checked=checked)
    except Exception as error:
        raise RecoveryError(
            f"agent {agent}: field {cell.name} cannot be saved after its migrations: {describe(error)}"
        ) from error
    return SavedField(cell.shape, cell.serializer, [data], checked=checked)
