"""Brings saved state of an older version of an agent's class up to date, one migration for each version. No I/O.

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
    * An ``async def`` migration may take ``ctx`` as its second argument. A chain that contains one runs as the agent's
      first turn (`participant.agents.persistence.migration_turn`). So does a chain that raised, until it succeeds.
    * There must be a migration for each version, from the epoch's to the class's. The result is checked against the
      declared types.
    * State of a later version than the class's is refused: there is no way back to older code.
    * A new field gets its default, and needs neither a migration nor a new version. Code without that field preserves
      it (`participant.agents.persistence.loading`). A field that was renamed or given another type needs both.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from participant.state.encoding.schema import encode
from participant.state.encoding.serializers import PickleAllowed, unpickle
from protocol.epochs.contents import decode_keys, decode_segment, decode_value
from protocol.errors import RecoveryError, describe
from protocol.offline.reader import hashable
from protocol.restore.plan import version_problem
from protocol.values import arrays

if TYPE_CHECKING:
    Step: TypeAlias = Callable[..., Any]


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
    """The encoded keys that were deleted from a keyed field (`FieldRef.removed`)."""
    preserved: bool = False
    """The class that last saved the agent lacked this field, and kept it unchanged (`FieldRef.preserved`)."""
    checked: bool = False
    """A value that fits two classes of a union is refused (`FieldRef.checked`)."""


def migration[F: Callable[..., Any]](from_version: int) -> Callable[[F], F]:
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
    by_version: dict[int, tuple[str, Step]] = {}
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
                    f"{where}: a migration must be a plain function of one argument, the state, "
                    "or `async def` of the state and ctx"
                )
            other = by_version.get(version)
            if other is not None and other[0] != name:
                raise TypeError(f"{cls.__qualname__}: {other[0]} and {name} both migrate from version {version}")
            by_version[version] = (name, function)
    highest = max(by_version, default=0)
    state_version = getattr(cls, "state_version", 1)
    if highest >= state_version:
        raise TypeError(
            f"{cls.__qualname__}: {by_version[highest][0]} leads to version {highest + 1}, "
            f"and state_version is {state_version}"
        )
    return {version: step for version, (_, step) in sorted(by_version.items())}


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
        saved: The saved state version.
        code: The version that is wanted.

    Raises:
        RecoveryError: A migration is missing, raised, or returned something else than a state.
    """
    check_version(agent, saved, code, steps)
    for version in range(saved, code):
        step = steps[version]
        try:
            result: Any = step(state)
        except Exception as error:
            raise MigrationFailed(
                f"agent {agent}: the migration from version {version} to {version + 1} failed: {describe(error)}"
            ) from error
        state = checked_state(agent, version, result)
    return state


def checked_state(agent: str, version: int, result: object) -> dict[str, Any]:
    """Return a migration's result, or raise `RecoveryError` if it is not a dict of fields."""
    if not isinstance(result, dict) or not all(isinstance(name, str) for name in result):
        raise RecoveryError(
            f"agent {agent}: the migration from version {version} to {version + 1} "
            f"returned {type(result).__name__}, not a dict of fields"
        )
    return result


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
            f"agent {agent}: field {name} was saved with cloudpickle, and loading it runs code: "
            "allow_cloudpickle is off"
        )

    has_arrays = field.shape != "keyed" or any(arrays.MARK in segment for segment in field.segments)

    def item(value: Any) -> Any:  # noqa: ANN401 - any value
        if not pickled:
            return arrays.with_arrays(value) if has_arrays else value
        assert allowed is not None, "checked above"
        return unpickle(value, allowed, migrates=True)

    if field.shape != "keyed":
        data = b"".join(field.segments)
        return item(data if pickled else decode_value(data, where))
    values = {hashable(key): item(value) for segment in field.segments for key, value in decode_segment(segment, where)}
    for key in decode_keys(field.removed, where):
        values.pop(hashable(key), None)
    return values


def as_declared(cell: Any, data: bytes, *, checked: bool) -> bytes:  # noqa: ANN401 - a cell
    """Remove what the declared type does not have, such as old keys in nested objects.

    Data that does not fit the type stays as it is: loading it then says why. Unless the data is `checked`, an
    ambiguous value becomes the first member of its union.
    """
    schema = cell.spec.pairs if cell.shape == "keyed" else cell.spec.schema
    try:
        value = schema.decode(data) if checked else schema.decode_loaded(data)
        return encode(schema.to_plain(value))
    except Exception:  # noqa: BLE001 - a model's own validation may raise anything
        return data
