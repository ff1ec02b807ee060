"""The leader asks the hosts of rules about each epoch, and the ledger keeps the verdicts and the epochs that
they need.
"""

import pytest

from coordinator.leader.events import CommandRequested
from coordinator.ledger import Ledger
from coordinator.ledger.commands import ForgetRuleCommand, RetireCommand
from coordinator.runtime.api.rules import rule, rule_alerts
from protocol.control.messages import AskRule, OutputsCleared, Registered, RuleAnswered
from tests.support.fakes.coordinator_world import cluster


@pytest.fixture
def world():
    world = cluster("a")
    world.judge = world.add("judge", rules={"budget": True})
    world.run(until=world.ready)
    return world


def commit(world, count=1):
    for _ in range(count):
        world.trigger()
        world.run(1)
    return world.ledger.state.committed


def asked(host):
    return [message.epoch for message in host.received if isinstance(message, AskRule)]


def answer(world, state, says="", host=None):
    host = host or world.judge
    host.send(RuleAnswered(session=host.session, rule="budget", epoch=asked(host)[-1], state=state, says=says))
    world.run(0.2)


def clearance(world):
    told = [message for message in world.participants["a"].received if isinstance(message, OutputsCleared | Registered)]
    return told[-1].clearance and told[-1].clearance.through


def spans(world):
    return [
        (verdict["state"], verdict["first"], verdict["last"]) for verdict in rule(world.ledger, "budget")["verdicts"]
    ]


def may_retire(world, epoch):
    ledger = Ledger(world.ledger.state.cluster)
    ledger.load(world.ledger.dump())
    state = ledger.state
    command = RetireCommand(epochs=((epoch, epoch),), through=epoch, incarnation=1, rules=state.retention_in_force)
    return ledger.retirement.retire(command)["ok"]


def test_epochs_stay_until_their_verdict_and_the_last_good_one_for_longer(world):
    commit(world, 5)
    assert not any(may_retire(world, epoch) for epoch in range(1, 6))
    for state in ("held", "held", "unknown"):
        answer(world, state)
    assert [may_retire(world, epoch) for epoch in (1, 2, 3, 4)] == [True, False, True, False]
    answer(world, "broken", "too \x1b much")
    answer(world, "broken", "more")
    assert spans(world) == [("held", 1, 2), ("unknown", 3, 3), ("broken", 4, 5)]
    assert world.ledger.savepoints.get("held-budget").epoch == 2
    assert clearance(world) == 2
    ((host, alert),) = rule_alerts(world.ledger)
    assert host == "judge"
    assert alert.kind == "rule-broken"
    assert alert.detail == "budget is broken in epoch 5, since epoch 4, and holds outputs back: more"


def test_a_new_leader_has_the_verdicts_and_asks_again_what_was_open(world):
    commit(world, 2)
    answer(world, "held")
    old = world.leader
    world.kill(old)
    world.restart(old)
    world.elect(old)
    world.run(1)
    assert asked(world.judge) == [1, 2, 2]
    assert clearance(world) == 1
    answer(world, "held")
    assert spans(world) == [("held", 1, 2)]
    assert clearance(world) == 2


def test_an_unknown_verdict_is_retried_without_a_new_epoch(world):
    commit(world)
    answer(world, "unknown", "the store is unavailable")
    world.run(until=lambda: asked(world.judge) == [1, 1])
    answer(world, "held")
    world.run(30)
    assert asked(world.judge) == [1, 1]
    assert spans(world) == [("held", 1, 1)]
    assert clearance(world) == 1


def test_a_rule_that_is_far_behind_continues_at_the_newest_epoch(world, monkeypatch):
    for module in ("ledger", "leader"):
        monkeypatch.setattr(f"coordinator.{module}.rules.RULE_BACKLOG_MAX", 3)
    commit(world, 6)
    answer(world, "held")
    answer(world, "held")
    assert spans(world) == [("held", 1, 1), ("unknown", 2, 5), ("held", 6, 6)]


def test_rule_without_a_host_is_unknown_and_holds_outputs_until_forgotten(world):
    def forget():
        request = world.ask(CommandRequested(request="", command=ForgetRuleCommand(rule="budget")))
        world.run(1)
        return world.answers[request].get("code")

    commit(world)
    answer(world, "held")
    assert forget() == "still-hosted"
    world.kill_participant("judge")
    world.run(until=lambda: rule(world.ledger, "budget")["state"] == "unknown")
    assert [alert.kind for _, alert in rule_alerts(world.ledger)] == ["rule-unknown"]
    assert clearance(world) == 1
    assert forget() is None
    assert clearance(world) is None
    assert world.ledger.state.rules == {}
