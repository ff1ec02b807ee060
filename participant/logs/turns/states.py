"""Applies logged state changes to the state version that they were made on, then migrates the result. No I/O.

State that is newer than the agent's class is *carried*: kept as undecoded bytes, if the host allows it
(`participant.agents.persistence.carried`).

Each turn record has a state version. The first matching case applies:

1. The record includes a full state: that replaces the agent's state, and the changes apply to it.
2. The turn changed no field, for example because it was cancelled: any version is compatible.
3. It has the version of the carried state: the changes apply to the carried bytes.
4. It has the version of the class: they apply to the agent's fields, after any pending migration.
5. It has the version of the saved state: they apply to the saved bytes, which `finish` migrates.
6. It has another version, or comes from a release that logged none: the code is incompatible.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import msgspec

from participant.agents.hosting import saved_state
from participant.agents.persistence.carried import CarriedState, MissingKind, version_needed
from participant.agents.persistence.compatibility import LoadResult, incompatible_kinds
from participant.agents.persistence.loading import check_fields, load_fields, preserved_fields, preserving_records
from participant.agents.persistence.logged_state import OldFields
from participant.agents.persistence.migration_turn import OldState, decode_old_state
from participant.agents.persistence.placeholder import PlaceholderAgent
from participant.legacy.unions import read_field
from participant.logs.turns.records import CommitRecord, TurnRecord
from participant.state.cells import WholeCell
from participant.state.changes import NOTHING, UNSET
from participant.state.keyed_state import KeyedState
from protocol.calls import UNDO_FIELD
from protocol.envelope import MIGRATION_TYPE
from protocol.errors import RecoveryError, describe

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.state.encoding.serializers import PickleAllowed


class ReplayedState:
    """The state of one agent during a replay.

    Args:
        host: The agent's runtime object, which may have `AgentHost.unmigrated_state` state.
        allowed: Permission to unpickle.
    """

    __slots__ = ("_allowed", "_apply", "_host", "_latest", "_loaded", "_old", "_unknown", "_version")

    def __init__(self, host: AgentHost, allowed: PickleAllowed | None) -> None:
        self._host = host
        self._allowed = allowed
        self._version = host.agent.state_version
        self._old: OldFields | None = None
        """`AgentHost.unmigrated_state`, once a turn has changed it."""
        self._unknown: OldFields | None = None
        """The fields that the class lacks, once a turn has changed one of them."""
        self._loaded = False
        """Whether a turn record included a full state that was loaded into the agent."""
        self._latest: dict[str, msgspec.Raw] = {}
        """The latest value of each field that is logged in full. It is decoded only once, at the end."""
        self._apply: dict[str, Callable[[msgspec.Raw, msgspec.Raw, PickleAllowed | None], None] | None] = {}
        for name, cell in host.state.cells.items():
            whole = not isinstance(cell, KeyedState) and getattr(cell, "form", None) is None
            self._apply[name] = None if whole or isinstance(cell, WholeCell) else cell.replay
        self._apply.setdefault(UNDO_FIELD, lambda *_: None)

    def turn(self, record: TurnRecord, noted: int) -> None:
        """Apply a turn's changes. `noted` is the fallback for a record without a state version, or 0.

        Raises:
            RecoveryError: The code is incompatible with the logged state.
        """
        host = self._host
        self._open_carried_state()
        if record.state or record.version != self._version or host.unmigrated_state is not None or not record.version:
            self._choose(record, noted)
        field = ""
        try:
            if host.unmigrated_state is not None:
                old = self._old = self._old or OldFields(host.unmigrated_state)
                for change in record.changes:
                    field = change[0]
                    old.apply(change)
                return
            for field, payload, removed in record.changes:
                if field not in self._apply:
                    if self._unknown is None:
                        self._unknown = OldFields(OldState(self._version, dict(host.state.unknown)))
                    self._unknown.apply((field, payload, removed))
                elif removed == UNSET:
                    self._latest.pop(field, None)
                    host.state.cells[field].load([], b"", self._allowed)
                elif (function := self._apply[field]) is None:
                    self._latest[field] = payload
                else:
                    function(payload, removed, self._allowed)
        except Exception as error:
            raise self._incompatible_field(field, error) from error

    def _open_carried_state(self) -> None:
        host = self._host
        if host.carried_state is not None and host.unmigrated_state is None:
            host.unmigrated_state = OldState(host.carried_state.version, dict(host.carried_state.fields))

    def publish(self, field: str, encoded: bytes) -> None:
        """Apply the data that a workflow has set during its turn. The class or the saved state may lack that field."""
        host = self._host
        self._open_carried_state()
        if host.unmigrated_state is not None:
            self._old = self._old or OldFields(host.unmigrated_state)
            self._old.put(field, encoded)
        elif field in host.state.cells:
            host.state.cells[field].replay(msgspec.Raw(encoded), NOTHING, self._allowed)
        else:
            self._unknown = self._unknown or OldFields(OldState(self._version, dict(host.state.unknown)))
            self._unknown.put(field, encoded)

    def _choose(self, record: TurnRecord, noted: int) -> None:
        """Prepare the state that this turn's changes apply to, following the cases in the module docstring."""
        host = self._host
        if isinstance(host.agent, PlaceholderAgent):
            raise RecoveryError(host.agent.why)
        in_migration = record.message_type == MIGRATION_TYPE
        if record.state:
            self._begin_with(record.state)
        if record.state or (record.version and not record.changes and not in_migration):
            return
        current_version = self._version if host.unmigrated_state is None else host.unmigrated_state.version
        logged_version = record.version or noted or current_version
        migration_continues = in_migration and type(record) is CommitRecord
        if host.carried_state is not None and record.version == current_version and not in_migration:
            return
        if logged_version == self._version or (migration_continues and logged_version < self._version):
            self._migrate()
            if host.migrating and not in_migration:
                raise RecoveryError(f"agent {host.id}: its migration has changed since its turns were logged")
        elif not record.version or logged_version != current_version:
            raise RecoveryError(
                f"agent {host.id}: its turns need code with state_version {logged_version}, "
                f"and its class has {self._version}"
            )

    def _begin_with(self, encoded: bytes) -> None:
        host = self._host
        state = decode_old_state(encoded)
        self._latest.clear()
        self._unknown = None
        self._old = None
        host.state_is_logged = False
        self._loaded = state.version == self._version
        if state.version <= self._version:
            saved_state.stop_carrying(host)
        host.unmigrated_state = None if self._loaded else state
        if self._loaded:
            # The agent's own `restore` gets only the state after the last turn.
            if host.capture_cell is not None:
                host.capture_cell.restores_on_load = False
            try:
                load_fields(host.agent, state.fields, None, self._allowed)
            finally:
                if host.capture_cell is not None:
                    host.capture_cell.restores_on_load = True
            host.state_is_logged = state.fields.keys() == host.state.field_names()

    def _migrate(self) -> LoadResult | None:
        """Migrate the old state and return the outcome, or None if there is none to migrate."""
        host = self._host
        if host.unmigrated_state is None:
            return None
        old = host.unmigrated_state if self._old is None else self._old.state()
        self._old = None
        if old.version > self._version:
            raise RecoveryError(version_needed(host.id, old.version, self._version))
        saved_state.stop_carrying(host)
        saved_state.take_state(host, old.fields, old.version, self._allowed)
        if not host.migrating:
            return LoadResult(host.id, old.version, "loads")
        try:
            check_fields(type(host.agent), host.id, old.fields, old.version, self._allowed)
        except RecoveryError as error:
            return LoadResult(host.id, old.version, "raises", str(error))
        return LoadResult(host.id, old.version, "untried")

    def finish(self) -> LoadResult | None:
        """Load the final state into the agent. Return the outcome of its migration, or None if it needs none."""
        host = self._host
        if host.unmigrated_state is not None and (
            host.carried_state is not None or saved_state.must_carry(host, host.unmigrated_state.version)
        ):
            state = host.unmigrated_state if self._old is None else self._old.state()
            problem = host.carried_state.problem if host.carried_state and state.version == self._version else ""
            saved_state.carry(host, CarriedState(state.version, state.fields, problem))
        if host.carried_state is not None:
            return None
        if isinstance(host.agent, MissingKind) and host.stored_snapshot is None and not host.in_lifecycle_turn:
            raise RecoveryError(f"agent {host.id}: neither an epoch nor the log has its state, so its class is needed")
        if host.unmigrated_state is not None:
            return self._migrate()
        if self._unknown is not None:
            host.state.unknown = preserved_fields(host.agent, self._unknown.state().fields, self._allowed)
        field = ""
        try:
            for field, payload in self._latest.items():
                host.state.cells[field].replay(payload, NOTHING, self._allowed)
            if host.capture_cell is not None and (self._latest or self._loaded):
                field = host.capture_cell.name
                host.capture_cell.restore_agent()
        except Exception as error:
            raise self._incompatible_field(field, error) from error
        for field, cell in host.state.cells.items():
            try:
                read_field(cell, partial(preserving_records, host.state, cell.check_replayed))
            except Exception as error:  # a model's own validation may raise anything
                if saved_state.may_carry_own_version(host):
                    saved_state.carry_loaded_state(
                        host, f"field {field} does not fit its declared type: {describe(error)}"
                    )
                    break
                raise self._incompatible_field(field, error) from error
        return None

    def _incompatible_field(self, field: str, error: Exception) -> RecoveryError:
        host = self._host
        if host.unmigrated_state is not None:
            return RecoveryError(
                f"agent {host.id}: the logged value of field {field} "
                f"needs code with state_version {host.unmigrated_state.version}"
            )
        if field not in self._apply:
            return RecoveryError(f"agent {host.id}: its class has no field {field}, but the log contains it")
        return RecoveryError(
            f"agent {host.id}: the logged value of field {field} does not fit its declared type: {describe(error)}"
        )


def finish_all(states: Iterable[ReplayedState]) -> None:
    """Finish every state. A migration that fails for one agent blocks only that agent, as after any other load.

    Raises:
        RecoveryError: The code is incompatible, or a migration fails for a whole kind.
    """
    for example in incompatible_kinds([tried for state in states if (tried := state.finish()) is not None]).values():
        raise RecoveryError(example.why)
