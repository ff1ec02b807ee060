"""Measures what ended workflows cost for ever: ``python -m tests.support.measurements.ended_workflows [COUNT]``.

It runs COUNT small workflows in a folder, and then removes all that expires by itself: old epochs, the history and the
idempotency keys. Each phase is a new process. A start is compared with that of a folder with one workflow.
"""

import asyncio
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from participant import Participant, WorkflowContext, workflow
from simulations.processes.bench.programs.orders import process_figure

STARTS_AT_ONCE = 500
RESTARTS = 3
SHORT_RETENTION = "--keep-last 2 --keep-hourly 0 --keep-daily 0 --keep-within 0 --keep-history 0s"


async def pay(cents: int) -> str:
    return f"receipt {cents:012}"


@workflow
async def settle(ctx: WorkflowContext, supplier: str, cents: int) -> str:
    return await ctx.step(pay, cents)


def report(name, figure):
    print(f"  {name}: {figure:,.2f}", flush=True)


async def create(host, count):
    for first in range(0, count, STARTS_AT_ONCE):
        numbers = range(first, min(count, first + STARTS_AT_ONCE))
        await asyncio.gather(*(host.client.start(settle, f"invoice-{n}", f"supplier-{n % 97}", n) for n in numbers))
        await host.wait_idle()
    await host.leave(timeout=1800)


async def expire_keys(host, _count):
    while host._running().input.has_received("settle/invoice-0"):
        await host._take_epoch("measurement")
    for _ in range(3):  # retention keeps the last two
        await host._take_epoch("measurement")


async def restart(host, _count):
    await host.client.workflow(settle, "invoice-0").result()
    report("a start until the first result, s of CPU with imports", time.process_time())
    report("memory, MB", process_figure("status", "VmRSS") / 1000)


async def delete(host, count):
    cpu = time.process_time()
    assert len(await host.client.forget_agents("settle/*", ended_ago=0, timeout=None)) == count
    report("deleting one, ms of CPU", 1e3 * (time.process_time() - cpu) / count)


async def run_phase(phase, folder, count):
    keep_tokens = "1s" if phase is expire_keys else None
    async with Participant(hosts=[settle], folder=folder, idle_after=1, keep_tokens=keep_tokens) as host:
        await host.wait_member()
        await phase(host, count)


def measure(count):
    print(f"{count:,} ended workflows", flush=True)
    with tempfile.TemporaryDirectory() as folder:

        def in_new_process(phase):
            subprocess.run([sys.executable, "-m", __spec__.name, phase.__name__, folder, str(count)], check=True)

        def cleancut(line):
            command = [Path(sys.executable).with_name("cleancut"), *line.split(), "--dir", folder]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

        def report_store(when):
            files = (path for path in Path(folder, "store").rglob("*") if path.is_file())
            report(f"the store {when}, bytes for each", sum(path.stat().st_size for path in files) / count)

        in_new_process(create)
        report_store("at first")
        cleancut(f"policy set {SHORT_RETENTION}")
        in_new_process(expire_keys)
        cleancut("store gc --thorough")
        report_store("for ever")
        for _ in range(RESTARTS):
            in_new_process(restart)
        in_new_process(delete)


if __name__ == "__main__":
    phases = {phase.__name__: phase for phase in (create, expire_keys, restart, delete)}
    if sys.argv[1:] and sys.argv[1] in phases:
        asyncio.run(run_phase(phases[sys.argv[1]], sys.argv[2], int(sys.argv[3])))
    else:
        for population in (1, int(sys.argv[1]) if sys.argv[1:] else 50_000):
            measure(population)
