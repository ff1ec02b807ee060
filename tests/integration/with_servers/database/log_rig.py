"""A till whose log is in PostgreSQL, and direct access to its records."""

import msgspec
import psycopg

from cleancut import Agent, Context, handler, value
from participant.logs.parts import RecordRun

PASSWORD = "hunter2"


def sql(log_url, statement):
    with psycopg.connect(log_url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def run(first, *records, anew=False):
    return RecordRun(first, len(records), b"".join(map(msgspec.msgpack.encode, records)), anew)


def records(home, part, after=0):
    batches = home.read(part, after)
    numbered = (
        numbered_record
        for batch in batches
        for numbered_record in enumerate(msgspec.msgpack.decode(batch.body), batch.first)
    )
    return [record for number, record in numbered if number > after]


class Buy(msgspec.Struct):
    order: str


class Till(Agent, kind="till"):
    sales = value(int, default=0)

    def __init__(self, charges, hold=None):
        super().__init__("main")
        self.charges = charges
        self.hold = hold

    async def charge(self, order: str) -> int:
        self.charges.append(order)
        return len(self.charges)

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> tuple[int, int]:
        receipt = await ctx.step(self.charge, buy.order)
        if self.hold is not None and buy.order == "held":
            await self.hold.wait()
        self.sales += 1
        return self.sales, receipt


async def buy(participant, order):
    return tuple(await participant.call("till/main", Buy(order), token=order))
