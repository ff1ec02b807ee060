"""A declared quantity is reported for each epoch, and is a gauge only while its total is exact and current."""

from decimal import Decimal

import pytest

from cleancut import ConfigError, Quantity
from cleancut.dev_worker import participant_for
from cleancut.testing import Cluster
from coordinator.runtime.api.metrics import Exposition
from coordinator.runtime.api.quantities import add_quantity_metrics, quantity
from coordinator.runtime.api.rules import rule_alerts
from participant.rules.declared_quantities import quantity_rules
from protocol.control.quantities import AMOUNTS, RULE_PREFIX, ReportedTotal, reported_total
from tests.e2e.programs.page_bank import Account, Deposit, Pay, money
from tests.support.waiting import until


def gauges(cluster):
    out = Exposition()
    add_quantity_metrics(out, cluster.coordinator.ledger)
    lines = (line.split() for line in out.text().splitlines() if not line.startswith("#"))
    return {name.removesuffix('{quantity="money"}'): Decimal(number) for name, number in lines}


def totals(cluster):
    return quantity(cluster.coordinator.ledger, f"{RULE_PREFIX}money")["totals"]


async def test_the_gauges_have_the_parts_and_disappear_with_a_doubt():
    async with Cluster([], [], hosts=[Account], quantities={"money": money}) as cluster:
        team = cluster.client
        await team.call("account/ann", Deposit(Decimal("100.50")))
        await team.ingest("account/ann", Pay("account/bob", Decimal(30), "call"))
        await until(team.questions)
        first = await cluster.epoch()
        assert gauges(cluster) == {
            "cleancut_quantity_known": 1,
            "cleancut_quantity_epoch": first.number,
            "cleancut_quantity": Decimal("100.50"),
            "cleancut_quantity_in_states": Decimal("130.50"),
            "cleancut_quantity_on_the_way": 0,
            "cleancut_quantity_in_open_turns": -30,
            "cleancut_quantity_in_dead_letters": 0,
        }

        await team.ingest("account/bob", Pay("account/cy", Decimal(5), "commit"))
        await until(lambda: len(cluster.questions()) == 2)
        second = await cluster.epoch()
        assert gauges(cluster) == {"cleancut_quantity_known": 0, "cleancut_quantity_epoch": second.number}
        exact, uncertain = totals(cluster)[-2:]
        assert (exact["value"], uncertain["value"], uncertain["in_states"]) == ("100.50", None, None)
        assert "account/bob" in uncertain["why"]
        assert list(rule_alerts(cluster.coordinator.ledger)) == []
        assert cluster.verdicts == {}


async def test_the_total_of_an_undone_epoch_is_no_gauge():
    async with Cluster([], hosts=[Account], quantities={"money": money}) as cluster:
        await cluster.client.call("account/ann", Deposit(Decimal(1)))
        first = await cluster.epoch()
        await cluster.client.call("account/ann", Deposit(Decimal(1)))
        second = await cluster.epoch()
        await cluster.restore(first)
        is_undone = {total["epoch"]: total["undone"] for total in totals(cluster)}
        assert (is_undone[first.number], is_undone[second.number]) == (False, True)
        assert "cleancut_quantity" not in gauges(cluster)


async def test_a_function_that_raises_gives_no_total_and_an_alert():
    faulty = Quantity({Account: "balance"}, {Deposit: lambda deposit: deposit.cents})
    async with Cluster([], hosts=[Account], quantities={"money": faulty}) as cluster:
        await cluster.client.ingest("account/ann", Pay("account/bob", Decimal(1), "call"))
        await until(cluster.client.questions)
        await cluster.epoch()
        assert "AttributeError" in totals(cluster)[-1]["why"]
        assert gauges(cluster)["cleancut_quantity_known"] == 0
        assert [alert.kind for _, alert in rule_alerts(cluster.coordinator.ledger)] == ["rule-unknown"]


def test_a_shortened_verdict_never_gives_another_number():
    total = ReportedTotal(dict.fromkeys(AMOUNTS, "-12.50"), 10, 12, "a doubt")
    text = str(total)
    assert reported_total(text) == total
    for length in range(len(text)):
        shortened = reported_total(f"{text[:length]}...")
        assert shortened is None or shortened[:3] == total[:3]


@pytest.mark.parametrize("given", [[money], money, {"money": Account}, {"Our money": money}, {"": money}, {1: money}])
def test_a_quantity_without_a_valid_name_is_refused(given):
    with pytest.raises(ConfigError, match=r"quantities: (give each Quantity a name|invalid name)"):
        quantity_rules(given)


def test_the_dev_command_takes_named_quantities(tmp_path):
    participant = participant_for([Account, {"money": money}], str(tmp_path), "")
    assert [rule.name for rule in participant._program.rules] == [f"{RULE_PREFIX}money"]
    with pytest.raises(ConfigError, match="needs a name"):
        participant_for([Account, money], str(tmp_path), "")
