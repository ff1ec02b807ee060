"""Mutants of the rules of `participant.agents.replay.script`, in both directions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from participant.agents.endings import blocked
from participant.agents.replay import acceptance, script
from participant.agents.replay.history import ReplayHistory
from participant.agents.replay.script import Script
from participant.runtime.cluster.operators.blocked_turns import BlockedTurns
from participant.runtime.execution.replay.exact import ExactReplay
from participant.runtime.execution.workflows.sending import Sender
from participant.testing.check.rehearsal import Rehearsal
from protocol import checks
from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.world.event_queue import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher

    _Function = Callable[..., object]


def _runs_of(workload: str, *, exits: bool = False) -> dict[str, Any]:
    """Return the setup for a workload."""
    return {"blind": False, "workload": workload, "world": {"exits": exits}}


def _returning(patcher: Patcher, owner: object, method: str, *, result: object = None) -> None:
    patcher.method(owner, method, lambda _: lambda *_arguments, **_keywords: result)


def _ignoring(patcher: Patcher, field: str) -> None:
    def make(original: _Function) -> _Function:
        return lambda recorded, line: original(recorded, replace(line, **{field: getattr(recorded, field)}))

    patcher.method(script, "_is_same", make)


def _assuming(patcher: Patcher, **wrong_facts: bool) -> None:
    def make(original: _Function) -> _Function:
        return lambda moment, sort, facts: original(moment, sort, {**facts, **wrong_facts})

    patcher.method(script, "binds", make)


@mutant("turn-ends-early", caught_by="I100 I102 I103", **_runs_of("exact"))
def _ends_early(patcher: Patcher) -> None:
    """A turn ends before all lines are reached."""

    def make(original: _Function) -> _Function:
        return lambda self, wanted: None if wanted == "end" else original(self, wanted)

    patcher.method(ExactReplay, "require_all", make)


@mutant("check-misses-hold", caught_by="I100 I102 I103", **_runs_of("waits"))
def _check_is_silent(patcher: Patcher) -> None:
    """Check passes a turn that its script will hold."""

    def make(original: _Function) -> _Function:
        def add(self: Rehearsal, level: str, agent: str, text: str, difference: str = "") -> None:
            if checks.EXACT_REPLAY.name not in text:
                original(self, level, agent, text, difference)

        return add

    patcher.method(Rehearsal, "_add", make)


@mutant("line-values-ignored", caught_by="I100 I102 I103", **_runs_of("payrolls"))
def line_values_ignored(patcher: Patcher) -> None:
    """A request fits a line with other values."""
    _ignoring(patcher, "values")


@mutant("line-length-ignored", caught_by="I100 I102 I103", **_runs_of("waits"))
def line_length_ignored(patcher: Patcher) -> None:
    """A wait fits a line with another length."""
    _ignoring(patcher, "seconds")


@mutant("new-request-overtakes", caught_by="I100 I102 I103", **_runs_of("waits"))
def new_request_overtakes(patcher: Patcher) -> None:
    """A new step does not wait for the lines."""
    _returning(patcher, Script, "must_wait")


@mutant("claimed-lines-lost", caught_by="I100 I102 I103", **_runs_of("exact"))
def claimed_lines_lost(patcher: Patcher) -> None:
    """A crash loses the lines of claims."""
    _returning(patcher, Script, "_restore_claimed_lines")


@mutant("held-run-stores-changes", caught_by="I100 I102 I103", **_runs_of("exact"))
def held_run_stores_changes(patcher: Patcher) -> None:
    """A run changes the stored history before it is held."""
    _returning(patcher, ReplayHistory, "freeze")


@mutant("edited-retry-unbound", caught_by="I100 I102 I103", **_runs_of("exact"))
def edited_retry_unbound(patcher: Patcher) -> None:
    """A script never binds edited code after a failure."""
    _assuming(patcher, edited=False)


@mutant("script-outlives-reply", caught_by="I100 I102 I103", **_runs_of("waits"))
def script_outlives_reply(patcher: Patcher) -> None:
    """A script binds after another reply."""
    _returning(patcher, Script, "reply")


@mutant("script-outlives-state", caught_by="I100 I102 I103", **_runs_of("books"))
def script_outlives_state(patcher: Patcher) -> None:
    """A script binds after another state."""
    _assuming(patcher, same_input=True)


@mutant("tasks-keep-lanes", caught_by="I100 I102 I103", **_runs_of("mixed-unchanged"))
def tasks_keep_lanes(patcher: Patcher) -> None:
    """Tasks must start in the recorded order."""
    _returning(patcher, Script, "_find_lane")


@mutant(
    "replayed-signal-waits",
    caught_by="I103 I141",
    blind=False,
    workload="sagas",
    faults=setups.repeated("crash", (2000, 2700, 3400), who="p1"),
    world={"features": ["cancels"], "faults_ns": 4 * SECOND},
)
def replayed_signal_waits(patcher: Patcher) -> None:
    """A child's replayed cancellation counts as new."""
    _returning(patcher, Sender, "_is_new", result=True)


@mutant("accepted-turn-held", caught_by="I100 I102 I103", **_runs_of("exact", exits=True))
def accepted_turn_held(patcher: Patcher) -> None:
    """A run ignores the acceptance."""
    _returning(patcher, acceptance, "use")


@mutant("ended-turn-stays", caught_by="I100 I102 I103", **_runs_of("exact", exits=True))
def ended_turn_stays(patcher: Patcher) -> None:
    """An ended turn keeps its message."""

    async def log_nothing(*_arguments: object) -> None:
        """The logged decision would end the turn too."""

    _returning(patcher, BlockedTurns, "_end")
    patcher.method(BlockedTurns, "_log_end", lambda _: log_nothing)


@mutant("preview-without-effects", caught_by="I100 I102 I103", **_runs_of("exact", exits=True))
def preview_without_effects(patcher: Patcher) -> None:
    """A preview omits side effects."""
    _returning(patcher, blocked, "effects_of", result={})
