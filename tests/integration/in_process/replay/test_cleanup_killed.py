"""One real program with a worker, a thread and a cancellation is killed at each of its payments, and gets new code on
the way.
"""

import subprocess
import sys

PROGRAM = """
import asyncio, logging, os, sys
from dataclasses import dataclass
from pathlib import Path
from cleancut import Agent, CallCancelled, Context, Happened, Participant, TakeRecorded, handler, value

logging.disable(logging.WARNING)
folder, deadly = Path(sys.argv[1]), sys.argv[2]

@dataclass
class Book:
    pass

def die_at(what):
    if what == deadly:
        os.kill(os.getpid(), 9)

def bank(what: str) -> None:
    with (folder / "bank").open("a") as book:
        print(what, file=book)
    die_at(what)

def FEE() -> None:
    bank("fee")

class Hotel(Agent, kind="hotel"):
    refunds = value(int, default=0)

    @handler
    async def on_book(self, ctx: Context, book: Book) -> None:
        async def work():
            while True:
                await ctx.step(bank, await queue.get())
                queue.task_done()

        try:
            await ctx.step(FEE)
            queue = asyncio.Queue()
            queue.put_nowait("room")
            worker = asyncio.create_task(work())
            await queue.join()
            worker.cancel()
            await asyncio.to_thread(ctx.blocking.ask, "Keep it?")
        except asyncio.CancelledError:
            if ctx.cancelled:
                await asyncio.to_thread(ctx.blocking.step, bank, "refund")
                self.refunds += 1
                await ctx.commit()
                if deadly == "commit":
                    await host._driver.turn_log.covered()
                die_at("commit")
            raise

async def people(host):
    while True:
        if held := await host.client.blocked_turns(cause="held"):
            await host.client.accept_code(held)
        for turn in host.parked:
            await host.settle(turn.token, Happened() if turn.cause == "in-doubt" else TakeRecorded())
        if host.questions():
            await host.cancel("hotel/h", token="b")
        await asyncio.sleep(0.02)

async def main():
    global host
    async with Participant(hotel := Hotel("h"), folder=folder / "data") as host:
        helping = asyncio.create_task(people(host))
        try:
            await host.call("hotel/h", Book(), token="b", timeout=40)
        except CallCancelled:
            print("cancelled with", hotel.refunds, "refund")
        helping.cancel()

asyncio.run(main())
"""


def test_each_payment_is_made_once_and_the_caller_learns_of_the_cancellation(tmp_path):
    def life(deadly, fee):
        (tmp_path / "program.py").write_text(PROGRAM.replace("FEE", fee))
        command = [sys.executable, tmp_path / "program.py", tmp_path, deadly]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=50)

    ends = [life("fee", "fee"), *(life(deadly, "take_fee") for deadly in ("room", "refund", "commit", ""))]
    assert [process.returncode for process in ends] == [-9, -9, -9, -9, 0], [process.stderr for process in ends]
    assert ends[-1].stdout == "cancelled with 1 refund\n"
    assert (tmp_path / "bank").read_text().split() == ["fee", "room", "refund"]
