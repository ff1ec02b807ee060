"""Has user-defined rules (invariants over an epoch) evaluated, and gates outputs on the verdicts.

The leader asks a participant that has a rule's code to evaluate it, and records the verdict in the ledger
(`coordinator.ledger.rules`). The verdict `HELD` means that the rule was satisfied.

The *clearance* is the epoch up to which outputs may be released. Participants receive it at registration and on every
change. A restored agent's outputs wait like new ones. Epoch numbers only grow, so a verdict on an epoch that a
rollback has discarded releases nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from coordinator.ledger.commands import VerdictCommand, sentence
from coordinator.ledger.rules import awaiting_verdict
from protocol.control.messages import AskRule, OutputsCleared, RuleAnswered
from protocol.control.rules import HELD, UNKNOWN, Clearance
from protocol.ids import Instant
from protocol.limits import RULE_AGAIN_NS, RULE_BACKLOG_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.ledger.records import RuleRecord


class _Request(NamedTuple):
    """The latest evaluation request for one rule."""

    session: int
    connection: int
    epoch: int
    answered: bool = False
    again_at: Instant | None = None


class Rules:
    """The component of `Leader` that requests evaluations and broadcasts the clearance."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._requests: dict[str, _Request] = {}
        self._announced: Clearance | None = None

    def begin(self) -> None:
        """This coordinator begins to lead. Each participant learns the clearance when it registers."""
        self._requests.clear()
        self._announced = self._context.ledger.rules.clearance()

    def reconcile(self, now: Instant) -> None:
        """Broadcast a changed clearance, and request evaluations.

        Call this before announcing commits, so that a new rule holds back their outputs.
        """
        context = self._context
        rules = self._context.ledger.state.rules
        if not rules and self._announced is None:
            return
        if (clearance := context.ledger.rules.clearance()) != self._announced:
            self._announced = clearance
            for lease in context.leases.all():
                context.send(
                    lease.session, OutputsCleared(term=context.term, session=lease.session, clearance=clearance)
                )
        self._requests = {
            name: request for name, request in self._requests.items() if name in rules and self._reaches(request)
        }
        for name, rule in sorted(rules.items()):
            request = self._requests.get(name)
            if (request is None or request.answered) and not context.proposals.busy("verdict", name):
                self._ask(name, rule, request, now)

    def _reaches(self, request: _Request) -> bool:
        lease = self._context.leases.lease(request.session)
        return lease is not None and lease.connection == request.connection

    def _ask(self, name: str, rule: RuleRecord, previous: _Request | None, now: Instant) -> None:
        context = self._context
        state = self._context.ledger.state
        if waiting := awaiting_verdict(state, rule):
            # Skip to the newest epoch, unless the backlog is full: then its oldest epoch goes first.
            epoch = waiting[0 if len(waiting) >= RULE_BACKLOG_MAX else -1]
        elif (
            rule.spans and rule.spans[-1].state != HELD and (previous is None or now >= (previous.again_at or now + 1))
        ):
            epoch = rule.judged  # Retry: the code or the store may be fixed, and an idle cluster takes no new epoch.
        else:
            return
        # Prefer the previous host, which has cached intermediate results.
        sessions = [state.participants[host].session for host in context.ledger.rules.live_hosts(rule)]
        for session in sessions if previous is None else [previous.session]:
            lease = context.leases.lease(session)
            if lease is not None and lease.connection is not None and epoch in state.epochs:
                self._requests[name] = _Request(session, lease.connection, epoch)
                manifest = state.epochs[epoch].manifest
                context.send(
                    session, AskRule(term=context.term, session=session, rule=name, epoch=epoch, manifest=manifest)
                )
                return

    def answered(self, message: RuleAnswered, now: Instant) -> None:
        """Take a verdict, if it is the one that was asked for."""
        name = message.rule
        request = self._requests.get(message.rule)
        if request is None or request.answered or (request.session, request.epoch) != (message.session, message.epoch):
            return
        again_at = Instant(now + RULE_AGAIN_NS) if message.state == UNKNOWN else None
        self._requests[name] = request._replace(answered=True, again_at=again_at)
        command = VerdictCommand(rule=name, epoch=message.epoch, state=message.state, says=sentence(message.says))
        rule = self._context.ledger.state.rules.get(name)
        known = [(span.last, span.state, span.says) for span in rule.spans[-1:]] if rule is not None else []
        if known != [(command.epoch, command.state, command.says)]:
            self._context.propose(("verdict", name), command)

    def next_instant(self) -> Iterator[Instant]:
        """Yield the instants at which inconclusive evaluations are retried."""
        return (request.again_at for request in self._requests.values() if request.again_at is not None)
