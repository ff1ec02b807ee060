"""Mutants of deterministic replay (promise P11). `same-way` and related workloads catch them.

A re-executed turn matches its calls to their recorded outcomes. A *lane* is the handler or one of its child tasks,
under a name that is the same in each execution.
"""

# ruff: noqa: ANN401 - the patches take whatever the product passes

from __future__ import annotations

import contextvars
from typing import TYPE_CHECKING, Any

from participant.agents.calls import retry_point
from participant.agents.context import Context
from participant.agents.hosting.turn import Turn
from participant.agents.replay.history import ReplayHistory
from participant.agents.replay.lanes import Lane
from participant.agents.replay.machine import ReplayMachine
from participant.agents.replay.unreached import Unreached
from participant.agents.steps import inputs
from participant.agents.steps.inputs import Inputs
from participant.agents.steps.matching import Matcher
from participant.effects.entries import State
from participant.runtime.execution.replay import guesses
from participant.runtime.execution.replay.records import RunRecords
from participant.runtime.execution.replay.run import HandlerRun
from participant.runtime.execution.scheduling.executor import TurnExecutor
from participant.runtime.execution.steps import inner
from participant.runtime.execution.steps.questions import Questions
from participant.runtime.execution.steps.runner import StepRunner
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("caught-error-forgotten", caught_by="P11", world=setups.NO_SCRIPTS, **setups.SAME_WAY)
def errors_forgotten(patcher: Patcher) -> None:
    """Replay reruns a step whose error was caught instead of raising that error again."""
    patcher.method(RunRecords, "error_of", lambda _: lambda self, begun: None)


@mutant("ends-as-they-come", caught_by="P11", **setups.SAME_WAY)
def ends_as_they_come(patcher: Patcher) -> None:
    """Replay delivers recorded outcomes in any order."""

    def hand_out(original: Any) -> Any:
        return lambda self, idle: (
            self._deliver_new([*self.ready.values()], idle) if self.ready else original(self, idle)
        )

    patcher.method(ReplayMachine, "_advance", hand_out)


@mutant("matched-by-number", caught_by="P11", **setups.SAME_WAY)
def matched_by_number(patcher: Patcher) -> None:
    """Replay matches steps only by name and start order."""
    patcher.method(
        Matcher, "__init__", lambda init: lambda self, *earlier, by_order: init(self, *earlier, by_order=True)
    )


@mutant("guessed-place-kept", caught_by="P11", blind=False, workload="sooner")
def guessed_place_kept(patcher: Patcher) -> None:
    """An abandoned step keeps the recorded position of its fallback."""
    patcher.method(Matcher, "release_guess", lambda _: lambda self, call, **_facts: None)


@mutant("any-pause-ends", caught_by="P11", blind=False, workload="sooner", world=setups.NO_SCRIPTS)
def any_pause_ends(patcher: Patcher) -> None:
    """A sleep that lost its race ends during replay while another task catches up."""
    patcher.method(
        ReplayMachine,
        "_wait",
        lambda wait: lambda self, idle, **options: wait(self, idle, **options | {"pauses": None}),
    )


@mutant("slow-replay-times-out", caught_by="P11 I103", blind=False, workload="sooner")
def slow_replay_times_out(patcher: Patcher) -> None:
    """A timeout expires in a slow replay, around a step that has finished."""
    patcher.method(Unreached, "are_inside", lambda _: lambda self, timeout, seconds: False)


@mutant("lanes-unnamed", caught_by="P11", **setups.SAME_WAY)
def lanes_unnamed(patcher: Patcher) -> None:
    """`ctx.lane` has no effect."""
    patcher.method(Lane, "named", lambda _: lambda self, name: self)


@mutant("left-over-ignored", caught_by="P11", world=setups.NO_SCRIPTS, **setups.SAME_WAY)
def left_over_ignored(patcher: Patcher) -> None:
    """A new step runs although a recorded one is unmatched."""
    patcher.method(HandlerRun, "is_overtaken_by", lambda _: lambda self, call: False)


@mutant("code-version-ignored", caught_by="I100", blind=False, workload="payrolls", world=setups.NO_SCRIPTS)
def code_version_ignored(patcher: Patcher) -> None:
    """The records of other code count as those of the running code."""
    patcher.method(RunRecords, "is_current", lambda _: lambda self, traits: True)


@mutant("question-keeps-token", caught_by="P11", world=setups.NO_SCRIPTS, **setups.SAME_WAY)
def question_keeps_token(patcher: Patcher) -> None:
    """An open question keeps its id when its text changes."""

    def answer_of(original: Any) -> Any:
        async def asked(self: Any, host: Any, context: Any, calls: Any, call: Any, token: str) -> Any:
            ledger = self._ledger
            known = await ledger.ask(lambda: ledger.backend.entry(token))
            if known is not None and not known.ended and known.payload != call.question:
                host.questions.pop(token, None)
                await ledger.ask(lambda: ledger.backend.end(token, ledger.fence(), b"", State.RELEASED))
            return await original(self, host, context, calls, call, token)

        return asked

    patcher.method(Questions, "_answer_of", answer_of)


@mutant("new-prompt-diverges", caught_by="P11", **setups.SAME_WAY)
def new_prompt_diverges(patcher: Patcher) -> None:
    """A repeatable step with other arguments parks its turn."""

    def step(original: Any) -> Any:
        def refusing(self: Any, context: Any, calls: Any, call: Any) -> Any:
            call.diverged = "refuse"
            return original(self, context, calls, call)

        return refusing

    patcher.method(StepRunner, "step", step)


@mutant("time-read-anew", caught_by="P11", **setups.SAME_WAY)
def time_read_again(patcher: Patcher) -> None:
    """`ctx.now` reads the clock again during replay."""
    patcher.method(ReplayHistory, "time", lambda _: lambda self, of, first: first)


@mutant("chance-by-attempt", caught_by="P11", **setups.SAME_WAY)
def chance_by_attempt(patcher: Patcher) -> None:
    """Each attempt gets different random numbers and UUIDs."""
    patcher.method(Context, "_seed", lambda seed: lambda self, what, lane: seed(self, f"{what} {self.attempt}", lane))


@mutant("variables-passed-on", caught_by="P11", **setups.SAME_WAY)
def variables_passed_on(patcher: Patcher) -> None:
    """Context variables of a handler reach later turns.

    Turns begin with the context variables that a handler has set before its first wait.
    """
    leaked: list[contextvars.Context] = []

    def start(original: Any) -> Any:
        def mutated(self: Any) -> Any:
            coroutine = original(self)
            leaked[:] = [contextvars.copy_context()]
            return coroutine

        return mutated

    def turn(original: Any) -> Any:
        def mutated(self: Any, *arguments: Any) -> Any:
            over = original(self, *arguments)
            self._context = leaked.pop() if leaked else self._context
            return over

        return mutated

    patcher.method(Turn, "start", start)
    patcher.method(TurnExecutor, "run_turn", turn)


@mutant("restarts-before-inner-decision", caught_by="I47", **setups.SUB_AGENTS)
def restarts_before_inner_decision(patcher: Patcher) -> None:
    """A settled step restarts while a step inside it is in doubt, and so needs a second decision.

    A step that an operator has released restarts at once.
    """
    patcher.method(inner, "undecided_inside", lambda _: lambda *_: iter(()))


@mutant("new-tool-needs-operator", caught_by="I29", **setups.ANY_ORDER)
def new_tool_needs_operator(patcher: Patcher) -> None:
    """A request that offers one more tool does not get its record.

    A request with an edited list of tools counts as another request.
    """
    patcher.method(inputs, "has_edited_tools", lambda _: lambda *_: False)


@mutant("known-by-place", caught_by="I47", **setups.ANY_ORDER)
def known_by_place(patcher: Patcher) -> None:
    """A request reuses the next record of its task regardless of the input."""
    patcher.method(Inputs, "choose", lambda _: lambda self, call, *, has_acted: self.at_place(call))


@mutant("known-by-input-alone", caught_by="I47", **setups.ANY_ORDER, faults=(), world=setups.MANY_JOBS)
def known_by_input_alone(patcher: Patcher) -> None:
    """A reworded request counts as new although a payment depends on the old answer."""
    patcher.method(guesses, "_may_have_acted", lambda _: lambda context, records: False)


@mutant("borrows-without-decision", caught_by="I47", **setups.ANY_ORDER)
def borrows_without_decision(patcher: Patcher) -> None:
    """A request gets the record of another input without an operator."""

    def choose(original: Any) -> Any:
        def without_decision(self: Inputs, call: Any, *, has_acted: bool) -> Any:
            made = original(self, call, has_acted=has_acted)
            call.has_borrowed_record = False
            return made

        return without_decision

    patcher.method(Inputs, "choose", choose)


@mutant("new-token-loses-record", caught_by="I47", **setups.ANY_ORDER)
def new_token_loses_record(patcher: Patcher) -> None:
    """A run with the same topic and another intent pays again."""

    def unclaimed(original: Any) -> Any:
        def in_own_lane(self: Inputs, call: Any) -> Any:
            records = original(self, call)
            if call.bound_values_digest:
                return [
                    record
                    for record in records
                    if (record.traits.lane, record.traits.objects_digest) == (call.lane, call.objects_digest)
                ]
            return records

        return in_own_lane

    patcher.method(Inputs, "unclaimed", unclaimed)


@mutant("settings-ignored", caught_by="I47", **setups.ANY_ORDER)
def settings_ignored(patcher: Patcher) -> None:
    """A run takes the record of another system prompt."""

    def is_same(original: Any) -> Any:
        return lambda self, call, record, *, has_acted: (
            (bool(call.bound_values_digest) and call.bound_values_digest == record.traits.bound_values_digest)
            or original(self, call, record, has_acted=has_acted)
        )

    patcher.method(Inputs, "_is_same", is_same)


@mutant("new-call-dismisses-record", caught_by="I47", **setups.ANY_ORDER, faults=(), world=setups.MANY_JOBS)
def new_call_dismisses_record(patcher: Patcher) -> None:
    """A reworded request pays again after another was declared new.

    Once an operator has declared one call new, no other call is compared with that record.
    """

    def unclaimed(original: Any) -> Any:
        return lambda self, call: [
            record for record in original(self, call) if not self.decisions[record.position].different
        ]

    patcher.method(Inputs, "unclaimed", unclaimed)


@mutant("new-payment-dismisses-record", caught_by="I47", **setups.ANY_ORDER, faults=(), world=setups.MANY_JOBS)
def new_payment_dismisses_record(patcher: Patcher) -> None:
    """A reworded nested payment runs again after another was declared new.

    Once an operator has declared one nested payment new, no other payment is compared with that record.
    """

    def undecided(original: Any) -> Any:
        return lambda self, call, *, has_acted=True, among=None: original(
            self,
            call,
            has_acted=has_acted,
            among=among and [record for record in among if not self.inputs.decisions[record.position].different],
        )

    patcher.method(Matcher, "match_by_position", undecided)


@mutant("retry-keeps-rejected-state", caught_by="I47", blind=False, workload="token-retries")
def retry_keeps_rejected_state(patcher: Patcher) -> None:
    """A retried call starts from the state that its rejection committed."""
    patcher.method(retry_point, "reverse_changes", lambda _: lambda *_arguments, **_keywords: {})


@mutant("retry-point-not-saved", caught_by="I47", blind=False, workload="token-retries")
def retry_point_not_saved(patcher: Patcher) -> None:
    """A rejected call cannot be retried.

    A rejection leaves no retry point.
    """
    patcher.method(retry_point, "save", lambda _: lambda *_arguments: None)


@mutant("new-after-a-move", caught_by="I47", **setups.ANY_ORDER, faults=(), world=setups.MANY_JOBS)
def new_after_a_move(patcher: Patcher) -> None:
    """A request that is reordered and reworded pays again."""

    def choose(original: Any) -> Any:
        return lambda self, call, *, has_acted: original(self, call, has_acted=has_acted and not self._moved)

    patcher.method(Inputs, "choose", choose)


@mutant(
    "replaced-records-count",
    caught_by="I47",
    **setups.ANY_ORDER,
    faults=setups.repeated("crash-together", range(1500, 10_000, 700)),
    world={**setups.MANY_JOBS, "turns": True},
)
def replaced_records_count(patcher: Patcher) -> None:
    """A reworded request takes a record that was replaced."""
    patcher.method(inputs, "_slot", lambda _: lambda made: made.position[2])
