"""The team in memory. The test decides who answers and who crashes."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import settings
from agents import Cashier, Desk, Mailer, Order, Reviewer, Writer
from services import rows

from cleancut.sinks import MemorySink
from cleancut.testing import Cluster


@pytest.fixture
def cards() -> MemorySink:
    return MemorySink("cards")


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cards: MemorySink) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(settings, "FOLDER", tmp_path)
    monkeypatch.setattr(settings, "MODEL_URL", "")
    monkeypatch.setattr(settings, "BANK_SECONDS", 0)
    agents = (Desk("main"), Writer("main"), Cashier("main"), Mailer("main"))
    async with Cluster(*agents, hosts=[Reviewer], sinks=[cards], local=str(tmp_path), raise_errors=True) as cluster:
        yield cluster


async def test_an_order_is_charged_and_sent_once_through_a_crash(cluster: Cluster, cards: MemorySink) -> None:
    before = await cluster.epoch()
    await cluster.send("desk/main", Order("o1", "birthday", 500))
    await cluster.idle()

    await cluster.crash(cluster.participant_of("cashier/main").id)
    await cluster.restore(before)  # the order comes again
    await cluster.idle()
    await cluster.epoch()  # releases the card
    await cluster.idle()

    assert cluster["cashier/main"].cents == 500
    assert len(rows("bank.jsonl")) == len(cards.values) == 1


@pytest.mark.parametrize("outcome", ["sent", "declined"])
async def test_a_person_decides_on_an_expensive_order(cluster: Cluster, outcome: str) -> None:
    await cluster.send("desk/main", Order("o1", "wedding", settings.REVIEW_FROM_CENTS))
    await cluster.idle()
    assert rows("bank.jsonl") == []

    (question,) = cluster.questions()
    await cluster.answer(question.token, value=outcome == "sent")
    await cluster.idle()
    assert cluster["desk/main"].orders["o1"] == outcome


async def test_an_order_that_waits_for_a_person_holds_up_no_other(cluster: Cluster) -> None:
    for name in ("o1", "2027/2"):
        await cluster.send("desk/main", Order(name, "wedding", settings.REVIEW_FROM_CENTS))
    await cluster.idle()

    questions = {each.question.split()[1]: each.token for each in cluster.questions()}
    await cluster.answer(questions["2027/2"], value=True)
    await cluster.idle()
    assert dict(cluster["desk/main"].orders) == {"o1": "open", "2027/2": "sent"}
