"""Checks that the history reports each step's real outcome and number of executions (invariant I55).

The oracle counts the calls of each step function and resolver by step id (`token`). It matches a step in a history
record by name, arguments and end time.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from participant.agents.calls.errors import Rejected
from participant.agents.steps.rules import DidNotHappen, NotDone, Parking, StepFailed, is_async
from protocol.offline.history import shown_turn
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall
    from participant.runtime.execution.steps.runner import StepRunner
    from protocol.epochs.journal import FinishedStep
    from protocol.history.records import Lineage, Turn
    from protocol.offline.history import Step
    from simulations.cluster.cluster import SimulatedCluster


@dataclass(slots=True)
class _Truth:
    """What really happened to one step."""

    calls: list[tuple[int, bytes]] = field(default_factory=list)
    """The incarnation and the turn of each call of the function."""
    returned: set[tuple[int, bytes]] = field(default_factory=set)
    resolver_answered: bool = False
    settled: bool = False
    before_end: dict[float, int] = field(default_factory=dict)
    """End time -> calls made before a turn first received that outcome. Effect ledgers may differ in the outcome."""


class StepOutcomes:
    """Follows all steps of a run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._truths: defaultdict[str, _Truth] = defaultdict(_Truth)
        self._tokens: defaultdict[tuple[str, str, int, str, float], set[str]] = defaultdict(set)
        self._doubtful: defaultdict[tuple[bytes, str, int], set[bool]] = defaultdict(set)
        """(turn, step name, ordinal) -> whether each execution, or answer of its resolver, left the step in doubt."""

    def watch(self, steps: StepRunner) -> None:
        """Intercept this process's step calls and the outcomes that turns receive from the effect ledger."""
        own, outcome = steps._caller._real_or_fake, steps.dispatcher._outcome  # noqa: SLF001 - no observer is told of these

        def counted(function: Callable[..., Any], call: StepCall, context: Context, token: str) -> Callable[..., Any]:
            real = own(function, call, context, token)
            resolver = function is not call.function

            def returned(result: object) -> object:
                if resolver and (result is DidNotHappen or isinstance(result, DidNotHappen)):
                    self._doubtful[call.turn_id, call.name, call.ordinal] |= {False}
                return result

            def plain(*arguments: object, **keywords: object) -> object:
                with self._called(call, token, resolver=resolver):
                    return returned(real(*arguments, **keywords))

            async def awaited(*arguments: object, **keywords: object) -> object:
                with self._called(call, token, resolver=resolver):
                    return returned(await real(*arguments, **keywords))

            return awaited if is_async(real) else plain

        def ended(dispatch: Any, end: FinishedStep) -> object:  # noqa: ANN401 - the dispatcher's own
            if dispatch.claimed is not None:
                truth = self._truths[dispatch.token]
                call = dispatch.call
                at = end.ended / 1_000_000
                truth.settled |= dispatch.claimed.entry.settled
                truth.before_end.setdefault(at, len(truth.calls))
                self._tokens[dispatch.host.id, call.name, call.ordinal, end.shown, at].add(dispatch.token)
            return outcome(dispatch, end)

        vars(steps._caller)["_real_or_fake"], vars(steps.dispatcher)["_outcome"] = counted, ended  # noqa: SLF001 - as above

    @contextmanager
    def _called(self, call: StepCall, token: str, *, resolver: bool) -> Iterator[None]:
        truth = self._truths[token]
        if resolver:
            yield
            truth.resolver_answered = True
            return
        assert call.fencing_token is not None, "it has begun"
        made = (call.fencing_token.incarnation, call.turn_id)
        doubtful = False
        truth.calls.append(made)
        try:
            yield
            truth.returned.add(made)
        except Exception as error:
            doubtful = not (call.repeatable or isinstance(error, NotDone | StepFailed | Rejected | Parking))
            raise
        finally:
            self._doubtful[call.turn_id, call.name, call.ordinal].add(doubtful)

    def check(self, records: list[Turn], line: Lineage) -> None:
        """Compare these records with what has happened. Raises `Violation`."""
        for turn in (record for record in records if record.steps):
            for step in (entry for entry in shown_turn(turn, line).steps if entry.kind == "step"):
                if problem := self._wrong(turn, step):
                    where = (
                        f"turn {turn.message.turn_id.hex()} of {turn.message.target}, incarnation {turn.incarnation}"
                    )
                    raise Violation(
                        "I55", f"the history calls step {step.name} of {where} {step.summary!r}, but {problem}"
                    )

    def _wrong(self, turn: Turn, step: Step) -> str:
        turn_key = turn.incarnation, turn.message.turn_id
        if step.how == "ran" and self._doubtful.get((turn_key[1], step.name, step.ordinal)) == {True}:
            return "it may have happened"
        tokens = self._tokens.get(
            (turn.message.target, step.name, step.ordinal, step.arguments, step.ended_ms or 0), ()
        )
        if len(tokens) != 1 or step.runs is None:
            return ""
        truth = self._truths[next(iter(tokens))]
        if step.how == "recorded":
            self._cluster.probes.hit("history.recorded_step")
            return ""
        reasons = {
            "ran": any(incarnation == turn.incarnation for incarnation, _ in truth.calls)
            and bool(truth.returned or step.state != "done"),
            "resolved": truth.resolver_answered,
            "settled": truth.settled and bool(step.decided_by),
        }
        if not reasons.get(step.how or ""):
            return f"that is not how it came about: {truth}"
        earlier_calls = truth.calls[: truth.before_end[step.ended_ms or 0]]
        if self._cluster.options.own_ledgers:
            # A partitioned host continues in its old incarnation, and cannot see the ledger of its successor.
            earlier_calls = [(made_in, turn_id) for made_in, turn_id in earlier_calls if made_in <= turn.incarnation]
        own_calls = sum(turn_id == turn_key[1] for _, turn_id in earlier_calls)
        if step.runs > len(truth.calls) or (step.runs_exact and step.runs < own_calls):
            return f"its function was called {len(truth.calls)} times: {truth}"
        return ""
