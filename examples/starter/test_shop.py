"""The shop without a server: make test."""

from pathlib import Path

import pytest
from agents import Desk, Order, app, fulfil

from cleancut.testing import Cluster


@pytest.mark.parametrize(("approved", "status", "cards"), [(True, "paid", 99), (False, "declined", 100)])
async def test_a_large_order_waits_for_approval(tmp_path: Path, *, approved: bool, status: str, cards: int) -> None:
    async with Cluster(hosts=app, local=str(tmp_path), raise_errors=True) as cluster:
        team = cluster.client
        order = Order("o1", "wedding", 20_000)
        for _ in range(2):  # the customer clicks twice
            await team.call(Desk.on_order, "main", order, token=order.id)
        await cluster.idle()

        (question,) = await team.questions()
        await team.answer(question.token, approved)
        await cluster.idle()

        assert (await team.workflow(fulfil, order.id).status()).status == status
        assert cluster["desk/main"].cards == cards
