"""Turns a participant's ``quantities`` into the rules that report them (`protocol.control.quantities`). No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from typing import Final

from participant.agents.messaging.messages import MessageRegistry
from participant.rules.cut import EpochView, Reads
from participant.rules.quantity import Quantity
from participant.rules.rule import Rule, Verdict
from protocol.control.quantities import AMOUNTS, RULE_PREFIX, ReportedTotal
from protocol.control.rules import HELD, RULE_PATTERN
from protocol.errors import ConfigError

_TIMEOUT_NS: Final = 120 * 10**9
"""The first total reads every agent. Later ones read only those that have changed."""


class _QuantityRule(Rule):
    """Holds whenever there is a total, also one with doubts: those are normal while some turns are open."""

    def __init__(self, name: str, quantity: Quantity) -> None:
        super().__init__(lambda _: True, RULE_PREFIX + name, Reads(None, MessageRegistry(())), "alert", _TIMEOUT_NS)
        self._quantity = quantity

    def __call__(self, cut: EpochView) -> Verdict:
        total = cut.breakdown(self._quantity)
        amounts = {name: f"{Decimal(str(getattr(total, name))):f}" for name in AMOUNTS}
        first_doubt = total.doubts[0] if total.doubts else ""
        report = ReportedTotal(amounts, sum(total.not_counted.values()), len(total.doubts), first_doubt)
        return Verdict(self.name, cut.number, HELD, str(report))


def quantity_rules(given: object) -> list[Rule]:
    """Return a rule for each entry of ``quantities=``. Raises `ConfigError`."""
    if not isinstance(given, Mapping) or not all(isinstance(quantity, Quantity) for quantity in given.values()):
        raise ConfigError("quantities", f'give each Quantity a name, as in {{"money": money}}, not {given!r:.80}')
    for name in given:
        if not (isinstance(name, str) and name and RULE_PATTERN.fullmatch(RULE_PREFIX + name)):
            raise ConfigError(
                "quantities", f"invalid name {name!r:.80}: use up to 43 characters from a-z, 0-9 and . _ -"
            )
    return [_QuantityRule(name, quantity) for name, quantity in given.items()]
