"""A workflow of five steps, one transaction and one ``receive``. Argument: the database URL."""

import asyncio
import sys
from dataclasses import dataclass

from sqlalchemy import Connection, create_engine, text

from participant import Participant, WorkflowContext, WorkflowHandle, transaction, workflow

from .approval_requests import CREATE, INSERT, STEPS, report_waiting, serve
from .counter import nothing


@dataclass
class Approval:
    """What the workflow waits for."""

    name: str


async def main(url: str) -> None:
    """Run until the input ends."""
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), pool_size=20, max_overflow=0)
    with engine.begin() as connection:
        connection.execute(text(CREATE))

    @transaction(engine)
    def book(db: Connection, name: str) -> None:
        db.execute(text(INSERT), {"name": name})

    @workflow
    async def settle(ctx: WorkflowContext) -> str:
        for number in range(STEPS):
            await ctx.step(nothing, number, repeatable=True)
        await ctx.step(book, ctx.name)
        report_waiting(ctx.name)
        return (await ctx.receive(Approval)).name

    async with Participant(hosts=[settle], database=url) as host:
        team = host.client

        async def approve(name: str, run: WorkflowHandle[str]) -> str:
            await team.ingest(run.id, Approval(name), token=name, timeout=None)
            return await run.result()

        await serve(lambda name: team.start(settle, name, timeout=None), approve)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
