"""Which changes of a program start its stopped agent again."""

from types import ModuleType

import pytest

from participant.agents.persistence.code_digest import code_digest

HELPERS = """
import functools
RATES = {"eur": 100}
seen = []

@functools.cache
def rate(name, margin=200):
    seen.append(name)
    return RATES[name] + margin

def unused():
    return 900
"""
PROGRAM = """
from dataclasses import dataclass
from participant import Agent, Retry, handler

@dataclass
class Pay:
    def net(self):
        return 300

class Bank:
    @staticmethod
    def book():
        return [400 for _ in {"a", "b"}]

bank = Bank()

class Base(Agent):
    @property
    def fee(self):
        return 500

class Ledger(Base):
    failure = Retry(attempts=600)

    @handler
    def on_pay(self, ctx, pay: Pay):
        helpers.rate("eur") + pay.net() + bank.book() + 700
"""


def digest(old: str = "", new: str = "") -> str:
    helpers = ModuleType("helpers")
    exec(HELPERS.replace(old, new), vars(helpers))
    space = {"__name__": __name__, "helpers": helpers}
    exec(PROGRAM.replace(old, new), space)
    return code_digest(space["Ledger"])


@pytest.mark.parametrize("number", range(100, 800, 100))
def test_a_change_in_anything_that_the_agent_uses_counts(number):
    assert digest(str(number), str(number + 1)) != digest()


@pytest.mark.parametrize(("old", "new"), [("900", "901"), ("\n\n", "\n\n# a comment\n"), ("seen = []", "seen = [1]")])
def test_comments_variables_and_code_of_others_do_not_count(old, new):
    assert digest(old, new) == digest()
