"""Records user-defined rules (invariants over an epoch), their hosts and their verdicts. Participants evaluate them.

* A rule is added when a participant registers with it, and removed when its last host registers without it.
* Epochs get their verdicts in order. Those awaiting one are retained, and so is the last one that satisfied the rule.
* On a violation, that last good epoch becomes the savepoint ``held-NAME``.
* An epoch's outputs are released once every blocking rule is satisfied by it or a later epoch, or is overruled.

In a `RuleRecord`, `holds` means that the rule blocks outputs, while `held` is the last epoch that satisfied it.
`judged` is the last epoch with a verdict, and `let_go` the last one for which an operator has overruled the rule.
These names are stored.

The *clearance* is the epoch up to which user-defined rules allow outputs to be released.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.ledger.records import LedgerState, RuleRecord, SavepointRecord, VerdictSpan
from coordinator.ledger.results import Result, no, yes
from protocol.control.quantities import TOTALS_KEPT_MAX, quantity_of
from protocol.control.rules import BROKEN, HELD, UNKNOWN, Clearance, VerdictState, savepoint_of
from protocol.limits import RULE_BACKLOG_MAX, RULE_SPANS_MAX, RULES_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import ForgetRuleCommand, OverruleCommand, RegisterCommand, VerdictCommand
    from coordinator.ledger.savepoints import Savepoints


def awaiting_verdict(state: LedgerState, rule: RuleRecord) -> list[int]:
    """The newest epochs that wait for a rule's verdict, newest first."""
    epochs: list[int] = []
    for number in range(state.committed, max(rule.judged, state.committed - 10 * RULE_BACKLOG_MAX), -1):
        if number in state.epochs and state.epochs[number].kept and len(epochs) < RULE_BACKLOG_MAX:
            epochs.append(number)
    return epochs


def needed_by_rules(state: LedgerState) -> dict[int, str]:
    """Epoch -> why a rule needs it."""
    reasons: dict[int, str] = {}
    for name, rule in sorted(state.rules.items()):
        reasons |= dict.fromkeys(awaiting_verdict(state, rule), f"rule {name} has not been checked on it yet")
        if rule.held:
            reasons[rule.held] = f"rule {name} last held in this epoch"
    return reasons


class Rules:
    """The rules of the cluster."""

    def __init__(self, state: LedgerState, savepoints: Savepoints) -> None:
        self._state = state
        self._savepoints = savepoints
        self._recent: dict[str, deque[VerdictSpan]] = {}
        """By the rule of a quantity. Only views read it: it is not stored, so replicas may have more or less of it."""

    # --- reading ------------------------------------------------------------------------------------------------------

    def live_hosts(self, rule: RuleRecord) -> list[str]:
        """Return the rule's live hosts. Recovery workers do not count, since they evaluate no rules."""
        records = filter(None, map(self._state.participants.get, rule.hosts))
        return [record.id for record in records if record.live and not record.stands_in]

    def status_of(self, rule: RuleRecord) -> tuple[VerdictState, int, str]:
        """Return a rule's current state, the epoch of its newest verdict, and a message."""
        epoch = rule.spans[-1].last if rule.spans else 0
        if not self.live_hosts(rule):
            last = "".join(f"; last verdict: {span.state}, {span.says}".rstrip(", ") for span in rule.spans[-1:])
            return UNKNOWN, epoch, f"it has no host, since {', '.join(rule.hosts[:3])} has gone{last}"
        return (rule.spans[-1].state, epoch, rule.spans[-1].says) if epoch else (UNKNOWN, 0, "it has no verdict yet")

    def recent_verdicts(self, name: str) -> list[VerdictSpan]:
        """Return the newest verdicts of a quantity's rule, one for each epoch, oldest first."""
        return list(self._recent.get(name) or self._state.rules[name].spans[-1:])

    def clearance(self) -> Clearance | None:
        """Return the epoch up to which outputs may be released, or None if no rule blocks outputs."""
        holding = [rule for rule in self._state.rules.values() if rule.holds]
        if not holding or self._state.policy_in_force.durability == "turn":
            return None
        return Clearance(
            through=min(max(rule.held, rule.let_go) for rule in holding), judged=min(rule.judged for rule in holding)
        )

    # --- commands -----------------------------------------------------------------------------------------------------

    def refuse_more(self, command: RegisterCommand) -> Result | None:
        """Refuse a registration that would bring too many rules; None: they fit."""
        others = (name for name, rule in self._state.rules.items() if rule.hosts != (command.participant,))
        if len({*others, *(command.rules or ())}) > RULES_MAX:
            return no("too-many", f"a cluster has at most {RULES_MAX} rules; `cleancut rules forget` removes old ones")
        return None

    def declare(self, command: RegisterCommand) -> None:
        """Replace the rules that a participant hosts with those of its new registration."""
        state = self._state
        host = command.participant
        declared = command.rules or {}
        for name, holds in sorted(declared.items()):
            # A new rule is asked about the newest epoch, too.
            rule = state.rules.setdefault(name, RuleRecord(judged=max(0, state.committed - 1)))
            # Hosts that have gone are dropped here, since their successors may have other ids.
            rule.holds = holds
            rule.hosts = tuple(sorted({*self.live_hosts(rule), host}))
        for name, rule in list(state.rules.items()):
            if name not in declared and host in rule.hosts:
                rule.hosts = tuple(other for other in rule.hosts if other != host)
                if not rule.hosts:
                    del state.rules[name]
                    self._recent.pop(name, None)

    def verdict(self, command: VerdictCommand) -> Result:
        """Record a verdict. The last evaluated epoch may get another one, unless it satisfied the rule."""
        rule = self._state.rules.get(command.rule)
        epoch = command.epoch
        if rule is None:
            return _no_rule(command.rule)
        if not max(rule.judged, rule.held + 1) <= epoch <= self._state.committed:
            return no("ended", f"rule {command.rule} has its verdict on epoch {rule.judged}")
        span = VerdictSpan(
            state=command.state, first=epoch, last=epoch, since=command.at, until=command.at, says=command.says
        )
        if quantity_of(command.rule):
            earlier = (verdict for verdict in self.recent_verdicts(command.rule) if verdict.last < epoch)
            self._recent[command.rule] = deque((*earlier, span), TOTALS_KEPT_MAX)
        spans = list(rule.spans)
        waiting = awaiting_verdict(self._state, rule)
        changed = not spans or spans[-1].state != command.state
        # A repeated verdict replaces the earlier one for this epoch.
        if spans and spans[-1].first == epoch:
            spans.pop()
        elif spans and spans[-1].last == epoch:
            spans[-1] = replace(spans[-1], last=epoch - 1)
        if waiting and waiting[-1] < epoch:
            says = f"the rule was {RULE_BACKLOG_MAX} epochs behind, and was not asked"
            spans.append(replace(span, state=UNKNOWN, first=rule.judged + 1, last=epoch - 1, says=says))
        if spans and spans[-1].state == span.state:
            before = spans.pop()
            span = replace(span, first=before.first, since=before.since)
        rule.spans = (*spans, span)[-RULE_SPANS_MAX:]
        rule.judged = epoch
        if command.state == HELD:
            rule.held = epoch
        elif command.state == BROKEN and rule.held in self._state.epochs and self._state.epochs[rule.held].kept:
            self._savepoints.move(savepoint_of(command.rule), SavepointRecord(epoch=rule.held, pinned_at=command.at))
        return yes(changed=changed)

    def overrule(self, command: OverruleCommand) -> Result:
        """Overrule a rule for all epochs so far."""
        rule = self._state.rules.get(command.rule)
        if rule is None:
            return _no_rule(command.rule)
        if not rule.holds:
            return no("holds-nothing", f"rule {command.rule} only alerts, and holds no outputs")
        rule.let_go = self._state.committed
        return yes(rule=command.rule, through=rule.let_go)

    def forget(self, command: ForgetRuleCommand) -> Result:
        """Remove a rule whose hosts have gone."""
        rule = self._state.rules.get(command.rule)
        if rule is None:
            return _no_rule(command.rule)
        if hosts := self.live_hosts(rule):
            return no("still-hosted", f"{hosts[0]} has rule {command.rule}: start it without the rule")
        del self._state.rules[command.rule]
        self._recent.pop(command.rule, None)
        return yes(rule=command.rule)


def _no_rule(name: str) -> Result:
    return no("no-rule", f"there is no rule {name}; see `cleancut rules list`")
