"""A conversation with read-only handlers."""

import asyncio
import threading
from dataclasses import dataclass

from participant import Agent, Context, Rejected, Retry, handler, keyed, value
from tests.support.waiting import until

DONE = []


@dataclass
class Say:
    text: str
    then: str = ""


@dataclass
class History:
    does: str = ""


@dataclass
class Slowly:
    does: str = ""


@dataclass
class InThread:
    pass


@dataclass
class TooLong(Rejected):
    limit: int
    said: Say


async def pay(what: str) -> None:
    DONE.append(what)
    if what == "refused":
        raise Rejected("the model says no", status=400)


class Talk(Agent, kind="talk"):
    lines = value(list[str], default=["hello"])
    count = value(int, default=0)
    tags = keyed(str, list[int])

    async def on_start(self, ctx):
        DONE.append(f"start {self.id}")

    async def on_restored(self, ctx, what):
        DONE.append("restored")

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        self.lines.append(say.text)
        self.count += 1
        self.tags.setdefault("all", []).append(self.count)
        self.tags[say.text] = []
        match say.then:
            case "commit":
                await ctx.commit()
                self.lines.append("later")
                await ctx.ask("well?")
            case "ask":
                await ctx.ask("well?")
            case "reject":
                ctx.send(ctx.self_id, Say("never"))
                await ctx.step(pay, "before")
                ctx.write_off()
                raise TooLong(3, say)
            case "step":
                await ctx.step(pay, "refused", idempotent=True, retry=Retry())
            case "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(ctx.ask("well?"))
                    group.create_task(ctx.step(pay, "refused"))
            case "fail":
                raise ValueError("400 too long")
        return say.text

    def all_of_it(self):
        return [self.lines, self.count, dict(self.tags), [key for key, _ in self.tags.scan("")]]

    @handler(read_only=True)
    def on_history(self, ctx: Context, history: History) -> list:
        exec(history.does)
        return self.all_of_it()

    @handler(read_only=True)
    async def on_slowly(self, ctx: Context, slowly: Slowly) -> list:
        DONE.append("reading")
        await until(lambda: "go on" in DONE)
        return self.all_of_it()

    @handler(read_only=True, blocking=True)
    def on_in_thread(self, ctx: Context, message: InThread) -> list:
        assert threading.current_thread() is not threading.main_thread()
        return self.all_of_it()


EMPTY = [["hello"], 0, {}, []]
