"""Questions to participants and the bounds of outside input at a coordinator, with a hub that only notes what
is asked.
"""

from __future__ import annotations

import asyncio

import pytest

from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.participants import inputs as ingests_module
from coordinator.runtime.participants import requests
from coordinator.runtime.participants.inputs import WAITING_MAX, Inputs
from coordinator.runtime.participants.requests import NotAsked, ParticipantRequests, Unanswered
from protocol.control.messages import Ingest, Ingested
from protocol.limits import CONTROL_WAITING_MAX


class Hub:
    """Answers at once, or not at all."""

    def __init__(
        self, asks: ParticipantRequests, *, connected: bool = True, answers: bool = True, code: str = ""
    ) -> None:
        self.asks = asks
        self.connected = connected
        self.answers = answers
        self.code = code
        self.asked: list[Ingest] = []

    def ask(self, session: int, message: Ingest) -> bool:
        if not self.connected:
            return False
        self.asked.append(message)
        if self.answers:
            answer = Ingested(session=session, request=message.request, code=self.code)
            asyncio.get_running_loop().call_soon(self.asks.answered, answer)
        return True


def question(number: int) -> Ingest:
    return Ingest(session=3, request=number, agent="a/b", name="order", body=b"{}")


async def test_each_request_gets_its_own_reply_and_unmatched_replies_are_dropped():
    asks = ParticipantRequests()
    hub = Hub(asks, answers=False)
    waiting = [asyncio.ensure_future(asks.ask(hub, 3, question, 5)) for _ in range(2)]
    await asyncio.sleep(0)
    first, second = (message.request for message in hub.asked)
    asks.answered(Ingested(session=3, request=99))
    asks.answered(Ingested(session=4, request=first))
    asks.answered(Ingested(session=3, request=second, position=2))
    asks.answered(Ingested(session=3, request=first, position=1))
    asks.answered(Ingested(session=3, request=first, position=7))
    assert [answer.position for answer in await asyncio.gather(*waiting)] == [1, 2]
    assert asks.waiting == 0


async def test_an_unsent_request_is_distinguished_from_an_unanswered_one():
    asks = ParticipantRequests()
    with pytest.raises(NotAsked):
        await asks.ask(Hub(asks, connected=False), 3, question, 5)
    waiting = asyncio.ensure_future(asks.ask(Hub(asks, answers=False), 3, question, 5))
    await asyncio.sleep(0)
    asks.session_lost(4)
    await asyncio.sleep(0)
    assert not waiting.done()
    asks.session_lost(3)
    with pytest.raises(Unanswered, match="its connection was lost"):
        await waiting
    with pytest.raises(Unanswered, match="not within 0 s"):
        await asks.ask(Hub(asks, answers=False), 3, question, 0.01)
    assert asks.waiting == 0


async def test_input_is_refused_only_while_too_much_waits_and_its_answers_fit_the_participants_queue():
    asks = ParticipantRequests()
    inputs = Inputs(asks)
    hub = Hub(asks, answers=False)
    waiting = [asyncio.ensure_future(inputs.submit(hub, 3, question, 10)) for _ in range(WAITING_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(ApiError, match=f"429 overloaded: too many inputs are waiting .* {WAITING_MAX}") as refused:
        await inputs.submit(hub, 3, question, 10)
    assert refused.value.headers == {"Retry-After": "1"}
    for message in hub.asked:
        asks.answered(Ingested(session=3, request=message.request))
    await asyncio.gather(*waiting)
    hub.answers = True
    await inputs.submit(hub, 3, question, 10)
    assert inputs.counts == {"taken": WAITING_MAX + 1, "refused": 1, "unanswered": 0}
    assert requests.WAITING_MAX < CONTROL_WAITING_MAX


async def test_inputs_that_wait_are_bounded_in_bytes(monkeypatch):
    monkeypatch.setattr(ingests_module, "WAITING_BYTES_MAX", 100)
    asks = ParticipantRequests()
    inputs = Inputs(asks)
    hub = Hub(asks, answers=False)
    waiting = asyncio.ensure_future(inputs.submit(hub, 3, question, 80))
    await asyncio.sleep(0)
    with pytest.raises(ApiError, match="too many inputs are waiting"):
        await inputs.submit(hub, 3, question, 30)
    asks.answered(Ingested(session=3, request=hub.asked[0].request))
    await waiting
    hub.answers = True
    assert not (await inputs.submit(hub, 3, question, 30)).code


async def test_refused_inputs_are_counted_separately():
    asks = ParticipantRequests()
    inputs = Inputs(asks)
    answer = await inputs.submit(Hub(asks, code="overloaded"), 3, question, 1)
    assert answer.code == "overloaded"
    assert inputs.counts == {"taken": 0, "refused": 1, "unanswered": 0}


async def test_only_the_session_whose_large_answer_is_arriving_gets_more_time():
    asks = ParticipantRequests()
    slow, silent = (
        asyncio.ensure_future(asks.ask(Hub(asks, answers=False), number, question, 0.2)) for number in (3, 4)
    )
    await asyncio.sleep(0)
    asks.wait_longer(3, asyncio.get_running_loop().time() + 600)
    with pytest.raises(Unanswered):
        await silent
    asks.answered(Ingested(session=3, request=1, position=5))
    assert (await slow).position == 5
