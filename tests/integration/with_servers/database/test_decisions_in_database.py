"""With ``database=``, a decision applies only to the attempt that was shown, also after a restart."""

import pytest

from cleancut import DidNotHappen, Participant, Refused
from tests.support.clusters.operator_world import Buyer, Order
from tests.support.waiting import until


async def claim_in_doubt(participant):
    await until(lambda: participant.parked)
    (entry,) = await participant.effects()
    return entry


async def test_a_repeated_decision_is_refused(log_url):
    buyer = Buyer("a")
    async with Participant(buyer, database=log_url) as participant:
        await participant.ingest("buyer/a", Order("o1", "always lost"))
        first = await claim_in_doubt(participant)
        await participant.settle(first.token, DidNotHappen(), attempt=first.attempt)
        await until(lambda: len(buyer.calls) == 2)
        assert (await claim_in_doubt(participant)).releases == 1

    restarted = Buyer("a")
    async with Participant(restarted, database=log_url) as participant:
        await claim_in_doubt(participant)
        with pytest.raises(Refused, match="about an earlier attempt"):
            await participant.settle(first.token, DidNotHappen(), attempt=first.attempt)
    assert not restarted.calls
