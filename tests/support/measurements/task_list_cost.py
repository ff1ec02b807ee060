"""Measures the CPU time of one page of ``cleancut task list``.

Run ``python -m tests.support.measurements.task_list_cost [CASES]``.

It writes fabricated history for CASES tasks (400,000 by default) to a new folder; no agent runs. A task has three
turns, but every fourth still waits for a person in its second. That makes a million finished turns and 100,000 open
tasks.
"""

import asyncio
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from cleancut import Agent, Participant
from protocol.envelope import OUTSIDE, Envelope
from protocol.headers import checked_headers
from protocol.history.names import TURNS
from protocol.history.records import COMMITTED, WAITING, Turn, encode_turn
from protocol.history.segments import OpenBlock, encode_segment
from protocol.storage import open_store
from simulations.processes.bench.supervisor import supervised

SEGMENT_BLOCKS = 400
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
    "--state waiting --kind claim --label region=r1",
)


class Intake(Agent, kind="intake"):
    pass


def records(cases):
    now = time.time_ns() // 1000 - 3 * cases
    for case in range(cases):
        labels = checked_headers({}, {"customer": f"c{case // 5}", "region": f"r{case % 7}"})
        turns = {"intake/main": COMMITTED, f"claim/{case}": COMMITTED if case % 4 else WAITING}
        if case % 4:
            turns["payout/main"] = "dead-letter" if case % 10_000 == 1 else COMMITTED
        source = OUTSIDE
        for agent, outcome in turns.items():
            message = Envelope(
                os.urandom(16), source, agent, "Case", 1, encode_turn(case), token=f"case-{case:07}", headers=labels
            )
            source = agent
            now = now + 1
            yield Turn(now, 1000, 1, 0, message, outcome, "", 1)


def fill(folder, cases):
    store = open_store(str(folder / "store"), folder.name, secret_file=folder / "cluster.secret")
    blocks = []
    growing = OpenBlock()
    for turn in records(cases):
        if growing.add(turn, encode_turn(turn)):
            blocks.append(growing.sealed())
            growing = OpenBlock()
    blocks += [growing.sealed()] if growing.records else []
    for at in range(0, len(blocks), SEGMENT_BLOCKS):
        store.put(*encode_segment(TURNS, blocks[at : at + SEGMENT_BLOCKS], {}))
    print(
        sum(len(block.data) for block in blocks),
        "bytes of records,",
        sum(len(block.summary) for block in blocks),
        "of summaries",
    )


def measure(folder, title):
    print(f"{title}: CPU seconds of the command and of the program")
    for flags in FILTERS:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        own = time.process_time()
        command = [sys.executable, "-m", "cleancut", "task", "list", "--json", "--dir", folder, *flags.split()]
        page = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
        child = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - sum(before[:2])
        print(
            f"  {child:.2f}  {time.process_time() - own:.2f}  {len(page['tasks']):2} rows  {flags}", *page["unanswered"]
        )


async def main(folder, cases=400_000):
    async with Participant(Intake("main"), folder=folder):
        pass
    fill(folder, int(cases))
    async with Participant(Intake("main"), folder=folder):
        await asyncio.to_thread(measure, folder, "running")
    measure(folder, "stopped")


if __name__ == "__main__":
    with supervised(), tempfile.TemporaryDirectory() as scratch:
        asyncio.run(main(Path(scratch) / "desk", *sys.argv[1:]))
