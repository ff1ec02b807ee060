"""`Mutant`, and the decorator that declares a function as one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from simulations.options import Fault
from simulations.world.patcher import Patcher

Patch = Callable[[Patcher], None]


@dataclass(frozen=True, kw_only=True)
class Mutant:
    """A deliberate bug and the kind of run that exposes it."""

    what: str
    """A one-line description of the bug."""
    patch: Patch
    caught_by: tuple[str, ...]
    """The invariants that should catch it. A failure for any other reason does not test their oracles."""
    blind: bool = True
    """Switch the assembler's checks off."""
    recovery: bool = False
    """Needs `Options.recovery`: the bug is in rollbacks."""
    elsewhere: bool = False
    """Needs `Options.elsewhere`: the bug is in placement or renames."""
    turns: bool = False
    """Needs turn logs."""
    deploys: bool = False
    """Needs `Options.deploys`: the bug is in handovers."""
    adaptive: bool = False
    """Needs the adaptive policy, which skips epochs."""
    collects: bool = False
    """Needs garbage collection of epochs."""
    asks: bool = False
    """Needs operator requests that are timed to a failpoint."""
    cut_off: bool = False
    """Needs a partitioned host: the bug is in effect leases."""
    blocked: bool = False
    """Needs a blocked event loop."""
    markers: Literal["all", "in-use", "mixed"] = "all"
    """The value of `Options.markers` in its runs."""
    faults: tuple[str | Fault, ...] | None = None
    """Fixed faults or fault kinds, for a bug that random faults rarely expose. None keeps the seed's faults."""
    world: Mapping[str, Any] = field(default_factory=dict)
    """Options that override the generated ones."""
    workload: str | None = None
    """The only workload that exposes the bug, or None for any."""


DECLARED: Final[dict[str, Mutant]] = {}
"""The mutants of the modules that have been imported. `simulations.mutants.catalog` imports them all."""


def mutant(name: str, *, caught_by: str, **setup: Any) -> Callable[[Patch], Patch]:  # noqa: ANN401 - fields of `Mutant`
    """Declare a function as a mutant. The first line of its docstring describes the bug.

    Args:
        name: The value of `--mutant` that selects it.
        caught_by: The invariants that should catch it, separated by spaces.
        **setup: Other fields of `Mutant`, which describe the runs in which the bug has an effect.

    Raises:
        ValueError: Another mutant has this name.
    """

    def declare(patch: Patch) -> Patch:
        if name in DECLARED:
            raise ValueError(f"{DECLARED[name].patch.__module__} already has a mutant {name!r}; choose another name")
        DECLARED[name] = Mutant(what=_description(patch), patch=patch, caught_by=tuple(caught_by.split()), **setup)
        return patch

    return declare


def _description(patch: Patch) -> str:
    """Return the docstring's first line as a phrase for a table. An acronym at its start keeps its case."""
    sentence = (patch.__doc__ or "").partition("\n")[0].removesuffix(".")
    if sentence[:2].isalpha() and sentence[:2].isupper():
        return sentence
    return sentence[:1].lower() + sentence[1:]
