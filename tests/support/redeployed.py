"""Runs one turn through several versions of its handler, with a crash before each new version.

The turn runs in a `testing.Cluster`. A deploy is simulated by replacing `Clerk.body`, an ``async def body(ctx,
agent)``. A final question keeps the turn open, so each new version replays it::

    async with redeployed(tmp_path, old_body, new_body) as turn:
        await turn.result()  # or inspect `turn.parked`, if the replay diverges
    assert BOOK == ["acme"]
"""

import contextlib
import dataclasses

import pytest

from cleancut import Agent, CallFailed, Context, Say, handler, value
from cleancut.testing import Cluster
from participant.runtime.execution.replay import records

BOOK = []
"""Whom the bank has paid."""


async def pay(supplier, memo=None):
    BOOK.append(supplier)
    return f"receipt {supplier}"


@dataclasses.dataclass
class Payment:
    supplier: str
    memo: str = ""


class Bank(Agent, kind="bank"):
    @handler
    async def on_payment(self, ctx: Context, payment: Payment) -> str:
        return await ctx.step(pay, payment.supplier, payment.memo)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        return say.text


class Clerk(Agent, kind="clerk"):
    status = value(str, default="new")
    count = value(int, default=0)
    body = None

    @handler
    async def on_say(self, ctx: Context, say: Say):
        result = await Clerk.body(ctx, self)
        await ctx.ask("Done?")
        return result


class OpenTurn:
    def __init__(self, cluster, durability):
        self.cluster = cluster
        self._durability = durability

    @property
    def participant(self):
        return self.cluster.participant_of("clerk/main")

    @property
    def parked(self):
        (parked,) = self.participant.parked
        return parked

    async def deploy(self, body):
        await self.cluster.idle()
        await self.cluster.crash(self.participant.id)
        Clerk.body = body
        await (self.cluster.resume() if self._durability == "turn" else self.cluster.restore())
        await self.cluster.idle()

    async def accept_code(self):
        """Accept the code that holds the turn, as an operator."""
        (turn,) = await self.cluster.client.blocked_turns(cause="held")
        await self.cluster.client.accept_code(turn)
        await self.cluster.idle()

    async def settle(self, decision):
        await self.participant.settle(self.parked.token, decision)
        await self.cluster.idle()

    async def result(self):
        while questions := self.cluster.questions():
            await self.cluster.answer(questions[0].token, True)
            await self.cluster.idle()
        assert not self.participant.parked
        return await self.cluster.call("clerk/main", Say("go"), token="go")

    async def failure(self):
        await self.cluster.advance(3600)
        if self.cluster.stopped:
            return self.cluster.stopped["clerk/main"]
        with pytest.raises(CallFailed) as raised:
            await self.result()
        return str(raised.value)


@contextlib.asynccontextmanager
async def redeployed(folder, first, *later, durability="turn", sinks=(), begun_by=contextlib.nullcontext):
    """Start a turn that runs `first` and then waits for an answer. Deploy each of `later` in turn.

    `begun_by` may be `tests.support.old_turns.as_earlier_release`.
    """
    BOOK.clear()
    Clerk.body = first
    with pytest.MonkeyPatch.context() as patch:
        # A real deploy starts a new process, which computes its code version again.
        patch.setattr(records, "code_version", lambda *_: id(Clerk.body))
        agents = [Clerk("main"), Bank("main")]
        async with Cluster(agents, local=str(folder), durability=durability, sinks=sinks) as cluster:
            await cluster.epoch()
            turn = OpenTurn(cluster, durability)
            with begun_by():
                await turn.participant.ingest("clerk/main", Say("go"), token="go", call=True)
                await cluster.idle()
            for body in later:
                await turn.deploy(body)
            yield turn
