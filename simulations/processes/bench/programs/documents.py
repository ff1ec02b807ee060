"""A worker of the document service with ``database=``. `document_requests` describes its arguments and commands."""

import asyncio
import sys
from dataclasses import dataclass

from participant import Agent, Context, Limit, Participant, handler, limited, value

from .document_requests import CONCURRENCY, PERIOD, REQUESTS, ask_model, serve

MODEL = Limit("model", concurrency=CONCURRENCY, rate=f"{REQUESTS}/{PERIOD}s", fair_by="tenant")
complete = limited(MODEL)(ask_model)


@dataclass
class Submit:
    """One tenant's documents."""

    names: list[str]


@dataclass
class Prompt:
    """A document or a chat message."""

    text: str


async def publish(summary: str) -> None:
    """A no-op step."""


class Batch(Agent, kind="batch"):
    """Fans a batch out."""

    @handler
    def on_submit(self, ctx: Context, submit: Submit) -> None:
        """Give each document to its own agent."""
        for name in submit.names:
            ctx.send(f"document/{name}", Prompt(name))


class Document(Agent, kind="document"):
    """Keeps one document's summary."""

    summary = value(str, default="")

    @handler
    async def on_prompt(self, ctx: Context, prompt: Prompt) -> None:
        """Summarize and publish."""
        self.summary = await ctx.step(complete, prompt.text, repeatable=True)
        await ctx.step(publish, self.summary, idempotent=True)


class Chat(Agent, kind="chat", priority=1):
    """Goes ahead of the documents."""

    @handler
    async def on_prompt(self, ctx: Context, prompt: Prompt) -> str:
        """Return the model's answer."""
        return await ctx.step(complete, prompt.text, repeatable=True)


async def main(url: str) -> None:
    """Run until the input ends."""
    async with Participant(hosts=[Batch, Document, Chat], database=url) as worker:

        async def batch(tenant: str, names: list[str]) -> None:
            await worker.ingest(f"batch/{tenant}", Submit(names), token=tenant, labels={"tenant": tenant})
            status = await worker.task(tenant).wait()
            if status.state != "done":
                raise RuntimeError(f"the batch has not succeeded: {status}")

        await worker.wait_member()
        await serve(batch, lambda name: worker.call(f"chat/{name}", Prompt(name), token=name, timeout=None))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
