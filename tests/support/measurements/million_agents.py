"""Measures one participant with a million small agents: memory, a cold call, an epoch and a restart.

Run ``python -m tests.support.measurements.million_agents folder|database [AGENTS]``. It takes about ten minutes.
All CPU figures are those of the participant's process, without PostgreSQL's.
"""

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack

from participant import Participant
from simulations.processes.bench.programs.accounts import Account, call_accounts, create_accounts
from simulations.processes.bench.programs.orders import process_figure

SAMPLED = 1_000


def report(name, figure):
    print(f"{name}: {figure:,.2f}", flush=True)


async def create(settings, count):
    async with Participant(hosts=[Account], **settings) as host:
        await host.wait_member()
        await create_accounts(host, count)
        report("creating an agent, µs of CPU", 1e6 * time.process_time() / count)
        await host.leave(timeout=1800)
    report("peak memory while creating, MB", process_figure("status", "VmHWM") / 1000)


async def use(settings, count):
    began = time.monotonic()
    first, *keys = random.sample(range(count), 2 * SAMPLED + 1)
    async with Participant(hosts=[Account], **settings) as host:
        await host.wait_member()
        await call_accounts(host, [first], exist=True)
        report("restart until the first answer, s of CPU with imports", time.process_time())
        report("restart until the first answer, s without imports", time.monotonic() - began)
        report("memory after the restart, MB", process_figure("status", "VmRSS") / 1000)
        report("sleepers", host.statistics()["agents_asleep"])
        report("one of the first cold calls, µs of CPU", await call_accounts(host, keys[:SAMPLED], exist=True))
        await host._take_epoch("measurement")
        report("a later cold call, µs of CPU", await call_accounts(host, keys[SAMPLED:], exist=True))
        report("a warm call, µs of CPU", await call_accounts(host, keys[SAMPLED:]))
        cpu, began = time.process_time(), time.monotonic()
        await host._take_epoch("measurement")
        report(f"an epoch after calls to {SAMPLED:,} agents, ms of CPU", 1e3 * (time.process_time() - cpu))
        report("the same, ms", 1e3 * (time.monotonic() - began))
        cpu = time.process_time()
        await asyncio.sleep(60)
        report("the next idle minute, s of CPU", time.process_time() - cpu)
        report("peak memory since the restart, MB", process_figure("status", "VmHWM") / 1000)


def main(where, count="1000000"):
    from simulations.processes.bench.supervisor import supervised
    from tests.support.servers import databases

    with supervised(), ExitStack() as stack:
        if where == "database":
            server = stack.enter_context(databases.postgresql_server())
            settings = {"database": f"postgresql://postgres@127.0.0.1:{server.port}/postgres"}
        else:
            settings = {"folder": stack.enter_context(tempfile.TemporaryDirectory())}
        for phase in ("create", "use"):
            subprocess.run([sys.executable, "-m", __spec__.name, phase, json.dumps(settings), count], check=True)


if __name__ == "__main__":
    if phase := {"create": create, "use": use}.get(sys.argv[1]):
        asyncio.run(phase(json.loads(sys.argv[2]), int(sys.argv[3])))
    else:
        main(*sys.argv[1:])
