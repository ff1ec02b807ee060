"""An outage of a service loses no accepted work: what fails is tried again, through crashes and restores."""

from __future__ import annotations

import asyncio
import logging

import msgspec
import pytest

from participant import Agent, Backoff, Context, DidNotHappen, Happened, Retry, StepInDoubt, handler, value
from participant.testing import Cluster


class Pay(msgspec.Struct, frozen=True):
    cents: int


class Service:
    """Something outside that handlers talk to."""

    def __init__(self) -> None:
        self.up = False
        self.attempts: list[tuple[int, int]] = []
        """Cents and attempt of each call."""


class Books(Agent, kind="books"):
    paid = value(list[int], default=[])
    service: Service

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        # After a restart, an attempt may start again once the effect ledger has loaded.
        if self.service.attempts[-1:] != [(pay.cents, ctx.attempt)]:
            self.service.attempts.append((pay.cents, ctx.attempt))
        if not self.service.up:
            raise ConnectionError("the database restarts")
        self.paid.append(pay.cents)


class Till(Agent, kind="till"):
    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        ctx.send("books/main", pay)


@pytest.fixture
def service(monkeypatch) -> Service:
    made = Service()
    monkeypatch.setattr(Books, "service", made, raising=False)
    return made


async def test_an_outage_of_minutes_delays_work_and_the_first_failure_is_a_warning(service, caplog) -> None:
    """A handler's database is down for five minutes, with the default failure policy.

    The messages must wait in order, without a dead letter and without a warning for each retry.
    """
    async with Cluster(Till("main"), Books("main")) as cluster:
        for cents in (1, 2, 3):
            await cluster.send("till/main", Pay(cents))
        await cluster.idle()
        failures = [record for record in caplog.records if record.name == "cleancut.participant.turns"]
        (first,) = [record.getMessage() for record in failures if record.levelno >= logging.WARNING]
        for part in (
            "books/main",
            "Books.on_pay",
            "is tried again at ",
            "ConnectionError: the database restarts",
        ):
            assert part in first
        assert 0.08 <= float(first.partition(", in ")[2].split()[0]) <= 0.1
        await cluster.advance(300)
        assert cluster["books/main"].paid == []
        assert len([record for record in caplog.records if "is tried again at" in record.getMessage()]) == 1
        service.up = True
        await cluster.advance(60)
        assert cluster["books/main"].paid == [1, 2, 3]
        assert cluster.dead_letters == ()
        assert cluster.statistics()["mailbox_bytes"] == 0


async def test_idle_says_what_only_waits_for_its_retry(service, caplog) -> None:
    async with Cluster(Till("main"), Books("main")) as cluster:
        await cluster.send("till/main", Pay(1))
        await cluster.idle()
        (said,) = [record.getMessage() for record in caplog.records if record.name == "cleancut.testing"]
        assert "books/main: its turn over Pay only waits for its retry, which comes with advance(0." in said
        assert said.endswith("ConnectionError: the database restarts")
        caplog.clear()
        service.up = True
        await cluster.advance(0.1)
        await cluster.idle()
        assert [record for record in caplog.records if record.name == "cleancut.testing"] == []


@pytest.mark.parametrize("policy", [Books.failure, Retry(attempts=9, backoff=Backoff(first=1))])
async def test_a_restore_continues_counting_and_keeps_the_order(service, monkeypatch, policy) -> None:
    monkeypatch.setattr(Books, "failure", policy)
    async with Cluster(Till("main"), Books("main")) as cluster:
        for cents in (1, 2):
            await cluster.send("till/main", Pay(cents))
        await cluster.advance(1.5)
        tried = service.attempts[-1][1]
        assert tried >= 2
        epoch = await cluster.epoch()
        assert epoch.mailbox("books/main") == [Pay(1), Pay(2)]
        await cluster.crash("p2")
        service.up = True
        service.attempts.clear()
        await cluster.restore(epoch)
        await cluster.idle()
        assert service.attempts == [(1, tried + 1), (2, 1)]
        assert cluster["books/main"].paid == [1, 2]


async def test_the_turn_log_keeps_what_waits_and_how_often_it_has_failed(service, tmp_path) -> None:
    async with Cluster(Till("main"), Books("main"), local=str(tmp_path), durability="turn") as cluster:
        for cents in (1, 2):
            await cluster.send("till/main", Pay(cents))
        await cluster.idle()  # the clock also moves while messages wait for the disk
        await cluster.advance(1)
        tried = service.attempts[-1][1]
        assert tried >= 3
        await cluster.crash("p2")
        service.attempts.clear()
        service.up = True
        await cluster.resume()
        await cluster.idle()
        # The newest failure may not have been written when the process died.
        assert service.attempts in ([(1, tried), (2, 1)], [(1, tried + 1), (2, 1)])
        assert cluster["books/main"].paid == [1, 2]


async def test_a_graceful_leave_loses_no_message_awaiting_a_retry(service) -> None:
    async with Cluster(Books("main")) as cluster:
        await cluster.send("books/main", Pay(1))
        await cluster.idle()
        participant = cluster.participants["p1"]
        with pytest.raises(TimeoutError):
            await participant.leave(timeout=0.05, keep_agents=False)
        service.up = True
        await cluster.advance(1)
        assert cluster["books/main"].paid == [1]


class Bank:
    """Does nothing, and tells nothing, while it is unavailable."""

    def __init__(self) -> None:
        self.up = False
        self.told: list[str] = []
        self.asked = 0

    async def charge(self, cents: int, *, token: str) -> int:
        if not self.up:
            raise ConnectionError("refused")
        self.told.append(token)
        return cents

    async def find(self, token: str) -> int | DidNotHappen:
        self.asked += 1
        if not self.up:
            raise ConnectionError("refused")
        return 7 if token in self.told else DidNotHappen()


class Buyer(Agent, kind="buyer"):
    spent = value(int, default=0)

    def __init__(self, name: str, bank: Bank) -> None:
        super().__init__(name)
        self._bank = bank

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        self.spent += await ctx.step(self._bank.charge, pay.cents, resolve=self._bank.find)


async def test_a_resolver_that_raises_is_asked_until_it_answers_and_people_are_told_once(caplog) -> None:
    bank = Bank()
    async with Cluster(Buyer("main", bank)) as cluster:
        events = cluster.events("buyer/main")
        told = asyncio.ensure_future(anext(events))
        await cluster.send("buyer/main", Pay(5))
        await cluster.advance(3600)
        assert 60 < bank.asked < 90
        assert isinstance(await told, StepInDoubt)
        parked = [record for record in caplog.records if "is parked" in record.getMessage()]
        assert len(parked) == 1
        (waiting,) = cluster.participant_of("buyer/main").parked
        assert "its resolver raised ConnectionError: refused; it is retried" in waiting.reason
        bank.up = True
        await cluster.advance(61)
        assert cluster["buyer/main"].spent == 5
        assert len(bank.told) == 1
        await events.aclose()


async def test_somebody_can_settle_a_step_whose_resolver_raises() -> None:
    bank = Bank()
    async with Cluster(Buyer("main", bank)) as cluster:
        await cluster.send("buyer/main", Pay(5))
        await cluster.advance(10)
        (waiting,) = cluster.participant_of("buyer/main").parked
        await cluster.settle(waiting.token, Happened(9))
        await cluster.idle()
        assert cluster["buyer/main"].spent == 9
        assert bank.told == []
        await cluster.advance(120)
        assert cluster["buyer/main"].spent == 9
