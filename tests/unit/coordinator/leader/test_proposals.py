"""A command whose first attempt is lost takes effect, however many others overtake it."""

import pytest

from coordinator.leader.proposals import Proposals
from coordinator.ledger import LeadCommand, LeaveCommand, Ledger, encode_command, parse_result
from protocol.limits import LEDGER_RESULTS_REMEMBERED_MAX as REMEMBERED
from protocol.limits import PROPOSAL_RETRY_NS


@pytest.mark.parametrize("others", [REMEMBERED - 1, REMEMBERED, REMEMBERED + 1, 3 * REMEMBERED])
def test_a_lost_command_is_not_mistaken_for_one_that_was_answered(others):
    ledger = Ledger("test")
    proposals = Proposals("c1.1")
    codes = []

    def apply(orders):
        for order in orders:
            codes.append(parse_result(ledger.apply(encode_command(order.command, at=1))).get("code"))
            proposals.applied(order.command.id)

    apply(proposals.put(("lead",), LeadCommand(coordinator="c1"), term=1))
    (lost,) = proposals.put(("leave", "1"), LeaveCommand(session=1), term=1)
    for session in range(2, others + 2):
        apply(proposals.put(("leave", str(session)), LeaveCommand(session=session), term=1))
    assert proposals.next_retry() is None, "those that wait set no timer"
    proposals.attempt_failed(lost.command.id, 0)
    while due := proposals.retries(PROPOSAL_RETRY_NS):
        apply(due)
    assert codes == [None] + ["unknown"] * (others + 1), "the ledger has looked for each session"
