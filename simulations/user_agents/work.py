"""Finds out when the agents of a run work, which faults meet that work, and where to aim further ones.

A program without sleeps or timers finishes within milliseconds of virtual time. Faults that are spread over several
seconds then hit an idle cluster, and test nothing of the program.

A fault *meets work* unless it ends before the first turn or begins after the last. So it counts if a timer brings more
work later, or if it undoes turns that then run again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from participant.agents.failures.policies import DeadLettered, Stopped
from participant.agents.hosting.host import AgentHost
from participant.agents.hosting.turn import Turn
from participant.agents.messaging.message_types import RESERVED_PREFIX
from protocol.envelope import START_TYPE
from simulations.commands.pictures.recorder import is_lasting
from simulations.faults.chosen import PREFIX
from simulations.faults.injection import Injector
from simulations.world.prng import shuffled, stream
from simulations.world.topologies import names_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.agents.hosting.turn import TurnResult
    from protocol.envelope import Envelope
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Fault, Run
    from simulations.world.patcher import Patcher

_AIMED_MAX: Final = 3
"""More faults at once would only postpone the work until all of them have ended."""


class Work(NamedTuple):
    """A turn, with the virtual times at which its message was sent, it began and it ended."""

    participant: str
    sent: int
    began: int
    ended: int


class OpenTurn(NamedTuple):
    """A turn that has not ended. It may be running, asleep, interrupted by a crash or waiting for a retry."""

    message: Envelope
    participant: str
    began: int


@dataclass
class FiredFault:
    """A fault that has taken effect."""

    label: str
    began: int
    ended: int


class WorkLog:
    """The turns and the faults of one run."""

    def __init__(self) -> None:
        self.cluster: SimulatedCluster
        self.turns: list[Work] = []
        self.faults: list[FiredFault] = []
        self._sent: dict[bytes, int] = {}
        """Message id -> when it was sent."""
        self.open: dict[bytes, OpenTurn] = {}
        """By message id."""

    def watch(self, patcher: Patcher) -> None:
        """Record turns and faults until the patches are undone."""
        self._watch_turns(patcher)
        self._watch_faults(patcher)

    def _watch_turns(self, patcher: Patcher) -> None:
        def begun(begin_turn: Callable[..., object]) -> Callable[..., object]:
            def begins(host: AgentHost, now: int) -> object:
                turn = begin_turn(host, now)
                if isinstance(turn, Turn):
                    self._begin(turn.envelope)
                return turn

            return begins

        def committed(commit: Callable[..., TurnResult]) -> Callable[..., TurnResult]:
            def commits(turn: Turn, *arguments: object, **keywords: object) -> TurnResult:
                result = commit(turn, *arguments, **keywords)
                self._sent |= {message.id: self.cluster.world.now for message, _ in result.sends}
                # Every agent gets a start message, even one without ``on_start``.
                has_acted = bool(result.sends or result.timers or result.outputs or turn.context.calls)
                if turn.envelope.type == START_TYPE and not has_acted:
                    self.open.pop(turn.envelope.id, None)
                self._end(turn.envelope.id)
                if keywords.get("handler_continues"):
                    self._begin(turn.envelope)
                return result

            return commits

        def failed(rollback: Callable[..., object]) -> Callable[..., object]:
            def fails(turn: Turn, *arguments: object, **keywords: object) -> object:
                outcome = rollback(turn, *arguments, **keywords)
                if isinstance(outcome, DeadLettered | Stopped):
                    self._end(turn.envelope.id)
                return outcome

            return fails

        patcher.method(AgentHost, "begin_turn", begun)
        patcher.method(Turn, "commit", committed)
        patcher.method(Turn, "rollback", failed)

    def _begin(self, message: Envelope) -> None:
        if message.type == START_TYPE or not message.type.startswith(RESERVED_PREFIX):
            process: Any = self.cluster.acting
            self.open.setdefault(message.id, OpenTurn(message, process.name, self.cluster.world.now))

    def _end(self, message: bytes) -> None:
        turn = self.open.pop(message, None)
        if turn is not None:
            sent = min(turn.began, self._sent.pop(message, turn.began))
            self.turns.append(Work(turn.participant, sent, turn.began, self.cluster.world.now))

    def _watch_faults(self, patcher: Patcher) -> None:
        # The injector is the first to know the cluster: a fault may come before any participant has started.
        def attached(inject: Callable[..., None]) -> Callable[..., None]:
            def injects(injector: Injector, faults: list[Fault]) -> None:
                self.cluster = injector._cluster  # noqa: SLF001 - both belong to the simulator
                inject(injector, faults)

            return injects

        def counted(count: Callable[..., None]) -> Callable[..., None]:
            def counts(injector: Injector, kind: str) -> None:
                count(injector, kind)
                now = self.cluster.world.now
                if kind != "crash-at":  # it is counted a second time, with its point
                    self.faults.append(FiredFault(kind, now, now))

            return counts

        # Only a fault that takes effect at once, and not at a failpoint, passes here with its target and duration.
        def described(begin: Callable[..., bool]) -> Callable[..., bool]:
            def begins(injector: Injector, fault: Fault) -> bool:
                has_fired = begin(injector, fault)
                if has_fired:
                    fired = self.faults[-1]
                    fired.label = " ".join(filter(None, (fault.kind, fault.who, fault.other)))
                    if is_lasting(fault) or fault.kind == "crash":  # the others may begin to work while it is down
                        fired.ended += fault.for_ns
                return has_fired

            return begins

        patcher.method(Injector, "inject", attached)
        patcher.method(Injector, "count", counted)
        patcher.method(Injector, "_begin", described)

    def span(self) -> tuple[int, int] | None:
        """Return when the work began and ended, or None if there was none. An unfinished turn lasts to the end."""
        began = [turn.began for turn in self.turns] + [turn.began for turn in self.open.values()]
        if not began:
            return None
        return min(began), self.cluster.world.now if self.open else self.turns[-1].ended

    def faults_that_met_work(self) -> int:
        """Count the faults that have met work."""
        span = self.span()
        if span is None:
            return 0
        first, last = span
        return sum(1 for fault in self.faults if fault.ended >= first and fault.began <= last)


def can_be_aimed(fault: Fault) -> bool:
    """Whether a fault's time is ours to choose: neither the test nor a failpoint determines it."""
    return not fault.kind.startswith(PREFIX) and not fault.point


def with_aimed_faults(run: Run, turns: Sequence[Work]) -> Run:
    """Add copies of some random faults, each aimed at one of `turns` or at the message that caused it.

    `turns` are those of the same seed without faults, which runs identically up to the first fault. The originals
    stay, because many kinds need epochs that do not exist yet while a short program works.
    """
    if not turns:
        return run
    random = stream(run.options.seed, "aimed faults")
    by_kind = {fault.kind: fault for fault in shuffled(random, list(filter(can_be_aimed, run.faults)))}
    # A crash comes first, since it is the only kind that every program has to be written for.
    kinds = sorted(by_kind, key=lambda kind: kind != "crash")[:_AIMED_MAX]
    aimed = []
    for kind in kinds:
        # Prefer later turns: by then there is state to lose.
        turn = turns[max(random.below(len(turns)), random.below(len(turns)))]
        begin, end = random.pick(((turn.sent, turn.began), (turn.began, turn.ended)))
        # A turn that does not await takes no virtual time. The fault then follows it, before its result is durable.
        fault = replace(by_kind[kind], at_ns=random.between(begin + 1, max(begin + 1, end - 1)))
        if fault.who in names_of(run.options):
            other = fault.who if fault.other == turn.participant else fault.other
            fault = replace(fault, who=turn.participant, other=other)
        aimed.append(fault)
    kept = run.faults
    if random.chance(1, 2):
        # Further crashes test the recovery, but can also hide a bug by restarting every agent.
        kept = [fault for fault in kept if fault.kind != "crash" or fault.at_ns <= turns[-1].ended]
    return replace(run, faults=sorted([*kept, *aimed], key=lambda fault: (fault.at_ns, fault.kind)))
