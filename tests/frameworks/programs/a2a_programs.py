"""An agents' program, and web workers that serve its kinds over A2A."""

import asyncio
import socket
from dataclasses import dataclass
from pathlib import Path

import uvicorn
from starlette.authentication import AuthCredentials, AuthenticationBackend, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware

from cleancut import Agent, Client, Context, DeadLetter, Line, Participant, Rejected, Say, a2a, current, handler, value
from tests.frameworks.rig import act


def warm_up():
    _ = a2a.app


@dataclass
class Order:
    what: str
    count: int


async def think(text):
    current().stream("I think ")
    current().stream(Line("call", "{}", "secret_tool"))
    await act(f"think {text}")
    current().stream("so")


class Desk(Agent, kind="desk"):
    failure = DeadLetter()
    heard = value(list[str], default=[])

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str | Order | None:
        self.heard.append(say.text)
        verb, _, what = say.text.partition(" ")
        match verb:
            case "buy":
                await ctx.step(think, what, repeatable=True)
                if not await ctx.ask({"tool": "buy", "arguments": what}, answer=bool):
                    return "declined"
                count = await ctx.ask("How many?", answer=int)
                await ctx.step(act, f"buy {count} {what}", idempotent=True)
                return Order(what, count)
            case "refund":
                return await ctx.ask("For staff: refund?", answer=str)
            case "reject":
                raise Rejected("not for sale")
            case "fail":
                raise ValueError("the password is hunter2")
            case "nothing":
                return None
        return f"{ctx.self_id} has heard {self.heard}"


class Vault(Agent, kind="vault"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> str:
        return "gold"


async def agents(folder, durability="turn"):
    async with Participant(hosts=[Desk, Vault, *a2a.HOSTS], folder=folder, durability=durability):
        await asyncio.Event().wait()


class Namesake(SimpleUser):
    display_name = "Kim"


class ByHeader(AuthenticationBackend):
    async def authenticate(self, connection):
        name = connection.headers.get("user")
        return (AuthCredentials(), Namesake(name)) if name else None


async def web(folder, kind, url_file):
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    app = a2a.app(
        kind, Client(folder=folder), url=url, may_answer=lambda asked: "staff" not in asked.question, v0_3=True
    )
    app.add_middleware(AuthenticationMiddleware, backend=ByHeader())
    Path(url_file).write_text(url)  # noqa: ASYNC240
    await uvicorn.Server(uvicorn.Config(app, log_level="warning", ws="none", timeout_keep_alive=600)).serve([listener])
