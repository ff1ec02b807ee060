"""Headers and the origin go from an input to all that comes of it, and last as long as the messages do."""

import msgspec
import pytest

from cleancut import LimitExceeded
from cleancut.testing import Cluster
from protocol.envelope import OUTSIDE, Envelope
from tests.integration.in_process.messaging.relay_agent import GIVEN, PARENT, Look, Note, Relay


def seen(cluster):
    return sorted([*cluster["relay/a"].seen, *cluster["relay/b"].seen], key=lambda pair: pair[0])


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_headers_propagate_from_an_input_through_sleep_and_a_crash(tmp_path, durability):
    async with Cluster([], [], hosts=[Relay], idle_after=60, local=str(tmp_path), durability=durability) as cluster:
        await cluster.call(
            "relay/a", Note("spread"), token="order-1", headers={"Tenant": "acme", "traceparent": PARENT}
        )
        await cluster.advance(120)
        epoch = await cluster.epoch()
        await cluster.advance(120)
        await cluster.crash(cluster.participant_of("relay/a").id)
        await (cluster.resume() if durability == "turn" else cluster.restore(epoch))
        await cluster.advance(3600)
        await cluster.call("relay/a", Note("without"), token="order-2")
        names = ["blocks", "called", "called in a step", "sent", "spread", "timer"]
        assert seen(cluster) == [*((name, "order-1", GIVEN) for name in names), ("without", "order-2", {})]
        assert await cluster.call("relay/a", Look(), headers=GIVEN) == GIVEN


async def test_an_input_without_a_token_is_known_by_its_id_and_a_dead_letter_keeps_both(monkeypatch):
    async with Cluster(Relay("a"), Relay("b")) as cluster:
        monkeypatch.setattr(Relay, "broken", True)
        taken = await cluster.participant_of("relay/a").ingest("relay/b", Note("fails"), headers=GIVEN)
        await cluster.idle()
        await cluster.restore(await cluster.epoch())
        monkeypatch.setattr(Relay, "broken", False)
        assert await cluster.retry_dead_letters() == 1
        await cluster.idle()
        assert seen(cluster) == [("fails", taken.id.hex(), GIVEN)]


async def test_each_schedule_tick_has_its_own_origin_and_no_trace_header():
    async with Cluster(Relay("a"), Relay("b")) as cluster:
        await cluster.call("relay/a", Note("schedule"), headers=GIVEN)
        await cluster.advance(25)
        first, *ticks = cluster["relay/a"].seen
        assert len({first[1], *(origin for _, origin, _ in ticks)} - {""}) == 3
        assert cluster["relay/b"].seen == [("of a tick", origin, {"tenant": "acme"}) for _, origin, _ in ticks]


async def test_the_same_token_with_other_headers_is_the_same_input(tmp_path):
    async with Cluster(Relay("a"), Relay("b"), local=str(tmp_path)) as cluster:
        for headers in (GIVEN, {"traceparent": PARENT.replace("a", "c")}, None):
            assert await cluster.call("relay/a", Note("once"), token="t", headers=headers) == GIVEN
        assert len(seen(cluster)) == 1


@pytest.mark.parametrize(
    ("headers", "says"),
    [
        ({f"h{n}": "" for n in range(33)}, "33 headers"),
        ({"h": "é" * 2048}, "4097 bytes"),
        ({"tracestate": "x" * 513}, "513 characters"),
        ({"a b": ""}, "name of a header"),
        ({"h": 1}, "must be a string"),
        ({"h": "a\r\nb"}, "printable"),
        ({"h": "\ud800"}, "printable"),
        ("h: 1", "dict of strings"),
    ],
)
async def test_headers_past_a_limit_are_refused(headers, says):
    async with Cluster(Relay("a"), Relay("b")) as cluster:
        with pytest.raises(LimitExceeded, match=says):
            await cluster.send("relay/a", Note("x"), headers=headers)
        full = {f"{n:02}": "x" * 126 for n in range(32)} | {"traceparent": PARENT}
        assert await cluster.call("relay/a", Note("x"), headers=full) == full
        assert len(seen(cluster)) == 1


def test_a_message_that_was_stored_without_these_fields_opens():
    stored = msgspec.msgpack.encode([bytes(16), OUTSIDE, "relay/a", "Note", 1, b"\x80"])
    message = msgspec.msgpack.decode(stored, type=Envelope)
    assert message.headers == ()
    assert message.origin == "0" * 32
