"""What a page of ``cleancut task list`` costs: ``python -m tests.task_list_cost FOLDER [CASES]``.

A new folder first gets so many cases of three turns each, 400,000 by default. Each fourth of them waits for a person in its
second turn. That makes a million ended turns, and 100,000 open cases.
"""

import asyncio
import json
import logging
import resource
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, DeadLetter, Participant, handler

BATCH = 500
FILTERS = (
    "",
    "--state waiting",
    "--state running",
    "--state failed",
    "--state done",
    "--kind payout",
    "--prefix case-00047",
    "--label customer=c7",
    "--state failed --kind claim --label region=r1",
)


@dataclass
class Case:
    number: int


class Intake(Agent, kind="intake"):
    @handler
    def on_case(self, ctx: Context, case: Case) -> None:
        ctx.send(f"claim/{case.number}" if case.number % 4 == 0 else f"claim/small-{case.number % BATCH}", case)


class Claim(Agent, kind="claim", sleeps_while_waiting=True):
    @handler
    async def on_case(self, ctx: Context, case: Case) -> None:
        if case.number % 4 or await ctx.ask(f"Pay case {case.number}?", answer=bool):
            ctx.send("payout/main", case)


class Payout(Agent, kind="payout"):
    failure = DeadLetter()

    @handler
    def on_case(self, ctx: Context, case: Case) -> None:
        if case.number % 10_000 == 1:
            raise ValueError("no account")


def cleancut(folder, *words):
    command = [sys.executable, "-m", "cleancut", *words, "--json", "--dir", folder]
    return json.loads(subprocess.run(command, check=False, stdout=subprocess.PIPE).stdout)


def measure(folder, title):
    print(f"{title}: CPU seconds of the command and of the program, and seconds on the clock")
    for flags in FILTERS:
        before, own, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.process_time(), time.monotonic()
        page = cleancut(folder, "task", "list", *flags.split())
        child = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - sum(before[:2])
        times = f"{child:.2f}  {time.process_time() - own:.2f}  {time.monotonic() - began:.2f}"
        print(f"  {times}  {len(page['tasks']):2} rows  {flags}", *page["unanswered"], flush=True)


async def main(folder, cases=400_000):
    new = not await asyncio.to_thread(Path(folder).exists)
    async with Participant(hosts=[Intake, Claim, Payout], folder=folder, idle_after=1) as desk:

        def give(number):
            labels = {"customer": f"c{number // 5}", "region": f"r{number % 7}"}
            return desk.ingest("intake/main", Case(number), token=f"case-{number:07}", labels=labels)

        for first in range(0, int(cases) * new, BATCH):
            await asyncio.gather(*map(give, range(first, first + BATCH)))
            if not (first + BATCH) % 20_000:  # cases leave memory after an epoch
                await asyncio.to_thread(cleancut, folder, "epoch", "trigger")
        await asyncio.sleep(25 * new)  # until the last cases sleep
        await asyncio.to_thread(measure, folder, "running")
    measure(folder, "stopped")


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(main(*sys.argv[1:]))
