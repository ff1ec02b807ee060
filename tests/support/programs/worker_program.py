"""A worker of `tests.support.clusters.workers`.

Its settings are its argument, as JSON. It makes the calls that its standard input asks for.
"""

import asyncio
import ctypes
import json
import logging
import os
import sys
import threading
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler, value


@dataclass
class Add:
    amount: int = 1


@dataclass
class Where:
    pass


@dataclass
class Pass:
    """Calls another agent with a text, and returns its answer."""

    text: str
    to: str = ""


@dataclass
class Hold:
    """Holds the GIL, and so all threads of the process, until somebody opens this named pipe for writing."""

    pipe: str


class Counter(Agent, kind="counter"):
    total = value(int, default=0)

    @handler
    def on_add(self, ctx: Context, add: Add) -> int:
        self.total += add.amount
        return self.total

    @handler
    def on_where(self, ctx: Context, where: Where) -> int:
        return os.getpid()

    @handler
    async def on_pass(self, ctx: Context, message: Pass) -> str:
        return await ctx.call(message.to, Pass(message.text)) if message.to else message.text

    @handler
    async def on_hold(self, ctx: Context, hold: Hold) -> int:
        os.close(ctypes.PyDLL(None).open(hold.pipe.encode(), os.O_RDONLY))
        return os.getpid()


async def serve(participant: Participant, messages: dict[str, type]) -> None:
    """Run a participant, and make the calls that a `Worker` requests. `messages` has their types by name.

    All lines are JSON. The first on stdout has the participant's id and addresses. After that, each request on stdin,
    ``[agent, type name, fields, idempotency key]``, gets one line with ``reply`` or ``error``.
    """
    loop = asyncio.get_running_loop()

    def say(**what: object) -> None:
        print(json.dumps(what), flush=True)

    async def call(agent: str, kind: str, fields: dict, token: str) -> None:
        try:
            say(reply=await participant.call(agent, messages[kind](**fields), token=token, timeout=None))
        except Exception as error:  # noqa: BLE001 - the test gets it
            say(error=repr(error))

    def listen() -> None:
        with open(0, "rb", buffering=0, closefd=False) as lines:
            for line in lines:
                asyncio.run_coroutine_threadsafe(call(*json.loads(line)), loop)

    async def greet() -> None:
        await participant.wait_member()
        say(id=participant.id, address=participant.address, http=participant.http_address)
        threading.Thread(target=listen, daemon=True).start()

    async with participant:
        greeting = asyncio.create_task(greet())
        await participant.run()
        greeting.cancel()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    asyncio.run(serve(Participant(hosts=[Counter], **json.loads(sys.argv[1])), globals()))
