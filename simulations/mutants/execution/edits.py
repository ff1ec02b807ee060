"""Mutants of call identity, harmless steps, commits and `Context.patched`. The `edits` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from participant.agents.replay import before_commit
from participant.agents.replay.binding import Moment
from participant.agents.replay.history import ReplayHistory
from participant.agents.replay.unreached import Unreached
from participant.agents.steps import identify, table
from participant.agents.steps.comparison import match_of
from participant.agents.steps.heuristics.fresh import Fresh
from participant.agents.steps.identity import Match
from participant.agents.steps.matching import Matcher
from participant.agents.steps.rules import Call
from participant.runtime.execution.calls.outgoing_call import OutgoingCall
from participant.runtime.execution.replay import identities, patches
from participant.runtime.execution.replay.omissions import Omissions
from participant.runtime.execution.replay.records import RunRecords
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


_ORDERS: Final[dict[str, Any]] = {"blind": False, "workload": "edits", "world": {"workload": "edits"}}
"""`world` selects orders with the odd seeds too."""
_WITHOUT_SCRIPTS: Final[dict[str, Any]] = {**_ORDERS, "world": _ORDERS["world"] | setups.NO_SCRIPTS}


def _returns(patcher: Patcher, owner: object, name: str, *, result: object) -> None:
    patcher.method(owner, name, lambda _: lambda *_arguments, **_keywords: result)


def _no_step_binds(patcher: Patcher, moment: Moment) -> None:
    def mutate(steps: Callable[..., Any]) -> Callable[..., Any]:
        return lambda self, asked, *rest: iter(()) if asked is moment else steps(self, asked, *rest)

    patcher.method(Unreached, "steps", mutate)


@mutant("equal-record-missed", caught_by="I100", **_ORDERS)
def _equal_record_missed(patcher: Patcher) -> None:
    """A call does not get its equal record."""
    _returns(patcher, Matcher, "_equal", result=None)

    def without_equal(original: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, call, *lane: (
            record for record in original(self, call, *lane) if match_of(record, call) is not Match.EQUAL
        )

    patcher.method(Matcher, "candidates", without_equal)


def _variables(patcher: Patcher, change: Callable[[Fresh], Fresh]) -> None:
    def mutate(find: Callable[..., Any]) -> Callable[..., Any]:
        return lambda text, now, kinds, *extra: find(text, now, change(kinds), *extra)

    patcher.method(identify, "find_variables", mutate)


def _repetition(patcher: Patcher, **evidence: bool) -> None:
    def mutate(judge: Callable[..., Any]) -> Callable[..., Any]:
        return lambda effect, **facts: judge(effect, **(facts | evidence))

    patcher.method(before_commit, "judge_repetition", mutate)


@mutant("hidden-fields-ignored", caught_by="I100", **_ORDERS)
def _hidden_fields_ignored(patcher: Patcher) -> None:
    """Values that model_dump hides do not count."""

    def mutate(original: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments, **keywords: (original(*arguments, **keywords)[0], [])

    patcher.method(identities, "identify_arguments", mutate)


@mutant("default-field-counts", caught_by="I100", **_ORDERS)
def _default_field_counts(patcher: Patcher) -> None:
    """A new field at its default makes another call."""
    patcher.method(identify, "without_defaults", lambda _: lambda form: form)


@mutant("added-step-parks", caught_by="I100", **_WITHOUT_SCRIPTS)
def _added_step_parks(patcher: Patcher) -> None:
    """A new harmless step waits for the recorded payments."""
    patcher.method(Call, "may_overtake", lambda _: property(lambda call: call.repeatable))


_UNREACHED: Final = patches._UnreachedRecords  # noqa: SLF001 - a mutant


@mutant("clock-counts", caught_by="I100", **_ORDERS)
def clock_counts(patcher: Patcher) -> None:
    """A clock reading in a closure makes another call."""
    _variables(patcher, lambda kinds: kinds & ~Fresh.CLOCK)


@mutant("date-counts", caught_by="I100", **_ORDERS)
def date_counts(patcher: Patcher) -> None:
    """Today's date in a closure makes another call."""
    _variables(patcher, lambda kinds: kinds & ~Fresh.DATE)


@mutant("uuid-ignored", caught_by="I100", **_ORDERS)
def uuid_ignored(patcher: Patcher) -> None:
    """A UUID does not count."""
    _variables(patcher, lambda kinds: kinds | Fresh.UUID)


@mutant("divergence-ignored", caught_by="I100", **_ORDERS)
def divergence_ignored(patcher: Patcher) -> None:
    """A different call gets the next record."""
    _returns(patcher, table, "_is_same_call", result=True)


@mutant("bound-values-ignored", caught_by="I100", **_ORDERS)
def bound_values_ignored(patcher: Patcher) -> None:
    """Self, closures and partials do not count."""
    _returns(patcher, identify, "bound_values", result=())


@mutant("changed-request-is-new", caught_by="I100", **_WITHOUT_SCRIPTS)
def changed_request_is_new(patcher: Patcher) -> None:
    """A changed call in a task is sent as a new one."""
    _returns(patcher, OutgoingCall, "_replaced", result=None)


@mutant("call-overtakes-step", caught_by="I100", **_ORDERS)
def call_overtakes_step(patcher: Patcher) -> None:
    """A new agent call does not wait for the recorded steps."""
    _no_step_binds(patcher, Moment.CALL)


@mutant("step-overtakes-call", caught_by="I100", **_WITHOUT_SCRIPTS)
def step_overtakes_call(patcher: Patcher) -> None:
    """A new step does not wait for the recorded agent calls."""
    _returns(patcher, Omissions, "_omitted_request", result=None)


@mutant("retry-forgets-payment", caught_by="I100", **_ORDERS)
def retry_forgets_payment(patcher: Patcher) -> None:
    """A retry commits without a step of its failed attempt."""
    _returns(patcher, Omissions, "fail_if_branch_changed", result=None)


@mutant("removed-step-parks", caught_by="I100", **_WITHOUT_SCRIPTS)
def removed_step_parks(patcher: Patcher) -> None:
    """A removed harmless step counts as unmatched."""
    _returns(patcher, RunRecords, "is_harmless", result=False)


@mutant(
    "commit-forgets-effects",
    caught_by="I100",
    faults=setups.repeated("crash", range(1800, 5000, 500), who="p1"),
    **_WITHOUT_SCRIPTS,
)
def commit_forgets_effects(patcher: Patcher) -> None:
    """Records after a commit do not show a repetition."""
    _repetition(patcher, something_else_came_next=False)


@mutant("repeats-after-commit", caught_by="I100", **_WITHOUT_SCRIPTS)
def repeats_after_commit(patcher: Patcher) -> None:
    """A possible repetition runs after a commit."""
    _repetition(patcher, has_read_committed=True)


@mutant("patched-always-new", caught_by="I100", **_WITHOUT_SCRIPTS)
def patched_always_new(patcher: Patcher) -> None:
    """ctx.patched ignores the records of older code."""
    _returns(patcher, _UNREACHED, "show_older_code", result=False)


@mutant("reverted-answer-parks", caught_by="I100", **_WITHOUT_SCRIPTS)
def reverted_answer_parks(patcher: Patcher) -> None:
    """Patched code stops at an answer that reverted code has got."""
    _returns(patcher, table, "_is_unused_answer", result=False)


@mutant("patched-not-recorded", caught_by="I100", **_ORDERS)
def patched_not_recorded(patcher: Patcher) -> None:
    """ctx.patched decides again in each run."""
    _returns(patcher, ReplayHistory, "record_patch", result=None)
