"""I55: the history says truly how each step ended, and how often its function ran.

The oracle counts the calls of each function and resolver itself, by token. It knows a step in a record by its name, its
arguments and the time of its end.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from participant.agents.calls.errors import Rejected
from participant.agents.steps.rules import NotDone, Parking, StepFailed, is_async
from protocol.offline.history import shown_turn
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall
    from participant.runtime.execution.steps.runner import StepRunner
    from protocol.epochs.journal import FinishedStep
    from protocol.history.records import Line, Turn
    from protocol.offline.history import Step
    from simulations.cluster.cluster import SimulatedCluster


@dataclass(slots=True)
class _Truth:
    """Of one token."""

    calls: list[tuple[int, bytes]] = field(default_factory=list)
    """The incarnation and the turn of each call of the function."""
    returned: set[tuple[int, bytes]] = field(default_factory=set)
    resolver_answered: bool = False
    settled: bool = False
    before_end: dict[float, int] = field(default_factory=dict)
    """So many calls had been made when a turn first got the end of this time. Each effect ledger may have an end of its own."""


class StepEnds:
    """Follows all steps of a run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._truths: defaultdict[str, _Truth] = defaultdict(_Truth)
        self._tokens: defaultdict[tuple[str, str, int, str, float], set[str]] = defaultdict(set)
        self._doubtful: defaultdict[tuple[bytes, str, int], set[bool]] = defaultdict(set)
        """For each way in which a function has ended at a place: whether it leaves open what has happened."""

    def watch(self, steps: StepRunner) -> None:
        """Learn of each call in this process, and of each end that a turn gets from the effect ledger."""
        own, outcome = steps._caller._own, steps.dispatcher._outcome  # noqa: SLF001 - no observer is told of these

        def counted(function: Callable[..., Any], call: StepCall, context: Context, token: str) -> Callable[..., Any]:
            real, resolver = own(function, call, context, token), function is not call.function

            def plain(*arguments: object, **keywords: object) -> object:
                with self._called(call, token, resolver=resolver):
                    return real(*arguments, **keywords)

            async def awaited(*arguments: object, **keywords: object) -> object:
                with self._called(call, token, resolver=resolver):
                    return await real(*arguments, **keywords)

            return awaited if is_async(real) else plain

        def ended(way: Any, end: FinishedStep) -> object:  # noqa: ANN401 - the dispatcher's own
            if way.claimed is not None:
                truth, call, at = self._truths[way.token], way.call, end.ended / 1_000_000
                truth.settled |= way.claimed.entry.settled
                truth.before_end.setdefault(at, len(truth.calls))
                self._tokens[way.host.id, call.name, call.ordinal, end.shown, at].add(way.token)
            return outcome(way, end)

        vars(steps._caller)["_own"], vars(steps.dispatcher)["_outcome"] = counted, ended  # noqa: SLF001 - as above

    @contextmanager
    def _called(self, call: StepCall, token: str, *, resolver: bool) -> Iterator[None]:
        truth = self._truths[token]
        if resolver:
            yield
            truth.resolver_answered = True
            return
        assert call.begun_by is not None, "it has begun"
        made, doubtful = (call.begun_by.incarnation, call.turn_id), False
        truth.calls.append(made)
        try:
            yield
            truth.returned.add(made)
        except Exception as error:
            doubtful = not (call.repeatable or isinstance(error, NotDone | StepFailed | Rejected | Parking))
            raise
        finally:
            self._doubtful[call.turn_id, call.name, call.ordinal].add(doubtful)

    def judge(self, records: list[Turn], line: Line) -> None:
        """Compare these records with what has happened. Raises `Violation`."""
        for turn in (each for each in records if each.steps):
            for step in (each for each in shown_turn(turn, line).steps if each.kind == "step"):
                if wrong := self._wrong(turn, step):
                    where = (
                        f"turn {turn.message.turn_id.hex()} of {turn.message.target}, incarnation {turn.incarnation}"
                    )
                    raise Violation(
                        "I55", f"the history calls step {step.name} of {where} {step.summary!r}, but {wrong}"
                    )

    def _wrong(self, turn: Turn, step: Step) -> str:
        here = turn.incarnation, turn.message.turn_id
        if step.how == "ran" and self._doubtful.get((here[1], step.name, step.ordinal)) == {True}:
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
        own = sum(turn_id == here[1] for _, turn_id in truth.calls[: truth.before_end[step.ended_ms or 0]])
        if step.runs > len(truth.calls) or (step.runs_exact and step.runs < own):
            return f"its function was called {len(truth.calls)} times: {truth}"
        return ""
