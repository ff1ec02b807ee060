"""Agents and tools for the tests of commits, inner steps and threads.

A test passes a handler body, ``body(agent, ctx)``, to `World.begin` and hosts ``worker/w`` and ``desk/d`` in a
`testing.Cluster`. `Go` runs the body as an async handler, and `Block` as a blocking one. The test can then force a
replay with `interrupt`, and check in `World.done` how often the fake payment `pay` ran.
"""

import asyncio
from dataclasses import dataclass, field

from cleancut import Agent, Backoff, BlockingContext, Context, Retry, handler, keyed, value


@dataclass
class Go:
    text: str = ""


@dataclass
class Block:
    pass


@dataclass
class Note:
    text: str = ""


@dataclass
class Line:
    words: list[str] = field(default_factory=list)


class World:
    """Test state that survives crashes: the handler body, and the arguments and idempotency keys of `pay`.

    `seen` and `gate` are for the body's own use, to record observations and to wait for the test.
    """

    done: list[str]
    tokens: list[str]
    seen: list[object]
    gate: asyncio.Event
    body = None

    @classmethod
    def begin(cls, body):
        cls.done = []
        cls.tokens = []
        cls.seen = []
        cls.gate = asyncio.Event()
        cls.body = body


class Worker(Agent, kind="worker"):
    failure = Retry(attempts=3, backoff=Backoff(first=0, maximum=0), order="sender")
    at = value(int, default=0)
    results = value(list[str], default=[])
    lines = value(list[Line], default=[])
    by_name = keyed(str, Line)
    notes = value(list[str], default=[])

    @handler
    async def on_go(self, ctx: Context, go: Go) -> str:
        result = str(await World.body(self, ctx))
        self.results.append(result)
        return result

    @handler(blocking=True)
    def on_block(self, ctx: BlockingContext, block: Block) -> str:
        return str(World.body(self, ctx))

    @handler
    def on_note(self, ctx: Context, note: Note) -> None:
        self.notes.append(note.text)


class Desk(Agent, kind="desk"):
    got = value(list[str], default=[])
    ids = value(list[bytes], default=[])

    @handler
    async def on_note(self, ctx: Context, note: Note) -> str:
        self.got.append(note.text)
        self.ids.append(bytes(ctx.message_id))
        return f"noted {note.text}"


async def pay(what: object, *, token: str) -> str:
    World.done.append(str(what))
    World.tokens.append(token)
    return f"paid {what}"


async def answer_all(cluster, value="yes"):
    """Answer questions until there are no more."""
    await cluster.idle()
    while asked := cluster.questions():
        await cluster.answer(asked[0].token, value)
        await cluster.idle()


async def interrupt(cluster, how, start):
    """Force a replay of the open turn on ``p1``. `how` is one of `WAYS`.

    * ``log``: crash, and resume from the turn log.
    * ``to the start``: restore `start`, an epoch from before the turn's message.
    * ``cut``: take an epoch during the turn, crash, and restore it.
    * ``move``: as ``cut``, but restore the agents on ``p2``.
    """
    if how == "log":
        await cluster.crash("p1")
        await cluster.resume()
    elif how == "to the start":
        await cluster.restore(start)
    else:
        epoch = await cluster.epoch()
        await cluster.crash("p1")
        await cluster.restore(epoch, placement={"p1": [], "p2": ["desk/d", "worker/w"]} if how == "move" else None)
    await cluster.idle()


WAYS = ("log", "to the start", "cut", "move")
