"""Mutants of the rules that keep a step from getting another's result, in both directions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.replay.script import Script
from participant.agents.steps import identify
from participant.agents.steps.nested import InnerContext
from participant.runtime.execution.replay.call_matching import CallMatching
from participant.runtime.execution.steps import dispatch
from participant.state.in_step import ArgumentWatch
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _returns(patcher: Patcher, owner: object, name: str, *, result: object = None) -> None:
    patcher.method(owner, name, lambda _: lambda *_arguments: result)


@mutant("uncomparable-accepted", caught_by="I101", blind=False, workload="mistakes")
def uncomparable_accepted(patcher: Patcher) -> None:
    """A side effect may be bound to an object that cannot be compared."""
    _returns(patcher, dispatch, "refuse_uncomparable")


@mutant("lock-refused", caught_by="I100", blind=False, workload="payrolls")
def lock_refused(patcher: Patcher) -> None:
    """A lock in a closure counts as an object that could hide a payee."""
    patcher.method(identify, "classify", lambda _: lambda unknown, _path_of: ([], list(unknown)))


@mutant("argument-change-unseen", caught_by="I101", blind=False, workload="mistakes")
def argument_change_unseen(patcher: Patcher) -> None:
    """A step may change its arguments."""
    _returns(patcher, ArgumentWatch, "take_changes", result=[])


@mutant("argument-change-retried", caught_by="I101", blind=False, workload="mistakes")
def argument_change_retried(patcher: Patcher) -> None:
    """A retry gets past a step that has changed an argument."""
    _returns(patcher, dispatch, "refuse_lost_argument")


@mutant("changed-lookup-replayed", caught_by="I100", blind=False, workload="settings")
def changed_lookup_replayed(patcher: Patcher) -> None:
    """A repeatable step gets the result of other arguments."""
    _returns(patcher, CallMatching, "_match_changed_lookup", result=False)


@mutant("step-without-script", caught_by="I100", blind=False, workload="settings")
def step_without_script(patcher: Patcher) -> None:
    """A step that contains steps has no script."""
    patcher.method(InnerContext, "has_script", lambda _: False)


@mutant("restart-skips-answer", caught_by="I100", blind=False, workload="settings")
def restart_skips_answer(patcher: Patcher) -> None:
    """An answer does not bind a handler that has restarted after a commit."""
    patcher.method(Script, "_seek_answer", lambda _: lambda self, line: self.accept(line))
