"""An order that reminds between two waits for its child, with a new client each time. It prints its side effects.

With the argument ``crash``, the process dies after the first reminder. Otherwise it finishes the order.
"""

import asyncio
import os
import sys
import threading

from cleancut import Participant, Say, WorkflowContext, workflow


def greeting() -> str:
    return "Hello"


def act(what: str) -> None:
    print(what, flush=True)


async def remind(ctx: WorkflowContext) -> None:
    client = threading.Semaphore()  # like an HTTP client, it cannot be compared

    def post() -> None:
        with client:
            act("reminded")

    await ctx.step(post)


@workflow
async def shipment(ctx: WorkflowContext) -> None:
    await ctx.step(act, "packed")
    ctx.send("order/7", Say("packed"))
    await ctx.receive(Say)
    await ctx.step(act, "shipped")


@workflow
async def order(ctx: WorkflowContext) -> None:
    waiting = asyncio.ensure_future(ctx.call_workflow(shipment, "7"))
    await ctx.receive(Say)
    waiting.cancel()
    await remind(ctx)
    await ctx.ask("Remind again?")
    await remind(ctx)
    ctx.send("shipment/7", Say("go"))
    await ctx.call_workflow(shipment, "7")


async def main() -> None:
    async with Participant(hosts=[order, shipment], folder="data") as participant:
        run = await participant.client.start(order, "7")
        while not participant.questions():  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.05)
        if "crash" in sys.argv:
            os._exit(0)
        await participant.answer(participant.questions()[0].token, "yes")
        await run.result(30)


if __name__ == "__main__":
    asyncio.run(main())
