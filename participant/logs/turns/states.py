"""Applies the changes of logged turns to the state that they were made on, and migrates afterwards. Pure.

Each turn names its state version. These are the cases, in this order:

=============================================================  ================================================
the turn                                                       its changes go to
=============================================================  ================================================
brings its state along                                         that state, which replaces what the agent has
has changed no field, as a cancelled one                       no state, so each fits
has the version of carried state                               the carried bytes
has the version of the class                                   the agent's fields, after their migration if due
has the version of the saved state                             the saved bytes; `finish` migrates them
has another one, or is of a release that logged no version     nothing: the code does not fit
=============================================================  ================================================

State that ends up newer than the class is carried as bytes, if the host allows it (`participant.agents.persistence.carried`).
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from participant.agents.hosting.placeholder import Unmade
from participant.agents.persistence.carried import CarriedState, MissingKind, version_needed
from participant.agents.persistence.compatibility import Tried, unfit_kinds
from participant.agents.persistence.loading import check_fields, load_fields, preserved_fields, preserving_records
from participant.agents.persistence.logged_state import OldFields
from participant.agents.persistence.migration_turn import OldState, decode_old_state
from participant.logs.turns.records import CommitRecord
from participant.state.cells import WholeCell
from participant.state.changes import NOTHING, UNSET
from participant.state.keyed_state import KeyedState
from protocol.calls import UNDO_FIELD
from protocol.envelope import MIGRATION_TYPE
from protocol.errors import RecoveryError, describe

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import msgspec

    from participant.agents.hosting.host import AgentHost
    from participant.logs.turns.records import TurnRecord
    from participant.state.encoding.serializers import PickleAllowed

log: Final = logging.getLogger("cleancut.participant")


class ReplayedState:
    """The state of one agent during a replay.

    Args:
        host: It may have `AgentHost.unmigrated` state.
        allowed: The right to unpickle.
    """

    __slots__ = ("_allowed", "_apply", "_host", "_latest", "_loaded", "_old", "_unknown", "_version")

    def __init__(self, host: AgentHost, allowed: PickleAllowed | None) -> None:
        self._host = host
        self._allowed = allowed
        self._version = host.agent.state_version
        self._old: OldFields | None = None
        """`AgentHost.unmigrated`, once a turn has changed it."""
        self._unknown: OldFields | None = None
        """The fields that the class lacks, once a turn has changed one of them."""
        self._loaded = False
        """A turn has brought a state along."""
        self._latest: dict[str, msgspec.Raw] = {}
        """The last change of fields for which only that counts. It is decoded once, at the end."""
        self._apply: dict[str, Callable[[msgspec.Raw, msgspec.Raw, PickleAllowed | None], None] | None] = {}
        for name, cell in host.state.cells.items():
            whole = not isinstance(cell, KeyedState) and getattr(cell, "form", None) is None
            self._apply[name] = None if whole or isinstance(cell, WholeCell) else cell.replay
        self._apply.setdefault(UNDO_FIELD, lambda *_: None)

    def turn(self, record: TurnRecord, noted: int) -> None:
        """Apply a turn's changes. `noted` is the version that other records name for a turn without one; 0: none does.

        Raises:
            RecoveryError: The code does not fit.
        """
        host = self._host
        if host.carried is not None and host.unmigrated is None:
            host.unmigrated = OldState(host.carried.version, dict(host.carried.fields))
        if record.state or record.version != self._version or host.unmigrated is not None or not record.version:
            self._choose(record, noted)
        field = ""
        try:
            if host.unmigrated is not None:
                old = self._old = self._old or OldFields(host.unmigrated)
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
            raise self._misfit(field, error) from error

    def _choose(self, record: TurnRecord, noted: int) -> None:
        host = self._host
        if isinstance(host.agent, Unmade):
            raise RecoveryError(host.agent.why)
        in_migration = record.message_type == MIGRATION_TYPE
        if record.state:
            self._begin_with(record.state)
        if record.state or (record.version and not record.changes and not in_migration):
            return
        held = self._version if host.unmigrated is None else host.unmigrated.version
        logged = record.version or noted or held
        migration_continues = in_migration and type(record) is CommitRecord
        if host.carried is not None and record.version == held and not in_migration:
            return
        if logged == self._version or (migration_continues and logged < self._version):
            self._migrate()
            if host.migrating and not in_migration:
                raise RecoveryError(f"agent {host.id}: its migration has changed since its turns were logged")
        elif not record.version or logged != held:
            raise RecoveryError(
                f"agent {host.id}: its turns need code with state_version {logged}, and its class has {self._version}"
            )

    def _begin_with(self, encoded: bytes) -> None:
        host, state = self._host, decode_old_state(encoded)
        self._latest.clear()
        self._unknown = None
        self._old, host.state_is_logged = None, False
        self._loaded = state.version == self._version
        if state.version <= self._version:
            host.stop_carrying()
        host.unmigrated = None if self._loaded else state
        if self._loaded:
            # The agent's own `restore` gets only the state after the last turn.
            if host.whole is not None:
                host.whole.gives = False
            try:
                load_fields(host.agent, state.fields, None, self._allowed)
            finally:
                if host.whole is not None:
                    host.whole.gives = True
            host.state_is_logged = state.fields.keys() == host.state.field_names()

    def _migrate(self) -> Tried | None:
        """None: there was nothing to migrate."""
        host = self._host
        if host.unmigrated is None:
            return None
        old, self._old = host.unmigrated if self._old is None else self._old.state(), None
        if old.version > self._version:
            raise RecoveryError(version_needed(host.id, old.version, self._version))
        host.stop_carrying()
        host.take_state(old.fields, old.version, self._allowed)
        if not host.migrating:
            return Tried(host.id, old.version, "loads")
        try:
            check_fields(type(host.agent), host.id, old.fields, old.version, self._allowed)
        except RecoveryError as error:
            return Tried(host.id, old.version, "raises", str(error))
        return Tried(host.id, old.version, "untried")

    def finish(self) -> Tried | None:
        """Give the agent what the turns have come to. Returns what came of its migration; None: it needs none."""
        host = self._host
        if host.unmigrated is not None and (host.carried is not None or host.must_carry(host.unmigrated.version)):
            state = host.unmigrated if self._old is None else self._old.state()
            problem = host.carried.problem if host.carried and state.version == self._version else ""
            host.carry(CarriedState(state.version, state.fields, problem))
        if host.carried is not None:
            return None
        if isinstance(host.agent, MissingKind) and host.stored is None and not host.beginning:
            raise RecoveryError(f"agent {host.id}: neither an epoch nor the log has its state, so its class is needed")
        if host.unmigrated is not None:
            return self._migrate()
        if self._unknown is not None:
            host.state.unknown = preserved_fields(host.agent, self._unknown.state().fields, self._allowed)
        field = ""
        try:
            for field, payload in self._latest.items():
                host.state.cells[field].replay(payload, NOTHING, self._allowed)
            if host.whole is not None and (self._latest or self._loaded):
                field = host.whole.name
                host.whole.give_to_agent()
        except Exception as error:
            raise self._misfit(field, error) from error
        for field, cell in host.state.cells.items():
            try:
                preserving_records(host.state, cell.check_replayed)
            except Exception as error:  # noqa: BLE001 - a model's own validation may raise anything
                if host.may_carry_own_version:
                    host.carry_loaded_state(f"field {field} does not fit its declared type: {describe(error)}")
                    break
                # Nobody else can run this agent, and its code may have dropped a nested field on purpose.
                log.warning(
                    "agent %s: not all that is logged of field %s fits its class: %s. Raise its state_version, with a migration",
                    host.id,
                    field,
                    describe(error),
                )
        return None

    def _misfit(self, field: str, error: Exception) -> RecoveryError:
        host = self._host
        if host.unmigrated is not None:
            return RecoveryError(
                f"agent {host.id}: what is logged of field {field} needs code with state_version {host.unmigrated.version}"
            )
        if field not in self._apply:
            return RecoveryError(f"agent {host.id}: its class has no field {field} that the log holds")
        return RecoveryError(
            f"agent {host.id}: what is logged of field {field} does not fit its declared type: {describe(error)}"
        )


def finish_all(states: Iterable[ReplayedState]) -> None:
    """`ReplayedState.finish` for each. One agent whose migration raises waits by itself, as after any other load.

    Raises:
        RecoveryError: The code does not fit, or its migration raises for a whole kind.
    """
    for example in unfit_kinds([tried for state in states if (tried := state.finish()) is not None]).values():
        raise RecoveryError(example.why)
