"""Mutants of the rules for half-done turns, in both directions. The `books` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.calls import withdrawal
from participant.agents.failures import dropped_messages, half_done
from participant.agents.failures.undone_first import UndoneWork
from participant.agents.steps.doubt import Doubt
from participant.runtime.execution.scheduling.executor import TurnExecutor
from participant.runtime.execution.steps import dispatch

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from simulations.world.patcher import Patcher


def _never_holds(patcher: Patcher) -> None:
    patcher.method(half_done, "holds_agent", lambda _: lambda turn, progress: False)


def _always_half_done(patcher: Patcher) -> None:
    patcher.method(half_done, "progress_of", lambda assess: lambda turn: assess(turn)._replace(is_half_done=True))


def _overtake_ignored(patcher: Patcher) -> None:
    patcher.method(half_done, "may_be_overtaken", lambda _: lambda host: False)


def _order_not_logged(patcher: Patcher) -> None:
    patcher.method(TurnExecutor, "_log_as_first", lambda _: lambda self, *_: None)


def _nobody_passes(patcher: Patcher) -> None:
    patcher.method(half_done, "let_pass", lambda _: lambda host, request_id: False)


def _everybody_passes(patcher: Patcher) -> None:
    def let_all_pass(host: AgentHost, _request_id: bytes) -> bool:
        host.mailbox.rotate(-1)
        host.retries.has_reordered = True
        host.wait_until = 0
        return True

    patcher.method(half_done, "let_pass", lambda _: let_all_pass)


def _task_wait_holds(patcher: Patcher) -> None:
    patcher.method(half_done, "_has_failed_in_task_wait", lambda _: lambda turn: False)


def _not_reported(patcher: Patcher) -> None:
    patcher.method(half_done, "report", lambda _: lambda effects: "")


def _runs_out_of_attempts(patcher: Patcher) -> None:
    patcher.method(half_done, "lasting_policy", lambda _: lambda *_: None)


def _never_set_aside(patcher: Patcher) -> None:
    patcher.method(UndoneWork, "deadline_for", lambda _: lambda self, turn, now, **_: None)


def _unreached_not_reported(patcher: Patcher) -> None:
    patcher.method(UndoneWork, "unreached", lambda _: lambda self, host: [])
    patcher.method(UndoneWork, "overtaken_by", lambda _: lambda self, turn: [])


def _doubt_erased(patcher: Patcher) -> None:
    patcher.method(Doubt, "attempt_did_nothing", lambda _: Doubt.end)


def _unknown_outcome_caught(patcher: Patcher) -> None:
    patcher.method(dispatch, "ends_attempt", lambda _: lambda context, step, error: False)


def _acted_turn_withdraws(patcher: Patcher) -> None:
    patcher.method(withdrawal, "_effects", lambda _: lambda host: {})


def _message_dropped(patcher: Patcher) -> None:
    patcher.method(dropped_messages, "_check_since_first_effect", lambda _: lambda turn, ending, remedy: None)


BUGS: Final = {
    "every-failure-holds": ("a failed turn holds its agent although it has not acted", _always_half_done),
    "overtake-ignored": ("a failed turn holds its agent despite overtake=True", _overtake_ignored),
    "half-done-last-after-crash": ("a restart runs other messages before a half-done turn", _order_not_logged),
    "cycle-lets-nobody-pass": ("half-done turns that call each other wait forever", _nobody_passes),
    "cycle-lets-all-pass": ("a cycle of calls lets every message pass a half-done turn", _everybody_passes),
    "task-wait-holds": ("a turn that has failed in wait_task holds up the task", _task_wait_holds),
    "given-up-in-silence": ("a turn is given up without a report of its side effects", _not_reported),
    "half-done-runs-out": ("the default policy gives up a half-done turn at level 2", _runs_out_of_attempts),
    "new-effect-before-undone": ("after a rollback, a new payment precedes an undone one", _never_set_aside),
    "unreached-in-silence": ("an undone payment that no turn reaches again is not reported", _unreached_not_reported),
    "not-done-erases-doubt": ("a later attempt's NotDone counts for an earlier one that has paid", _doubt_erased),
    "unknown-outcome-caught": ("at level 3, a handler catches the error of a lost answer", _unknown_outcome_caught),
    "acted-turn-withdraws": ("at level 3, a call passes a turn that has paid", _acted_turn_withdraws),
    "earlier-message-dropped": ("at level 3, a rejection or a cancellation drops a refund", _message_dropped),
    # CI runs the last mutant of each oracle, and most seeds catch this one.
    "half-done-overtaken": ("other messages run on a state that lacks a failed turn's payment", _never_holds),
}
"""Mutant name -> (description, patch)."""
