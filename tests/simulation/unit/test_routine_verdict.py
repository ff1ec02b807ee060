"""The checks of `chaos --routine` find each kind of error, and nothing in a correct run."""

from collections import Counter

import pytest

from coordinator.runtime.participants.alerts import alerts
from protocol.control.alerts import ASYNC_STANDBY, DEAD_LETTERS, GAP, SUSPENDED, Alert, Alerts
from simulations.processes.chaos.routine.customers import Expected, differences
from simulations.processes.chaos.routine.pager import pages_in
from simulations.processes.chaos.routine.worker import Order

PAID = ["o/deposit 1", "o/balance 1", "o/fee 1"]


@pytest.mark.parametrize(
    ("release", "ledger", "problems"),
    [
        ("old", [*PAID, "o/refund 900"], []),
        ("new", [*PAID, "o/refund 5"], []),
        ("new", PAID, ["1 payments missing: o/refund 5"]),
        ("new", [*PAID, "o/refund 5", "o/fee 1"], ["1 payments repeated or wrong: o/fee 1"]),
        (
            "new",
            [*PAID, "o/refund 900"],
            ["1 payments missing: o/refund 5", "1 payments repeated or wrong: o/refund 900"],
        ),
    ],
)
def test_the_ledger_must_have_each_payment_once_with_its_amount(release, ledger, problems):
    expected = Expected()
    expected.add("cart/1", Order("o", (2, 2, 2), promotion=True), release)
    assert differences("payments", expected.payments, Counter(ledger)) == problems


def test_only_problems_that_need_an_operator_trigger_a_page():
    reported = Alerts().plus(
        [
            Alert(kind=DEAD_LETTERS, agent="till/1"),
            Alert(kind=GAP),
            Alert(kind=SUSPENDED, agent="auditor/1"),
            Alert(kind=ASYNC_STANDBY),
        ]
    )
    status = {"waiting": {"agents": [{"agent": "cart/1"}]}, "alerts": alerts({"worker": reported}, {})}
    assert pages_in(status).keys() == {"cart/1", "dead-letters till/1", "gap"}
