"""An input that reuses an expired idempotency key never gets the first input's step results unnoticed."""

from contextlib import asynccontextmanager

import msgspec
import pytest

from participant import Agent, CallFailed, DeadLetter, Participant, Rejected, handler, value
from participant.runtime.execution.steps.ledger_client import LedgerClient
from participant.runtime.lifecycle.wiring import Wiring
from participant.runtime.persistence.epochs import key_upkeep
from tests.support.waiting import keys_compacted, until

ANN = "account/ann"
DAY = 86_400
charges = []
broken = []


class Pay(msgspec.Struct, frozen=True):
    cents: int


async def charge(cents: int) -> str:
    charges.append(cents)
    return f"receipt {len(charges)}"


class Account(Agent, kind="account"):
    paid = value(int, default=0)
    failure = DeadLetter()

    @handler
    async def on_pay(self, ctx, pay: Pay) -> str:
        self.paid += pay.cents
        receipt = await ctx.step(charge, pay.cents)
        if broken:
            raise RuntimeError("the books are closed")
        return f"{receipt}, {self.paid} in total"


class Desk(Agent, kind="desk"):
    @handler
    async def on_pay(self, ctx, pay: Pay) -> str:
        return await ctx.call(ANN, pay, answer=str)


@pytest.fixture
def on_day(tmp_path, monkeypatch):
    """Start the program some days after its first start, and remove the keys that have expired by then."""
    charges.clear()
    broken.clear()
    real_time = LedgerClient.wall_ns

    @asynccontextmanager
    async def start(day, **settings):
        monkeypatch.setattr(Wiring, "_wall_seconds", lambda _: (1_000 + day) * DAY)
        monkeypatch.setattr(key_upkeep.KeyClock, "latest", lambda _: (1_000 + day) * DAY)
        monkeypatch.setattr(LedgerClient, "wall_ns", lambda _: real_time() + day * DAY * 10**9)
        async with Participant(hosts=[Account, Desk], folder=tmp_path, **settings) as host:
            await host.wait_quiet()
            host._running().key_upkeep.compact_if_due()
            await keys_compacted(host._running().key_upkeep)
            yield host

    return start


@pytest.mark.parametrize(("agent", "cents"), [(ANN, 5), (ANN, 7)])
async def test_a_reused_key_is_rejected_and_its_agent_continues(on_day, agent, cents):
    async with on_day(0, keep_tokens="3d") as host:
        assert await host.call(agent, Pay(5), token="rent") == "receipt 1, 5 in total"
    async with on_day(4, keep_tokens="3d") as host:
        with pytest.raises(Rejected, match=r"token 'rent' was used for an earlier input, whose step charge"):
            await host.call(agent, Pay(cents), token="rent")
        assert await host.call(agent, Pay(2), token="tea") == "receipt 2, 7 in total"
    assert charges == [5, 2]


async def test_a_reused_key_is_rejected_also_at_an_agent_from_a_lost_host(on_day):
    async with on_day(0, keep_tokens="3d") as host:
        await host.call(ANN, Pay(5), token="rent")
    async with on_day(4, keep_tokens="3d") as host:
        await host.call(ANN, Pay(2), token="tea")
        host._running().roster.get(ANN).add_unreachable_ledgers(["lost"])
        with pytest.raises(Rejected, match="was used for an earlier input"):
            await host.call(ANN, Pay(5), token="rent", timeout=30)
    assert charges == [5, 2]


async def test_a_reused_key_that_reaches_its_step_through_a_call_is_a_dead_letter_there(on_day):
    async with on_day(0, keep_tokens="3d") as host:
        await host.call("desk/main", Pay(5), token="rent")
    async with on_day(4, keep_tokens="3d") as host:
        await host.ingest("desk/main", Pay(5), token="rent")
        (letter,) = await until(lambda: host.dead_letters)
        assert "token 'rent' was used for an earlier input" in letter.reason
        assert await host.call(ANN, Pay(2), token="tea") == "receipt 2, 7 in total"
    assert charges == [5, 2]


async def test_by_default_a_very_late_retry_pays_nothing_and_is_rejected(on_day, monkeypatch):
    async with on_day(0) as host:
        await host.call(ANN, Pay(5), token="rent")
    # Stands for the 200,000 newer keys and the newer replies that the default retention also waits for.
    monkeypatch.setattr("participant.snapshots.keys.retention.by_age_and_count", expire_all)
    monkeypatch.setattr("participant.logs.inputs.InputIndex.receipt", lambda *_: None)
    async with on_day(8) as host:
        with pytest.raises(Rejected, match="send it with a new token"):
            await host.call(ANN, Pay(5), token="rent")
    assert charges == [5]


async def test_a_reused_key_is_rejected_with_the_default_retention(on_day, monkeypatch):
    async with on_day(0) as host:
        await host.call(ANN, Pay(5), token="rent")
    monkeypatch.setattr("participant.snapshots.keys.retention.by_age_and_count", expire_all)
    monkeypatch.setattr("participant.logs.inputs.InputIndex.receipt", lambda *_: None)
    async with on_day(8) as host:
        with pytest.raises(Rejected, match="send it with a new token"):
            await host.call(ANN, Pay(5), token="rent")
        assert await host.call(ANN, Pay(2), token="tea") == "receipt 2, 7 in total"


def expire_all(*_):
    yield
    return lambda _: False


async def test_an_old_dead_letter_is_retried_with_its_recorded_steps(on_day):
    broken.append(True)
    async with on_day(0, keep_tokens="3d") as host:
        with pytest.raises(CallFailed):
            await host.call(ANN, Pay(5), token="rent")
    broken.clear()
    async with on_day(4, keep_tokens="3d") as host:
        await host.retry_dead_letters()
        await until(lambda: not host.dead_letters)
        assert await host.call(ANN, Pay(2), token="tea") == "receipt 2, 7 in total"
    assert charges == [5, 2]
