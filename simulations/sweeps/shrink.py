"""Minimizes a failing run's faults and cluster, keeping only variants that break the same invariant.

Faults are removed by delta debugging (Zeller's ddmin over the list), first whole kinds, then single faults. Then the
number of participants, the length, the overlap and similar options are lowered one by one. Each trial is a whole run,
so their number is limited. Every smaller run is handed to the caller at once, so that an interrupted shrinking has a
result, too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from simulations.build import build_digest
from simulations.options import LIMITS, Fault, Options, Run, check_run
from simulations.run import Outcome, run
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TRIALS_MAX: Final = 400
NODES_MIN: Final = 2
"""Fewest participants: faults of channels need two ends."""


class Shrinker:
    """Shrinks one failing run."""

    def __init__(
        self,
        spec: Run,
        outcome: Outcome,
        *,
        tell: Callable[[str], None],
        trials_max: int = TRIALS_MAX,
        carry_out: Callable[[Run], Outcome] = run,
        smaller: Callable[[Run], None] = lambda what: None,
    ) -> None:
        """Start from a failing run.

        Args:
            spec: The failing run.
            outcome: Its outcome.
            tell: Called with progress messages.
            trials_max: Maximum number of runs to try.
            carry_out: Executes a run.
            smaller: Called with each smaller run, ready to be stored.
        """
        assert not outcome.ok, "only a failing run can be made smaller"
        self.what = spec
        self.outcome = outcome
        self.trials = 0
        self._found_with = f"found with seed {spec.options.seed}: {outcome.text[:300]}"
        self._tell = tell
        self._trials_max = trials_max
        self._carry_out = carry_out
        self._smaller = smaller

    def shrink(self) -> Run:
        """Shrink. Returns the smallest run found that breaks the same invariant."""
        self._without_kinds()
        self._ddmin()
        for trial in self.smaller_worlds():
            if self.fails(trial):
                self._tell(f"{self.trials} trials: a smaller world")
        self._ddmin()
        return self.result()

    def result(self) -> Run:
        """The smallest run so far, ready to be stored."""
        return msgspec.structs.replace(
            self.what,
            invariant=self.outcome.invariant,
            note=self._found_with,
            build=build_digest(),
            digest=self.outcome.digest,
        )

    def fails(self, trial: Run) -> bool:
        """Try a run, and keep it if it breaks the same invariant."""
        try:
            check_run(trial)
        except ValueError:
            return False  # a fault names a participant that this cluster does not have
        outcome = self.attempt(trial)
        if outcome is None or (outcome.kind, outcome.invariant) != (self.outcome.kind, self.outcome.invariant):
            return False
        if trial.options.workload == "mixed" and sort_of(outcome.text) != sort_of(self.outcome.text):
            # In this workload, different bugs can break the same invariant.
            return False
        self.what = trial
        self.outcome = outcome
        self._smaller(self.result())
        return True

    def attempt(self, trial: Run) -> Outcome | None:
        """Execute a trial, or return None if the trial budget is used up."""
        if self.trials >= self._trials_max:
            return None
        self.trials += 1
        return self._carry_out(trial)

    def _without_kinds(self) -> None:
        for kind in sorted({fault.kind for fault in self.what.faults}):
            rest = [fault for fault in self.what.faults if fault.kind != kind]
            if self.fails(with_faults(self.what, rest)):
                self._tell(f"{self.trials} trials: without {kind}, {len(rest)} faults left")

    def _ddmin(self) -> None:
        parts = 2
        while len(self.what.faults) >= 1 and self.trials < self._trials_max:
            faults = self.what.faults
            size = max(1, len(faults) // parts)
            for start in range(0, len(faults), size):
                if self.fails(with_faults(self.what, faults[:start] + faults[start + size :])):
                    self._tell(f"{self.trials} trials: {len(self.what.faults)} faults left")
                    parts = max(2, parts - 1)
                    break
            else:
                if size == 1:
                    return
                parts = min(len(faults), 2 * parts)

    def smaller_worlds(self) -> Iterator[Run]:
        """Runs to try, each made from the smallest so far."""
        while self.what.options.nodes > NODES_MIN:
            before = self.what
            yield with_options(before, nodes=before.options.nodes - 1)
            if self.what is before:
                break
        for feature in self.what.options.features:
            yield with_options(self.what, features=[name for name in self.what.options.features if name != feature])
        if self.what.options.change:
            yield with_options(self.what, change="", change_ns=0)
        yield from self.shorter_runs()
        yield from self.simpler_worlds(workload="bank", topology="mesh", burst=1, tick_ns=500 * MS)

    def shorter_runs(self) -> Iterator[Run]:
        """Try shorter phases of faults: one that ends soon after the last fault, and still shorter ones."""
        last = max((fault.at_ns + fault.for_ns for fault in self.what.faults), default=0)
        starts = max((fault.at_ns for fault in self.what.faults), default=0)
        for bound in (last + SECOND, starts + SECOND, SECOND):
            if bound < self.what.options.faults_ns:
                yield with_options(self.what, faults_ns=bound)

    def simpler_worlds(self, **more: Any) -> Iterator[Run]:  # noqa: ANN401 - options of any type
        """Try to set one option after the other to its usual value.

        Args:
            more: Options that only some runs have.
        """
        plain: dict[str, Any] = {
            "coordinators": 1,
            "max_concurrent": 1,
            "broker": False,
            "disk": False,
            "pause_ns": 0,
            "slice_steps": 64,
            **{name: getattr(Options(seed=0), name) for name in LIMITS},
            **more,
        }
        for name, value in plain.items():
            if getattr(self.what.options, name) != value:
                yield with_options(self.what, **{name: value})


def sort_of(text: str) -> str:
    """Classify a failure by the first words of its message, ignoring those that contain digits."""
    return " ".join([word for word in text.partition(":")[0].split() if not any(map(str.isdigit, word))][:6])


def with_options(spec: Run, **changes: Any) -> Run:  # noqa: ANN401 - options of any type
    """The run with other options."""
    return msgspec.structs.replace(spec, options=msgspec.structs.replace(spec.options, **changes))


def with_faults(spec: Run, faults: list[Fault]) -> Run:
    """The run with other faults."""
    return msgspec.structs.replace(spec, faults=faults)
