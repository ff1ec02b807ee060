"""The agents' process, with one agent for each chat: python agents.py."""

import asyncio
import os
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import openai

from cleancut import Agent, Context, History, Participant, Rejected, Retry, Say, current, handler, value
from cleancut.adapters import model_step

FOLDER, MODEL = Path(os.environ.get("CLEANCUT_DIR", "data")), os.environ.get("CHAT_MODEL", "")
MAIL = {"type": "object", "properties": {"to": {"type": "string"}, "text": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "send_mail", "description": "Send a mail.", "parameters": MAIL}}]
completions = cache(lambda: openai.AsyncOpenAI(max_retries=0, timeout=120).chat.completions)  # the step retries


@dataclass
class Exchange:
    token: str
    messages: list[dict]  # in the API's format: the user's, and all that answer it
    running: bool = True
    note: str = ""

    def answered(self) -> bool:
        return self.messages[-1]["role"] == "assistant" and "tool_calls" not in self.messages[-1]


async def complete(messages: list[dict], words: list[str]) -> dict:
    words.clear()  # an earlier attempt may have broken off
    calls, finished = {}, False
    async with await completions().create(model=MODEL, messages=messages, tools=TOOLS, stream=True) as chunks:
        async for choice in (choice async for chunk in chunks for choice in chunk.choices):
            finished = finished or choice.finish_reason
            if word := choice.delta.content or choice.delta.refusal:
                words.append(word)
                current().stream(word)
            for part in choice.delta.tool_calls or ():
                empty = {"id": part.id, "type": "function", "function": {"name": part.function.name, "arguments": ""}}
                calls.setdefault(part.index, empty)["function"]["arguments"] += part.function.arguments or ""
    if not finished:
        raise ConnectionError("the answer broke off")
    return {"role": "assistant", "content": "".join(words)} | ({"tool_calls": [*calls.values()]} if calls else {})


def send_mail(arguments: str, *, token: str) -> str:
    (FOLDER / f"mail-{token}.json").write_text(arguments, encoding="utf-8")  # a repeated call writes the same file
    return "The mail is sent."


class Chat(Agent, kind="chat"):
    exchanges = value(list[Exchange], default=[])
    failure = Retry(attempts=3)  # a person is waiting, so a bug should not be tried again for minutes

    @handler(read_only=True)
    def on_history(self, ctx: Context, history: History) -> list[Exchange]:
        return self.exchanges

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        if not ctx.committed:  # after a crash the handler starts again, with the state of its last commit
            self.exchanges.append(Exchange(ctx.input_token, [{"role": "user", "content": say.text}]))
        exchange, words = self.exchanges[-1], []
        try:
            while not exchange.answered():
                await ctx.commit()
                ctx.stream(None)  # tells the page to read the history
                exchange.messages.append(await self.next_message(ctx, exchange.messages, words))
                words.clear()
        except asyncio.CancelledError:
            if not ctx.cancelled:  # a shutdown, after which the turn goes on
                raise
            exchange.messages += [{"role": "assistant", "content": "".join(words)}] if words else []
            exchange.note = "Stopped."
        except (Rejected, openai.OpenAIError, OSError) as error:
            print(f"{self.id}: {error!r}", flush=True)  # it may name folders or keys, so no visitor sees it
            exchange.note = "No answer: the model has refused or is away."
        exchange.running = False

    async def next_message(self, ctx: Context, messages: list[dict], words: list[str]) -> dict:
        calls = [call for message in messages for call in message.get("tool_calls", ())]
        if waiting := calls[sum(message["role"] == "tool" for message in messages) :]:
            tool = waiting[0]["function"]
            allowed = tool["name"] == "send_mail" and await ctx.ask(tool, answer=bool)
            result = allowed and await ctx.step(send_mail, tool["arguments"], idempotent=True)
            return {"role": "tool", "tool_call_id": waiting[0]["id"], "content": result or "The call was declined."}
        # A prompt that the model has refused stays out, or it would refuse all later ones, too.
        earlier = [message for each in self.exchanges[-20:] if each.answered() for message in each.messages]
        return await model_step(lambda: complete(earlier + messages, words))


if __name__ == "__main__":
    from stand_in import stand_in

    with nullcontext() if MODEL else stand_in():
        completions()  # loads the library now, and fails now if its key is missing
        print(f"The chats are in {FOLDER}, and {MODEL or 'a stand-in'} answers.", flush=True)
        asyncio.run(Participant(hosts=[Chat], folder=FOLDER).run())
