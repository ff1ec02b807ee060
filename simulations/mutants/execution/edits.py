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

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher

    Patch = Callable[[Patcher], None]


def _returns(owner: object, name: str, *, result: object) -> Patch:
    return lambda patcher: patcher.method(owner, name, lambda _: lambda *_arguments, **_keywords: result)


def _no_step_binds(moment: Moment) -> Patch:
    def mutate(steps: Callable[..., Any]) -> Callable[..., Any]:
        return lambda self, asked, *rest: iter(()) if asked is moment else steps(self, asked, *rest)

    return lambda patcher: patcher.method(Unreached, "steps", mutate)


def _equal_record_missed(patcher: Patcher) -> None:
    _returns(Matcher, "_equal", result=None)(patcher)

    def without_equal(original: Any) -> Any:  # noqa: ANN401 - the patched method
        return lambda self, call, *lane: (
            record for record in original(self, call, *lane) if match_of(record, call) is not Match.EQUAL
        )

    patcher.method(Matcher, "candidates", without_equal)


def _variables(change: Callable[[Fresh], Fresh]) -> Patch:
    def mutate(find: Callable[..., Any]) -> Callable[..., Any]:
        return lambda text, now, kinds, *extra: find(text, now, change(kinds), *extra)

    return lambda patcher: patcher.method(identify, "find_variables", mutate)


def _repetition(**evidence: bool) -> Patch:
    def mutate(judge: Callable[..., Any]) -> Callable[..., Any]:
        return lambda effect, **facts: judge(effect, **(facts | evidence))

    return lambda patcher: patcher.method(before_commit, "judge_repetition", mutate)


def _hidden_fields_ignored(patcher: Patcher) -> None:
    def mutate(original: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments, **keywords: (original(*arguments, **keywords)[0], [])

    patcher.method(identities, "identify_arguments", mutate)


def _default_field_counts(patcher: Patcher) -> None:
    patcher.method(identify, "without_defaults", lambda _: lambda form: form)


def _added_step_parks(patcher: Patcher) -> None:
    patcher.method(Call, "may_overtake", lambda _: property(lambda call: call.repeatable))


_UNREACHED: Final = patches._UnreachedRecords  # noqa: SLF001 - a mutant
BUGS: Final[dict[str, tuple[str, Patch]]] = {
    "equal-record-missed": (
        "a call does not get its equal record",
        _equal_record_missed,
    ),
    "clock-counts": ("a clock reading in a closure makes another call", _variables(lambda kinds: kinds & ~Fresh.CLOCK)),
    "date-counts": ("today's date in a closure makes another call", _variables(lambda kinds: kinds & ~Fresh.DATE)),
    "uuid-counts": ("a new UUID makes another call without strict", _variables(lambda kinds: kinds & ~Fresh.UUID)),
    "strict-ignores-uuid": ("a UUID does not count under strict", _variables(lambda kinds: kinds | Fresh.UUID)),
    "lent-record-forgotten": (
        "a call runs again after a similar one has got its record",
        _returns(Matcher, "lent_record", result=None),
    ),
    "divergence-ignored": ("a different call gets the next record", _returns(table, "_is_same_call", result=True)),
    "bound-values-ignored": ("self, closures and partials do not count", _returns(identify, "bound_values", result=())),
    "hidden-fields-ignored": ("values that model_dump hides do not count", _hidden_fields_ignored),
    "default-field-counts": (
        "a new field at its default makes another call",
        _default_field_counts,
    ),
    "changed-request-is-new": (
        "a changed call in a task is sent as a new one",
        _returns(OutgoingCall, "_replaced", result=None),
    ),
    "call-overtakes-step": (
        "a new agent call does not wait for the recorded steps",
        _no_step_binds(Moment.CALL),
    ),
    "step-overtakes-call": (
        "a new step does not wait for the recorded agent calls",
        _returns(Omissions, "_omitted_request", result=None),
    ),
    "retry-forgets-payment": (
        "a strict retry commits without a step of its failed attempt",
        _returns(Omissions, "fail_if_branch_changed", result=None),
    ),
    "added-step-parks": ("a new harmless step waits for the recorded payments", _added_step_parks),
    "removed-step-parks": (
        "a removed harmless step counts as unmatched",
        _returns(RunRecords, "is_harmless", result=False),
    ),
    "commit-forgets-effects": (
        "records after a commit do not show a repetition",
        _repetition(something_else_came_next=False),
    ),
    "strict-repeats-after-commit": (
        "strict runs a possible repetition after a commit",
        _repetition(stops_if_unsure=False),
    ),
    "patched-always-new": (
        "ctx.patched ignores the records of older code",
        _returns(_UNREACHED, "show_older_code", result=False),
    ),
    "reverted-answer-parks": (
        "patched code stops at an answer that reverted code has got",
        _returns(table, "_is_unused_answer", result=False),
    ),
    "patched-not-recorded": (
        "ctx.patched decides again in each run",
        _returns(ReplayHistory, "record_patch", result=None),
    ),
}
