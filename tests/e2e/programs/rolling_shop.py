"""A shop that runs unchanged under two releases. Its arguments are a role and its settings as JSON.

The bank is a file with one line per charge. It does not deduplicate, so a repeated step shows as a second line.
"""

import asyncio
import itertools
import json
import logging
import sys
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

from cleancut import (
    Agent,
    Client,
    Context,
    DidNotHappen,
    Participant,
    WorkflowContext,
    handler,
    keyed,
    value,
    workflow,
)
from protocol.data_format import DATA_FORMAT

RELEASE = f"format {DATA_FORMAT}"
"""The version number would not tell the last release from the work after it."""
ACCOUNTS = 8
CALL_TIMEOUT_SECONDS = 120


@dataclass
class Pay:
    order: str
    to: str


@dataclass
class Credit:
    pass


@dataclass
class Show:
    pass


@dataclass
class Parcel:
    pass


def append(file, **fields):
    with Path(file).open("a") as lines:
        lines.write(json.dumps(fields) + "\n")


def read_lines(file):
    """Leave out a last line that another process is still writing."""
    text = Path(file).read_text() if Path(file).exists() else ""
    return [json.loads(line) for line in text.split("\n")[:-1]]


async def charge(order: str, token: str) -> str:
    append("bank", order=order, token=token, version=RELEASE)
    await asyncio.sleep(0.2)  # The bank answers slowly, so that a stop or a kill finds steps in progress.
    return RELEASE


def find_charge(token: str):
    return next((line["version"] for line in read_lines("bank") if line["token"] == token), DidNotHappen())


class Account(Agent, kind="account"):
    orders = keyed(str, int)
    credits = value(int, default=0)

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> str:
        await ctx.step(charge, pay.order, resolve=find_charge)
        self.orders[pay.order] = self.orders.get(pay.order, 0) + 1
        ctx.send(pay.to, Credit())
        return RELEASE

    @handler
    def on_credit(self, ctx: Context, _: Credit) -> None:
        self.credits += 1

    @handler
    def on_show(self, ctx: Context, _: Show) -> dict:
        return {"orders": dict(self.orders), "credits": self.credits}


@workflow
async def inspection(ctx: WorkflowContext) -> None:
    await ctx.sleep(0.2)


@workflow
async def claim(ctx: WorkflowContext) -> list[str]:
    """Charge three times, with each kind of wait in between. Return the releases that have charged."""
    versions = [await ctx.step(charge, f"{ctx.name}/deposit", resolve=find_charge)]
    assert await ctx.receive(Parcel, timeout="1h")
    await ctx.call_workflow(inspection, ctx.name)
    versions.append(await ctx.step(charge, f"{ctx.name}/postage", resolve=find_charge))
    async with asyncio.timeout(3600):
        assert await ctx.ask("Refund?", answer=bool, timeout="1h")
    versions.append(await ctx.step(charge, f"{ctx.name}/refund", resolve=find_charge))
    return versions


async def work(settings):
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    hosts = [Account, claim, inspection]
    async with Participant(hosts=hosts, durability="turn", idle_after=2, **settings) as worker:
        await worker.wait_member()
        print("has joined", flush=True)
        await worker.run()


async def call(settings):
    """Pay from every account until the file `stop` exists. Any failed call ends the process."""

    async def keep_paying(number):
        for payee in itertools.cycle(range(ACCOUNTS)):
            if await asyncio.to_thread(Path("stop").exists):
                return
            pay = Pay(uuid.uuid4().hex, f"account/{payee}")
            started = time.time()
            host = await client.call(f"account/{number}", pay, token=pay.order, timeout=CALL_TIMEOUT_SECONDS)
            times = {"started": started, "ended": time.time()}
            append("calls", account=number, payee=payee, order=pay.order, client=RELEASE, host=host, **times)

    async with Client(**settings) as client:
        await asyncio.gather(*map(keep_paying, range(ACCOUNTS)))


def verify(commands):
    """Run many commands in one process, since its start takes longer than a check."""
    from coordinator.cli.root import run

    for command in commands:
        assert run(command) == 0, command


if __name__ == "__main__":
    role = sys.argv[1]
    argument = json.loads(sys.argv[2])
    if role == "verify":
        verify(argument)
    else:
        asyncio.run({"work": work, "call": call}[role](argument))
