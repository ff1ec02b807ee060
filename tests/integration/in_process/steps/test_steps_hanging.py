"""A call that never ends: it is given up, made again, or settled; nobody waits for it for ever."""

from __future__ import annotations

import asyncio
import threading
from typing import Any, ClassVar

import msgspec
import pytest

from participant import Agent, Context, DidNotHappen, Happened, Retry, handler, value
from participant.agents.failures.policies import Backoff
from participant.testing import Cluster
from protocol.errors import Refused


class Go(msgspec.Struct, frozen=True):
    pass


class Tool:
    """The first call hangs."""

    calls: ClassVar[list[str]] = []
    gate: ClassVar[asyncio.Event]

    @classmethod
    async def use(cls, *, token: str) -> str:
        cls.calls.append(token)
        if len(cls.calls) == 1:
            await cls.gate.wait()
        return f"call {len(cls.calls)}"

    @classmethod
    async def find(cls, token: str) -> DidNotHappen:
        return DidNotHappen()


class Caller(Agent, kind="caller"):
    result = value(str, default="")
    failure = Retry(attempts=3, backoff=Backoff(first=0.001, maximum=0.001))
    how: ClassVar[dict[str, Any]] = {}
    patience: ClassVar[float | None] = None

    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        try:
            async with asyncio.timeout(self.patience):
                self.result = await ctx.step(Tool.use, **self.how)
        except TimeoutError as error:
            raise OSError("no tool") from error


@pytest.fixture(autouse=True)
def first_call_hangs() -> None:
    Tool.calls = []
    Tool.gate = asyncio.Event()
    Caller.patience = None


def result(cluster: Cluster) -> str:
    caller = cluster["caller/main"]
    assert isinstance(caller, Caller)
    return caller.result


@pytest.mark.parametrize("how", [{"idempotent": True}, {"resolve": Tool.find}])
@pytest.mark.parametrize("retry", [None, Retry(attempts=2, backoff=Backoff(first=0, maximum=0))])
async def test_a_timed_out_call_is_abandoned_and_retried(how: dict[str, Any], retry: Retry | None) -> None:
    Caller.how = {**how, "timeout": 0.05, "retry": retry}
    async with Cluster(Caller("main")) as cluster:
        await cluster.send("caller/main", Go())
        await cluster.advance(1)
        assert result(cluster) == "call 2"
        assert len(set(Tool.calls)) == 1, "under one token"
        assert not await cluster.participant_of("caller/main").effects()


async def test_a_timed_out_step_is_in_doubt_by_default_and_can_be_settled() -> None:
    Caller.how = {"timeout": 0.05}
    async with Cluster(Caller("main")) as cluster:
        await cluster.send("caller/main", Go())
        await cluster.advance(1)
        (parked,) = cluster.participant_of("caller/main").parked
        assert parked.cause == "in-doubt"
        await cluster.settle(parked.token, Happened("by hand"))
        await cluster.idle()
        assert result(cluster) == "by hand"
        assert len(Tool.calls) == 1


async def test_an_attempt_does_not_wait_for_a_call_that_the_previous_attempt_abandoned() -> None:
    """The handler's own limit, and an error that it made of it."""
    Caller.how = {"idempotent": True}
    Caller.patience = 0.05
    async with Cluster(Caller("main")) as cluster:
        await cluster.send("caller/main", Go())
        await cluster.advance(1)
        assert result(cluster) == "call 2"
        (entry,) = await cluster.participant_of("caller/main").effects()
        assert entry.state == "done", "the first call still hangs"
        Tool.gate.set()
        while await cluster.participant_of("caller/main").effects():  # noqa: ASYNC110 - as above
            await asyncio.sleep(0)
        assert len(Tool.calls) == 2


async def test_a_timed_out_calls_result_is_used_if_it_finishes_before_its_retry() -> None:
    """The first call of an idempotent step times out. It finishes once the second call has started, which hangs.

    The turn can therefore end only with the first call's result.
    """
    Caller.how = {"idempotent": True}
    Caller.patience = 0.2

    class Slow(Tool):
        @classmethod
        async def use(cls, *, token: str) -> str:
            cls.calls.append(token)
            if len(cls.calls) == 2:
                cls.gate.set()
                await asyncio.Event().wait()
            await cls.gate.wait()
            return "slow"

    use = Tool.use  # type: ignore[method-assign]
    Tool.use = Slow.use  # type: ignore[method-assign]
    try:
        async with Cluster(Caller("main")) as cluster:
            await cluster.send("caller/main", Go())
            await cluster.advance(1)
            assert result(cluster) == "slow"
            assert len(Tool.calls) == 2
    finally:
        Tool.use = use  # type: ignore[method-assign]


async def test_a_call_that_nobody_waits_for_any_more_can_be_settled() -> None:
    """It is not idempotent: the attempts wait for it, until they are over."""
    Caller.how = {}
    Caller.patience = 0.05
    async with Cluster(Caller("main")) as cluster:
        await cluster.send("caller/main", Go())
        while not Tool.calls:  # noqa: ASYNC110 - what is waited for has no event
            await asyncio.sleep(0)
        with pytest.raises(Refused, match="timeout="):
            await cluster.settle(Tool.calls[0], DidNotHappen())
        await cluster.advance(1)
        (letter,) = cluster.dead_letters
        assert letter.attempts == 3
        assert len(Tool.calls) == 1
        (entry,) = await cluster.participant_of("caller/main").effects()
        await cluster.settle(entry.token, DidNotHappen())
        assert (await cluster.participant_of("caller/main").effects("released"))[0].token == entry.token


async def test_a_plain_function_that_takes_too_long_runs_on_in_its_thread() -> None:
    ended = threading.Event()

    class Blocking(Agent, kind="blocking"):
        result = value(str, default="")

        @handler
        async def on_go(self, ctx: Context, go: Go) -> None:
            try:
                await ctx.step(lambda: ended.wait(20), name="blocks", timeout=0.05)
            except TimeoutError as error:
                self.result = str(error)

    async with Cluster(Blocking("main")) as cluster:
        await cluster.send("blocking/main", Go())
        await cluster.idle()
        blocking = cluster["blocking/main"]
        assert isinstance(blocking, Blocking)
        assert blocking.result == "step blocks took longer than 0.05 s"
        ended.set()


async def test_a_function_that_has_a_time_limit_of_its_own_is_given_it() -> None:
    async def get(url: str, timeout: float | None = 5) -> str:
        return f"{url} {timeout}"

    class Getter(Agent, kind="getter"):
        found = value(list[str], default=[])

        @handler
        async def on_go(self, ctx: Context, go: Go) -> None:
            self.found = [await ctx.step(get, "a", timeout=None), await ctx.step(get, "b", 3, timeout=1)]

    async with Cluster(Getter("main")) as cluster:
        await cluster.send("getter/main", Go())
        await cluster.idle()
        getter = cluster["getter/main"]
        assert isinstance(getter, Getter)
        assert getter.found == ["a None", "b 3"]
