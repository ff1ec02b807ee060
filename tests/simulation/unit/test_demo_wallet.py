"""The audit of the demo's wallet finds each way in which its state can differ from the bank's ledger."""

import pytest

from simulations.processes.demo.outside import Charge
from simulations.processes.demo.wallet import audit_wallet

BOOKED = ["wallet/1 1b", "wallet/1 2a"]


def audit(*paid):
    ledger = [Charge(order=order, receipt="r", token="t", cents=100) for order in paid]
    return audit_wallet("wallet/1", BOOKED, ledger)


def test_later_payouts_and_those_of_other_wallets_are_no_difference():
    assert audit("wallet/10 1a", *BOOKED, "wallet/1 3a") == []


@pytest.mark.parametrize(
    ("paid", "difference"),
    [
        pytest.param(["wallet/1 1a", *BOOKED], "wallet/1 1a in the bank's ledger", id="not booked"),
        pytest.param(["wallet/1 1b", *BOOKED], "wallet/1 1b in the bank's ledger", id="paid twice"),
        pytest.param(["wallet/1 1b"], "missing in the bank's ledger", id="not paid"),
    ],
)
def test_a_difference_is_named(paid, difference):
    (problem,) = audit(*paid)
    assert difference in problem
