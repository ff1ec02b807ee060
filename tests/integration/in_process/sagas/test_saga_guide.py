"""The guide's saga leaves nothing booked, whenever it is cancelled."""

from pathlib import Path

import pytest

from cleancut import Backoff, Retry, StepFailed, WorkflowContext, workflow
from cleancut.testing import Cluster
from tests.support.accounts import alerts_of

FOR_A_DAY = Retry(attempts=160, backoff=Backoff(first=1, maximum=600))
CARS: set[str] = set()
OUTAGES: set[str] = set()
UNDO_TOKENS: set[str] = set()


async def book_car(traveller: str, token: str) -> None:
    CARS.add(traveller)


async def book_flight(traveller: str, token: str) -> str:
    raise ConnectionError("the airline is down") if "airline" in OUTAGES else StepFailed("sold out")


async def cancel_car(traveller: str, token: str) -> None:
    UNDO_TOKENS.add(token)
    if "agency" in OUTAGES:
        raise ConnectionError("the agency is down")
    CARS.discard(traveller)


async def cancel_flight(traveller: str) -> None:
    pass


@workflow
async def trip(ctx: WorkflowContext, traveller: str) -> str:
    async with ctx.saga() as saga:
        await saga.step(book_car, traveller, idempotent=True, compensate=cancel_car)
        return await saga.step(book_flight, traveller, idempotent=True, retry=FOR_A_DAY, compensate=cancel_flight)


def test_the_guide_shows_this_saga():
    here = Path(__file__).resolve()
    saga = next(part for part in here.read_text("utf-8").split("\n\n\n") if part.startswith("@workflow"))
    assert saga in (here.parents[4] / "docs/long-workflows.md").read_text("utf-8")


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("phase", ["book_flight", "cancel_car"])
async def test_a_cancellation_does_not_lose_the_compensation(tmp_path, phase, crashes):
    """The guide's saga is cancelled twice while it retries a booking or a compensation.

    The car must still be released, under one idempotency key, also after a crash.
    """
    UNDO_TOKENS.clear()
    OUTAGES.update({"airline", "agency"})
    async with Cluster(hosts=[trip], local=tmp_path, durability="turn") as cluster:
        handle = await cluster.client.start(trip, "7", "ann")
        await cluster.advance("2s")
        if phase == "cancel_car":
            OUTAGES.remove("airline")
        await cluster.advance("40s")
        assert {"ann"} == CARS
        (detail,) = alerts_of(cluster, "retrying")
        assert phase in detail

        for _ in range(2):  # an impatient customer
            await handle.cancel()
            await cluster.advance("5s")
        if crashes:
            await cluster.crash("p1")
            await cluster.resume()
        OUTAGES.clear()
        await cluster.advance("5m")
        assert not alerts_of(cluster, "retrying")
    assert not CARS
    assert len(UNDO_TOKENS) == 1
