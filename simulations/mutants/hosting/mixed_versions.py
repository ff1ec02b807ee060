"""Mutants of the rules for new handlers, message fields and state fields. The workload `routine` catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.members import Members
from participant.agents.persistence import loading
from participant.agents.persistence.logged_state import OldFields
from participant.agents.versions import policy
from participant.agents.versions.policy import MessageVersions
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("new-field-ignored", caught_by="P16", workload="routine", blind=False)
def new_field_ignored(patcher: Patcher) -> None:
    """An old worker ignores a new field of a message.

    Any value of an unknown message field counts as its default.
    """
    patcher.method(policy, "is_default", lambda _: lambda field, value: True)


@mutant("catalogs-not-sent", caught_by="P16", workload="routine", blind=False)
def catalogs_not_sent(patcher: Patcher) -> None:
    """No worker learns which messages the others can read."""
    patcher.method(Members, "broadcast_catalogs", lambda _: lambda self: None)


@mutant("undone-release-forgotten", caught_by="P16", workload="routine", blind=False)
def undone_release_forgotten(patcher: Patcher) -> None:
    """After a rollout is reverted, old code handles a message that it can only partly read."""
    patcher.method(MessageVersions, "_is_newer", lambda _: lambda self, key, shape, own: False)


@mutant("unknown-state-dropped", caught_by="P16", workload="routine", blind=False)
def unknown_state_dropped(patcher: Patcher) -> None:
    """Old code does not write a new state field back.

    Old code loads an agent without the fields that its class lacks.
    """
    patcher.method(loading, "preserved_fields", lambda _: lambda agent, fields, allowed: ())


@mutant("unknown-changes-skipped", caught_by="P16", workload="routine", blind=False)
def unknown_changes_skipped(patcher: Patcher) -> None:
    """Old code does not replay the logged changes of a new state field.

    A log replay skips the changes of fields that it cannot decode.
    """
    patcher.method(OldFields, "apply", lambda _: lambda self, change: None)
