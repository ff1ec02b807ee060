"""The catalog of mutants: deliberate bugs that test the simulator's oracles. `Options.mutant` selects one.

A mutant is a function in one of this package's folders that patches Cleancut's code for one run. Its `@mutant`
decorator lists the options and faults that the bug needs in order to have an effect. By default, the leader's own
validation of each cut (the assembler) is disabled, so that an oracle has to find the bug. Each mutant must be caught
within 2,000 seeds.

`cleancut simulate mutants --write simulations/mutants/README.md` updates the table of results.
"""

from __future__ import annotations

from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final

from simulations.mutants.registry import DECLARED, Mutant
from simulations.world.patcher import Patcher

if TYPE_CHECKING:
    from collections.abc import Iterator


def _load_all() -> dict[str, Mutant]:
    for file in sorted(Path(__file__).parent.glob("*/[!_]*.py")):
        import_module(f"{__package__}.{file.parent.name}.{file.stem}")
    # The order must not depend on which of the modules was imported first.
    return dict(sorted(DECLARED.items(), key=lambda item: item[1].patch.__module__))


MUTANTS: Final = _load_all()
"""All mutants by name, in the order of the table in ``simulations/mutants/README.md``."""


@contextmanager
def mutant_enabled(name: str) -> Iterator[None]:
    """Switch a mutant on for one run; "" for none.

    Raises:
        KeyError: There is no such mutant.
    """
    patcher = Patcher()
    try:
        if name:
            mutant = MUTANTS[name]
            if mutant.blind:
                _disable_cut_validation(patcher)
            mutant.patch(patcher)
        yield
    finally:
        patcher.undo()


def _disable_cut_validation(patcher: Patcher) -> None:
    """Switch off the checks of the assembler and of channels."""
    import coordinator.leader.assembler as assembler
    import protocol.offline.verify as verify
    import protocol.snapshot.cut as cut

    patcher.method(cut, "check_cut", lambda _: lambda *_args, **_more: None)
    patcher.method(verify, "violations", lambda _: lambda *_args, **_more: iter(()))
    patcher.method(assembler, "_mismatch", lambda _: lambda *_args: None)


def unknown_mutant_message(name: str) -> str:
    """Return the error message for an unknown mutant, with suggestions."""
    from difflib import get_close_matches

    near = ", ".join(get_close_matches(name, MUTANTS, n=3, cutoff=0.0))
    return (
        f"there is no mutant {name!r}; there are {len(MUTANTS)}, of which the closest are {near}; "
        "`cleancut simulate mutants` lists them all"
    )
