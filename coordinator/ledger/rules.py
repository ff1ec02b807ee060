"""Users' rules in the ledger: who hosts them, and their verdicts. No coordinator runs a rule.

* A rule comes with the registration of a participant that has it. It goes when the last of its hosts registers without it.
* Epochs get their verdicts in order. Those that wait for one are kept, and so is the last one in which the rule has held.
* At a breach that epoch becomes the savepoint ``held-NAME``.
* Outputs of an epoch may leave when each rule that holds outputs has held in it or in a later one, or was overruled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.ledger.records import RuleRecord, SavepointRecord, VerdictSpan
from coordinator.ledger.results import Result, no, yes
from protocol.control.rules import BROKEN, HELD, UNKNOWN, Clearance, VerdictState, savepoint_of
from protocol.limits import RULE_BACKLOG_MAX, RULE_SPANS_MAX, RULES_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import ForgetRuleCommand, LetGoCommand, RegisterCommand, VerdictCommand
    from coordinator.ledger.records import LedgerState
    from coordinator.ledger.savepoints import Savepoints


def unjudged(state: LedgerState, rule: RuleRecord) -> list[int]:
    """The newest epochs that wait for a rule's verdict, newest first."""
    found: list[int] = []
    for number in range(state.committed, max(rule.judged, state.committed - 10 * RULE_BACKLOG_MAX), -1):
        if number in state.epochs and state.epochs[number].kept and len(found) < RULE_BACKLOG_MAX:
            found.append(number)
    return found


def needed_by_rules(state: LedgerState) -> dict[int, str]:
    """Epoch -> why a rule needs it."""
    found: dict[int, str] = {}
    for name, rule in sorted(state.rules.items()):
        found |= dict.fromkeys(unjudged(state, rule), f"rule {name} has not been asked about it")
        if rule.held:
            found[rule.held] = f"rule {name} has last held in it"
    return found


class Rules:
    """The rules of the cluster."""

    def __init__(self, state: LedgerState, savepoints: Savepoints) -> None:
        self._state = state
        self._savepoints = savepoints

    # --- reading ------------------------------------------------------------------------------------------------------

    def live_hosts(self, rule: RuleRecord) -> list[str]:
        """Those of its hosts that have a session. A stand-in has no rules."""
        records = filter(None, map(self._state.participants.get, rule.hosts))
        return [each.id for each in records if each.live and not each.stands_in]

    def standing(self, rule: RuleRecord) -> tuple[VerdictState, int, str]:
        """How a rule stands, the epoch of its newest verdict, and what there is to say."""
        epoch = rule.spans[-1].last if rule.spans else 0
        if not self.live_hosts(rule):
            last = "".join(f"; last verdict: {each.state}, {each.says}".rstrip(", ") for each in rule.spans[-1:])
            return UNKNOWN, epoch, f"it has no host, since {', '.join(rule.hosts[:3])} has gone{last}"
        return (rule.spans[-1].state, epoch, rule.spans[-1].says) if epoch else (UNKNOWN, 0, "it has no verdict yet")

    def clearance(self) -> Clearance | None:
        """How far outputs may leave; None: no rule holds any."""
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
        """A new process has these rules, and no others."""
        state, host, declared = self._state, command.participant, command.rules or {}
        for name, holds in sorted(declared.items()):
            # A new rule is asked about the newest epoch, too.
            rule = state.rules.setdefault(name, RuleRecord(judged=max(0, state.committed - 1)))
            # Hosts that have gone are dropped here, since their successors may have other ids.
            rule.holds, rule.hosts = holds, tuple(sorted({*self.live_hosts(rule), host}))
        for name, rule in list(state.rules.items()):
            if name not in declared and host in rule.hosts:
                rule.hosts = tuple(each for each in rule.hosts if each != host)
                if not rule.hosts:
                    del state.rules[name]

    def verdict(self, command: VerdictCommand) -> Result:
        """Note a verdict. The newest epoch may get another one, unless the rule has held in it."""
        rule, epoch = self._state.rules.get(command.rule), command.epoch
        if rule is None:
            return _no_rule(command.rule)
        if not max(rule.judged, rule.held + 1) <= epoch <= self._state.committed:
            return no("ended", f"rule {command.rule} has its verdict on epoch {rule.judged}")
        span = VerdictSpan(
            state=command.state, first=epoch, last=epoch, since=command.at, until=command.at, says=command.says
        )
        spans, waiting = list(rule.spans), unjudged(self._state, rule)
        changed = not spans or spans[-1].state != command.state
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
        rule.spans, rule.judged = (*spans, span)[-RULE_SPANS_MAX:], epoch
        if command.state == HELD:
            rule.held = epoch
        elif command.state == BROKEN and rule.held in self._state.epochs and self._state.epochs[rule.held].kept:
            self._savepoints.move(savepoint_of(command.rule), SavepointRecord(epoch=rule.held, pinned_at=command.at))
        return yes(changed=changed)

    def let_go(self, command: LetGoCommand) -> Result:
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
        return yes(rule=command.rule)


def _no_rule(name: str) -> Result:
    return no("no-rule", f"there is no rule {name}; `cleancut rules list` has all")
