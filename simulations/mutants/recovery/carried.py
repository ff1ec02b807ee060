"""Mutants of failover to a host that lacks an agent's class and so *carries* its state as undecoded bytes.

The `routine` workload catches them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.persistence.carried import MissingKind
from participant.agents.persistence.logged_state import OldFields
from participant.machine.router import Router
from participant.snapshots import capture
from protocol.errors import RecoveryError
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("failover-needs-code", caught_by="P16", workload="routine", blind=False)
def failover_needs_code(patcher: Patcher) -> None:
    """A recovery worker rejects agents whose class its host lacks."""

    def refuse(_self: MissingKind, agent: str) -> None:
        raise RecoveryError(f"this code has no class for {agent}")

    patcher.method(MissingKind, "__init__", lambda _: refuse)


@mutant("carried-turns-lost", caught_by="I17", workload="routine", blind=False)
def carried_turns_lost(patcher: Patcher) -> None:
    """Logged turns are not applied to state that is carried as bytes."""
    patcher.method(OldFields, "apply", lambda _: lambda self, change: None)


@mutant("carried-state-unsaved", caught_by="I26", workload="routine", blind=False)
def carried_state_unsaved(patcher: Patcher) -> None:
    """An epoch saves a carried agent without its state.

    An epoch saves the empty fields of the local class instead of the carried state.
    """
    patcher.method(capture, "freeze_agent", lambda freeze: lambda *args: freeze(*args)._replace(carried=None))


@mutant("newer-state-refused", caught_by="P16", workload="routine", blind=False)
def newer_state_refused(patcher: Patcher) -> None:
    """An old worker refuses shards because some of their agents have a newer state.

    An old worker leaves shards with newer state to other members, although none of them can run it.
    """
    patcher.method(Router, "has_code_for", lambda _: lambda self, agent, version: True)
