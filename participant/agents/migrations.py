"""Brings saved state of an older version of an agent's class up to date, one migration for each version. Pure.

::

    class Buyer(Agent, kind="buyer", state_version=3):
        orders = keyed(str, Order)
        total_cents = value(int, default=0)

        @staticmethod
        @migration(1)
        def _total_in_cents(state: dict[str, Any]) -> dict[str, Any]:      # from version 1 to 2
            state["total_cents"] = round(100 * state.pop("total", 0))
            return state

        @staticmethod
        @migration(2)
        def _orders_have_a_currency(state: dict[str, Any]) -> dict[str, Any]:
            for order in state["orders"].values():
                order["currency"] = "EUR"
            return state

Rules:
    * A migration takes the saved state as plain data, and depends on nothing else. The state is a dict of field names
      and values; a keyed field is a dict, and a field that was never set is missing. The migration may change it: it is
      a copy.
    * A migration runs before the agent has its state. It may run several times, and in a check that changes nothing.
    * An ``async def`` migration may take ``ctx`` as its second argument. With one of these, the whole chain runs as the
      agent's first turn (`participant.agents.migration_turn`). So does a chain that has raised, until it succeeds.
    * There must be a migration for each version, from the epoch's to the class's. The result is checked against the
      declared types.
    * State of a later version than the class's is refused: there is no way back to older code.
    * A new field gets its default, and needs neither a migration nor a new version. A field that was removed, renamed
      or given another type needs both.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

from participant.state.encoding.schema import encode
from participant.state.encoding.serializers import pickle_bytes, unpickle
from protocol.calls import UNDO_FIELD
from protocol.epochs.contents import decode_keys, decode_segment, decode_value
from protocol.errors import RecoveryError, describe
from protocol.offline.reader import hashable
from protocol.restore.plan import version_problem
from protocol.values import arrays

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.agent import Agent
    from participant.agents.context import Context
    from participant.state.encoding.serializers import PickleAllowed

    Step: TypeAlias = Callable[..., Any]

F = TypeVar("F", bound="Callable[..., Any]")

_MARK: Final = "__cleancut_migration__"


class MigrationFailed(RecoveryError):
    """A migration has raised. It may succeed later, or with corrected code."""


class SavedField(NamedTuple):
    """One field as it comes out of a store."""

    shape: str
    serializer: str
    segments: list[bytes]
    """The data of each segment, whose chunks are joined and verified."""
    removed: bytes = b""
    """The same for `FieldRef.removed`."""


def migration(from_version: int) -> Callable[[F], F]:
    """Mark a static method of an agent's class as the migration from one state version to the next.

    Args:
        from_version: The version that it takes. It returns the next one.
    """

    def mark(function: F) -> F:
        setattr(function, _MARK, from_version)
        return function

    return mark


def migrations_of(cls: type) -> dict[int, Step]:
    """The migrations of a class and its bases, by the version that they take.

    Raises:
        TypeError: Two take the same version, one has the wrong arguments, or one leads beyond the class's version.
    """
    found: dict[int, tuple[str, Step]] = {}
    for base in reversed(cls.__mro__):
        for name, attribute in vars(base).items():
            function = attribute.__func__ if isinstance(attribute, staticmethod) else attribute
            version = getattr(function, _MARK, None)
            if version is None:
                continue
            where = f"{cls.__qualname__}.{name}"
            if type(version) is not int or version < 1:
                raise TypeError(f"{where}: versions start at 1, not {version!r}")
            if not 1 <= len(inspect.signature(function).parameters) <= 1 + inspect.iscoroutinefunction(function):
                raise TypeError(
                    f"{where}: a migration is a plain function of one argument, the state, or `async def` of the state and ctx"
                )
            other = found.get(version)
            if other is not None and other[0] != name:
                raise TypeError(f"{cls.__qualname__}: {other[0]} and {name} both lead on from version {version}")
            found[version] = (name, function)
    highest = max(found, default=0)
    state_version = getattr(cls, "state_version", 1)
    if highest >= state_version:
        raise TypeError(
            f"{cls.__qualname__}: {found[highest][0]} leads to version {highest + 1}, and state_version is {state_version}"
        )
    return {version: step for version, (_, step) in sorted(found.items())}


def check_version(agent: str, saved: int, code: int, known: Mapping[int, object]) -> None:
    """Check that migrations lead from a saved version to that of the class.

    Args:
        agent: For the error.
        saved: Version in the epoch.
        code: Version of the class.
        known: Versions for which there is a migration.

    Raises:
        RecoveryError: It names the migration that is missing.
    """
    problem = version_problem(saved, code, known)
    if problem:
        raise RecoveryError(f"agent {agent}: {problem}")


def migrate(agent: str, steps: Mapping[int, Step], state: dict[str, Any], *, saved: int, code: int) -> dict[str, Any]:
    """Run the migrations on a state, one after the other.

    Args:
        agent: For errors.
        steps: The migrations, by the version that they take.
        state: Field names and values. Migrations may change it.
        saved: Its version.
        code: The version that is wanted.

    Raises:
        RecoveryError: A migration is missing, raised, or returned something else than a state.
    """
    check_version(agent, saved, code, steps)
    for version in range(saved, code):
        step = steps[version]
        try:
            given: Any = step(state)
        except Exception as error:
            raise MigrationFailed(
                f"agent {agent}: the migration from version {version} to {version + 1} failed: {describe(error)}"
            ) from error
        state = _checked(agent, version, given)
    return state


def _checked(agent: str, version: int, given: object) -> dict[str, Any]:
    if not isinstance(given, dict) or not all(isinstance(name, str) for name in given):
        raise RecoveryError(
            f"agent {agent}: the migration from version {version} to {version + 1} gave {type(given).__name__}, not a dict of "
            f"fields"
        )
    return given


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
        state = _checked(agent.id, version, await given if inspect.iscoroutinefunction(step) else given)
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


def plain_field(agent: str, name: str, field: SavedField, allowed: PickleAllowed | None) -> Any:  # noqa: ANN401 - any value
    """A saved field as plain data. A pickled value comes back as the object that it was.

    Raises:
        RecoveryError: It was pickled, and that is not allowed.
        ObjectCorrupt: It cannot be decoded.
    """
    where = f"field {name} of {agent}"
    pickled = field.serializer == "cloudpickle"
    if pickled and allowed is None:
        raise RecoveryError(
            f"agent {agent}: field {name} was saved with cloudpickle, and loading it runs code: allow_cloudpickle is off"
        )

    has_arrays = field.shape != "keyed" or any(arrays.MARK in segment for segment in field.segments)

    def item(value: Any) -> Any:  # noqa: ANN401 - any value
        if not pickled:
            return arrays.with_arrays(value) if has_arrays else value
        assert allowed is not None, "checked above"
        return unpickle(value, allowed)

    if field.shape != "keyed":
        data = b"".join(field.segments)
        return item(data if pickled else decode_value(data, where))
    values = {hashable(key): item(value) for segment in field.segments for key, value in decode_segment(segment, where)}
    for key in decode_keys(field.removed, where):
        values.pop(hashable(key), None)
    return values


def _as_declared(cell: Any, data: bytes) -> bytes:  # noqa: ANN401 - a cell
    """Remove what the declared type does not have, such as old keys in nested objects.

    Data that does not fit the type stays as it is: loading it then says why.
    """
    schema = cell.spec.pairs if cell.shape == "keyed" else cell.spec.schema
    try:
        return encode(schema.decode(data))
    except Exception:  # noqa: BLE001 - a model's own validation may raise anything
        return data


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
                data = _as_declared(cell, data)
    except Exception as error:
        raise RecoveryError(
            f"agent {agent}: field {cell.name} cannot be saved after its migrations: {describe(error)}"
        ) from error
    return SavedField(cell.shape, cell.serializer, [data])
