"""What happens at a participant, told to those who listen."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from participant.events import Lost
from participant.runtime.shared.event_stream import EventStream
from protocol.limits import EVENTS_WAITING_MAX


async def heard(news):
    async with aclosing(news.listen()) as listening:
        return [event.reason async for event in listening]


async def test_a_slow_subscriber_loses_the_oldest_events_and_they_are_counted():
    news = EventStream()
    news.publish(Lost(reason="nobody listens yet"))
    listening = asyncio.create_task(heard(news))
    await asyncio.sleep(0)
    for number in range(EVENTS_WAITING_MAX + 3):
        news.publish(Lost(reason=str(number)))
    news.end()
    assert await listening == [str(number) for number in range(3, EVENTS_WAITING_MAX + 3)]
    assert news.lost == 3


async def test_subscribers_get_all_events_until_close_and_none_after():
    news = EventStream()
    listening = [asyncio.create_task(heard(news)) for _ in range(2)]
    await asyncio.sleep(0)
    news.publish(Lost(reason="cable"))
    news.end()
    assert await asyncio.gather(*listening) == [["cable"], ["cable"]]
    assert await heard(news) == []
    assert news.lost == 0


async def test_an_unsubscribed_listener_gets_no_more_events():
    news = EventStream()
    async with aclosing(news.listen()) as listening:
        first = asyncio.create_task(anext(listening))
        await asyncio.sleep(0)
        news.publish(Lost(reason="cable"))
        assert (await first).reason == "cable"
    for _ in range(EVENTS_WAITING_MAX + 1):
        news.publish(Lost(reason="again"))
    assert news.lost == 0
