"""Mutants of the rules of `participant.agents.replay.script`, in both directions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from participant.agents.failures import blocked
from participant.agents.replay import acceptance, script
from participant.agents.replay.history import ReplayHistory
from participant.agents.replay.script import Script
from participant.runtime.cluster.operators.blocked_turns import BlockedTurns
from participant.runtime.execution.replay.exact import ExactReplay
from participant.runtime.execution.workflows.sending import Sender
from participant.testing.check.rehearsal import Rehearsal
from protocol import checks

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher

    _Patch = Callable[[Patcher], None]
    _Function = Callable[..., object]


class Bug(NamedTuple):
    """A mutant, and the runs that catch it."""

    what: str
    patch: _Patch
    workload: str
    exact: str = "always"
    """The value of `Options.exact`. `books` chooses its level itself."""
    exits: bool = False


def _returning(owner: object, method: str, *, result: object = None) -> _Patch:
    return lambda patcher: patcher.method(owner, method, lambda _: lambda *_arguments, **_keywords: result)


def _ignoring(field: str) -> _Patch:
    def make(original: _Function) -> _Function:
        return lambda recorded, line: original(recorded, replace(line, **{field: getattr(recorded, field)}))

    return lambda patcher: patcher.method(script, "_is_same", make)


def _assuming(**wrong_facts: bool) -> _Patch:
    def make(original: _Function) -> _Function:
        return lambda moment, sort, facts, enabled: original(moment, sort, {**facts, **wrong_facts}, enabled)

    return lambda patcher: patcher.method(script, "binds", make)


def _ends_early(patcher: Patcher) -> None:
    def make(original: _Function) -> _Function:
        return lambda self, wanted: None if wanted == "end" else original(self, wanted)

    patcher.method(ExactReplay, "require_all", make)


def _check_is_silent(patcher: Patcher) -> None:
    def make(original: _Function) -> _Function:
        def add(self: Rehearsal, level: str, agent: str, text: str) -> None:
            if checks.EXACT_REPLAY.name not in text:
                original(self, level, agent, text)

        return add

    patcher.method(Rehearsal, "_add", make)


BUGS: Final = {
    "line-values-ignored": Bug("a request fits a line with other values", _ignoring("values"), "payrolls"),
    "line-length-ignored": Bug("a wait fits a line with another length", _ignoring("seconds"), "waits"),
    "new-request-overtakes": Bug("a new step does not wait for the lines", _returning(Script, "must_wait"), "waits"),
    "turn-ends-early": Bug("a turn ends before all lines are reached", _ends_early, "exact"),
    "claimed-lines-lost": Bug(
        "a crash loses the lines of claims", _returning(Script, "_restore_claimed_lines", result=False), "exact"
    ),
    "edited-retry-unbound": Bug("a script never binds edited code after a failure", _assuming(edited=False), "exact"),
    "script-outlives-level": Bug(
        "a lower level does not drop the script", _returning(ReplayHistory, "drop_script"), "exact", "mixed"
    ),
    "script-outlives-reply": Bug("a script binds after another reply", _returning(Script, "reply"), "waits"),
    "script-outlives-state": Bug("a script binds after another state", _assuming(same_input=True), "books", ""),
    "tasks-keep-lanes": Bug(
        "tasks must start in the recorded order", _returning(Script, "_find_lane"), "mixed-unchanged"
    ),
    "replayed-signal-waits": Bug(
        "a child's replayed cancellation counts as new", _returning(Sender, "_is_new", result=True), "sagas"
    ),
    "check-misses-hold": Bug("check passes a turn that its script will hold", _check_is_silent, "waits"),
    "accepted-turn-held": Bug("a run ignores the acceptance", _returning(acceptance, "use"), "exact", exits=True),
    "ended-turn-stays": Bug("an ended turn keeps its message", _returning(BlockedTurns, "_end"), "exact", exits=True),
    "preview-without-effects": Bug(
        "a preview omits side effects", _returning(blocked, "effects_of", result={}), "exact", exits=True
    ),
}
