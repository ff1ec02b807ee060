"""The leader's part in users' rules (`coordinator.ledger.rules`): it asks their hosts, and tells all how far outputs may leave.

That epoch is the *clearance*. A participant learns it when it registers, and at each change. Outputs that come with a
restored agent wait like new ones. Epoch numbers only grow, so a verdict on an epoch that a rollback has given up
releases nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from coordinator.ledger.commands import VerdictCommand, sentence
from coordinator.ledger.rules import unjudged
from protocol.control.messages import AskRule, OutputsCleared
from protocol.control.rules import HELD, UNKNOWN
from protocol.ids import Instant
from protocol.limits import RULE_AGAIN_NS, RULE_BACKLOG_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.ledger.records import RuleRecord
    from protocol.control.messages import RuleAnswered
    from protocol.control.rules import Clearance


class _Asked(NamedTuple):
    session: int
    connection: int
    epoch: int
    answered: bool = False
    again_at: Instant | None = None


class Rules:
    """Part of `Leader`."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._asked: dict[str, _Asked] = {}
        self._told: Clearance | None = None

    def begin(self) -> None:
        """This coordinator begins to lead. Each participant learns the clearance when it registers."""
        self._asked.clear()
        self._told = self._context.ledger.rules.clearance()

    def keep(self, now: Instant) -> None:
        """Tell a new clearance, and ask about epochs. Call this before commits are told, so that a new rule holds them."""
        context, rules = self._context, self._context.ledger.state.rules
        if not rules and self._told is None:
            return
        if (clearance := context.ledger.rules.clearance()) != self._told:
            self._told = clearance
            for lease in context.leases.all():
                context.send(
                    lease.session, OutputsCleared(term=context.term, session=lease.session, clearance=clearance)
                )
        self._asked = {name: asked for name, asked in self._asked.items() if name in rules and self._reaches(asked)}
        for name, rule in sorted(rules.items()):
            asked = self._asked.get(name)
            if (asked is None or asked.answered) and not context.proposals.busy("verdict", name):
                self._ask(name, rule, asked, now)

    def _reaches(self, asked: _Asked) -> bool:
        lease = self._context.leases.lease(asked.session)
        return lease is not None and lease.connection == asked.connection

    def _ask(self, name: str, rule: RuleRecord, asked: _Asked | None, now: Instant) -> None:
        context, state = self._context, self._context.ledger.state
        if waiting := unjudged(state, rule):
            epoch = waiting[0 if len(waiting) >= RULE_BACKLOG_MAX else -1]
        elif rule.spans and rule.spans[-1].state != HELD and (asked is None or now >= (asked.again_at or now + 1)):
            epoch = rule.judged  # Its code or the store may be mended, and a cluster at rest takes no further epoch.
        else:
            return
        # The host that was asked last has its sums at hand.
        sessions = [state.participants[host].session for host in context.ledger.rules.live_hosts(rule)]
        for session in sessions if asked is None else [asked.session]:
            lease = context.leases.lease(session)
            if lease is not None and lease.connection is not None and epoch in state.epochs:
                self._asked[name] = _Asked(session, lease.connection, epoch)
                manifest = state.epochs[epoch].manifest
                context.send(
                    session, AskRule(term=context.term, session=session, rule=name, epoch=epoch, manifest=manifest)
                )
                return

    def answered(self, message: RuleAnswered, now: Instant) -> None:
        """Take a verdict, if it is the one that was asked for."""
        name, asked = message.rule, self._asked.get(message.rule)
        if asked is None or asked.answered or (asked.session, asked.epoch) != (message.session, message.epoch):
            return
        again_at = Instant(now + RULE_AGAIN_NS) if message.state == UNKNOWN else None
        self._asked[name] = asked._replace(answered=True, again_at=again_at)
        command = VerdictCommand(rule=name, epoch=message.epoch, state=message.state, says=sentence(message.says))
        rule = self._context.ledger.state.rules.get(name)
        known = [(each.last, each.state, each.says) for each in rule.spans[-1:]] if rule is not None else []
        if known != [(command.epoch, command.state, command.says)]:
            self._context.propose(("verdict", name), command)

    def next_instant(self) -> Iterator[Instant]:
        """When a rule is asked again."""
        return (asked.again_at for asked in self._asked.values() if asked.again_at is not None)
