"""Mutants of the rules for new handlers, message fields and state fields. The workload `routine` catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.members import Members
from participant.agents.persistence import loading
from participant.agents.persistence.logged_state import OldFields
from participant.agents.versions import policy
from participant.agents.versions.policy import MessageVersions

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def new_field_ignored(patcher: Patcher) -> None:
    """Any value of an unknown message field counts as its default."""
    patcher.method(policy, "is_default", lambda _: lambda field, value: True)


def catalogs_not_sent(patcher: Patcher) -> None:
    """The leader tells no worker what the others can read."""
    patcher.method(Members, "broadcast_catalogs", lambda _: lambda self: None)


def undone_release_forgotten(patcher: Patcher) -> None:
    """After a rollout is reverted, old code handles a message that it can only partly read."""
    patcher.method(MessageVersions, "_is_newer", lambda _: lambda self, key, shape, own: False)


def unknown_state_dropped(patcher: Patcher) -> None:
    """Old code loads an agent without the fields that its class lacks."""
    patcher.method(loading, "preserved_fields", lambda _: lambda agent, fields, allowed: ())


def unknown_changes_skipped(patcher: Patcher) -> None:
    """A log replay skips the changes of fields that it cannot decode."""
    patcher.method(OldFields, "apply", lambda _: lambda self, change: None)
