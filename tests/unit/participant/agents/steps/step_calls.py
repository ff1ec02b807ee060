"""Builds the calls of steps that a replay has to match."""

from participant.agents.steps.options import StepOptions, step_call
from participant.agents.steps.rules import EVERYTHING, TurnSteps


def pay(cents):
    return cents


def call(function, *arguments, lane="", steps=None):
    settings = {"name": None, "retry": None, "resolve": None, "idempotent": False, "diverged": "refuse"}
    made = step_call("a/b", steps or TurnSteps(), function, arguments, {}, StepOptions(intent=EVERYTHING, **settings))
    made.lane = lane
    return made
