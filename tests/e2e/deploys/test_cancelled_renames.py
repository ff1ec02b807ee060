"""A turn is cancelled after a deploy has renamed one of its steps. Its cleanup must undo what it really did."""

import subprocess
import sys

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT

pytestmark = pytest.mark.timeout(200)

PROGRAM = """
import asyncio, os, sys
from dataclasses import dataclass
from cleancut import Agent, Backoff, Context, Participant, Retry, TakeRecorded, handler

FEE, MODE = sys.argv[1:]
BOOKED, FAILED = asyncio.Event(), asyncio.Event()

@dataclass
class Trip:
    pass

async def act(what: str, token: str) -> None:
    print(what, flush=True)
    if what.startswith("book"):
        BOOKED.set()

async def flight_quote() -> None:
    await BOOKED.wait()

async def confirm() -> None:
    if MODE == "crash":
        os._exit(0)
    raise ConnectionError("the confirmation service is down")

class Desk(Agent, kind="desk"):
    failure = Retry(attempts=5, backoff=Backoff(first=600, maximum=600))

    @handler
    async def on_trip(self, ctx: Context, trip: Trip) -> None:
        seat = ""
        try:
            await ctx.step(act, "fee", name=FEE)
            quote = asyncio.ensure_future(ctx.step(flight_quote, idempotent=True))
            in_time, _ = await asyncio.wait([quote], timeout=0.2)
            seat = "flight" if in_time else "train"
            await ctx.step(act, f"book {seat}", name="book")
            await quote
            await ctx.step(confirm, repeatable=True)
        except ConnectionError:
            FAILED.set()
            raise
        except asyncio.CancelledError:
            if not ctx.cancelled:
                raise
            if seat:
                await ctx.step(act, f"release {seat}", name="release")

async def main() -> None:
    async with Participant(Desk("a"), folder="data") as participant:
        await participant.ingest("desk/a", Trip(), token="trip")
        if MODE == "crash":
            await asyncio.Event().wait()
        if FEE != "fee":
            while not (held := await participant.client.blocked_turns(cause="held")):
                await asyncio.sleep(0.01)
            await participant.client.accept_code(held)
            while not participant.parked:
                await asyncio.sleep(0.01)
            await participant.settle(participant.parked[0].token, TakeRecorded())
        await FAILED.wait()
        await participant.cancel("desk/a", "trip")
        await participant.wait_quiet(timeout=15)

asyncio.run(main())
"""


@pytest.mark.parametrize("fee", ["fee", "booking_fee"], ids=["unchanged", "renamed and settled"])
def test_the_cleanup_releases_the_seat_that_was_booked(tmp_path, fee):
    (tmp_path / "app.py").write_text(PROGRAM)

    def run(*arguments):
        command = [sys.executable, "-B", "app.py", *arguments]
        ended = subprocess.run(
            command, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, timeout=60, check=False
        )
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.splitlines()

    assert run("fee", "crash") == ["fee", "book train"]
    assert run(fee, "cancel") == ["release train"]
