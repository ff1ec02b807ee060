"""Batches of documents and a chat that share one model quota: cleancut dev service:agents --dir data."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from openai import AsyncOpenAI

from cleancut import Agent, Context, Limit, Participant, Retry, Say, handler, limited, report_usage, value

MODEL = Limit("model", concurrency=20, rate="600/m", tokens="200000/m", fair_by="tenant")
openai = AsyncOpenAI(max_retries=0)  # the limit could not see the client's own retries


@dataclass
class Submit:
    documents: list[str]


@limited(MODEL, tokens=lambda prompt: len(prompt) // 4 + 100)
async def complete(prompt: str) -> str:
    response = await openai.chat.completions.create(model="your-model", messages=[{"role": "user", "content": prompt}])
    if response.usage:
        report_usage(input_tokens=response.usage.prompt_tokens, output_tokens=response.usage.completion_tokens)
    return response.choices[0].message.content or ""


def publish(summary: str, *, token: str) -> None:
    Path("published").mkdir(exist_ok=True)
    Path("published", f"{token}.txt").write_text(summary)  # a repeated step has the same token, and so the same file


class Document(Agent, kind="document"):
    summary = value(str, default="")
    failure = Retry(attempts=3)

    @handler
    async def on_text(self, ctx: Context, document: Say) -> None:
        self.summary = await ctx.step(complete, f"Summarize: {document.text}", repeatable=True)
        if "confidential" not in document.text or await ctx.ask(f"Publish this? {self.summary}", answer=bool):
            await ctx.step(publish, self.summary, idempotent=True)


class Batch(Agent, kind="batch"):
    @handler
    def on_submit(self, ctx: Context, submit: Submit) -> None:
        for number, text in enumerate(submit.documents):
            ctx.send(Document.on_text, f"{ctx.origin}-{number}", Say(text))


class Chat(Agent, kind="chat", priority=1):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        return await ctx.step(complete, say.text, repeatable=True)


agents = [Batch, Document, Chat]

if __name__ == "__main__":
    print("serving from ./data until Ctrl-C", flush=True)
    asyncio.run(Participant(hosts=agents, folder="data").run())
