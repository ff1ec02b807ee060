"""Mutants of `participant.legacy`, in both directions. The `adopted` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.replay.script import Script
from participant.agents.steps.matching import Matcher
from participant.legacy.adoption import Adoption
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("old-record-misread", caught_by="I104", blind=False, workload="adopted")
def old_record_misread(patcher: Patcher) -> None:
    """A step of an old turn is not read as its record was."""
    patcher.method(Adoption, "prepare", lambda _: lambda self, call: None)


@mutant("rotated-key-diverges", caught_by="I104", blind=False, workload="adopted")
def rotated_key_diverges(patcher: Patcher) -> None:
    """An old turn stops at another self or closure on unchanged code."""
    patcher.method(Adoption, "take_despite_bound_values", lambda _: lambda self, call, record: False)


@mutant("lent-record-forgotten", caught_by="I104", blind=False, workload="adopted")
def lent_record_forgotten(patcher: Patcher) -> None:
    """A call runs again after a similar one has got its record."""
    patcher.method(Matcher, "lent_record", lambda _: lambda self, call: None)


@mutant("old-random-sleep-held", caught_by="I104", blind=False, workload="adopted")
def old_random_sleep_held(patcher: Patcher) -> None:
    """The script of an adopted turn holds the code that has written it."""
    patcher.method(Script, "is_lenient", lambda _: False)


@mutant("adopted-turn-unprotected", caught_by="I104", blind=False, workload="adopted")
def adopted_turn_unprotected(patcher: Patcher) -> None:
    """The script of an adopted turn lets edited code pass."""
    patcher.method(Script, "is_lenient", lambda _: True)
