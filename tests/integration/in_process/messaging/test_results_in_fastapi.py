"""FastAPI can return the result of each method of both clients: as it is, with its type declared, and in a dict."""

import asyncio
import inspect
import pickle
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic import BaseModel

from cleancut import (
    Agent,
    BlockingClient,
    Client,
    Context,
    Participant,
    Quantity,
    Restarted,
    Say,
    Stop,
    handler,
    value,
    workflow,
)
from participant.runtime.api.ingress.input_log import Taken
from participant.state.encoding.schema import Schema
from tests.support.waiting import until


class Card(msgspec.Struct, frozen=True):
    fingerprint: bytes


class Address(BaseModel):
    city: str


@dataclass
class Review:
    at: datetime


class Account(Agent, kind="account", undo=3):
    card = value(Card | None, default=None)
    owed = value(Decimal, default=Decimal("0.10"))
    address = value(Address | None, default=None)

    @handler
    def on_say(self, ctx: Context, say: Say) -> str:
        self.card = Card(b"\xff")
        self.address = Address(city=say.text)
        ctx.stream("moving")
        return "moved"

    @handler
    async def on_review(self, ctx: Context, review: Review) -> bool:
        return await ctx.ask("Approve?", answer=bool)


class Till(Agent, kind="till"):
    failure = Stop()

    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        raise ValueError("no receipt")


@workflow
async def trial(ctx) -> int:
    return 14


def as_response(result):
    """Return the JSON of a result, which must be the same in each way of returning it."""
    declared = list[type(result[0])] if type(result) in {list, tuple} else type(result)
    app = FastAPI()
    app.get("/plain")(lambda: result)
    app.get("/declared", response_model=declared)(lambda: result)
    app.get("/nested", response_model=dict[str, Any])(lambda: {"result": result})
    with TestClient(app) as browser:
        plain = browser.get("/plain").json()
        assert browser.get("/declared").json() == plain
        assert browser.get("/nested").json() == {"result": plain}
    assert app.openapi()
    return plain


async def run(method, *arguments, **options):
    """Call a method of either client. An iterator gives its first item."""
    result = await asyncio.to_thread(method, *arguments, **options)
    if inspect.isawaitable(result):
        return await result
    if hasattr(result, "__aiter__"):
        return await anext(aiter(result))
    if method.__name__ in {"stream", "follow", "tasks", "workflows", "agents"}:
        return await asyncio.to_thread(next, iter(result))
    return result


@pytest.mark.timeout(300)
@pytest.mark.parametrize("client_class", [Client, BlockingClient])
async def test_fastapi_returns_the_result_of_every_method(client_class, tmp_path):
    """Uses each method once on a real program. The last assertion fails for a new method that is not used here."""
    responses = {}

    async def use(method, *arguments, **options):
        result = await run(method, *arguments, **options)
        responses[method.__name__] = await asyncio.to_thread(as_response, result)
        return result

    review = Review(datetime(2030, 1, 31, tzinfo=ZoneInfo("Europe/Oslo")))
    async with Participant(hosts=[Account, Till, trial], folder=tmp_path) as participant:
        team = client_class(folder=tmp_path)
        await use(team.call, "account/ann", Say("Oslo"), token="move")
        await use(team.undo, "account/ann")
        await use(team.redo, "account/ann")
        await use(team.copy, "account/ann", "account/copy")
        await use(team.agents, Account, fields=["card", "address"])
        await use(team.total, Quantity({Account: "owed"}))
        await use(team.stream, "account/bob", Say("Rome"))
        taken = await use(team.ingest, "account/ann", review, token="review")
        await until(participant.questions)
        await use(team.follow, "account/ann")
        await use(team.cancel_tasks, tokens=["review"], dry_run=True)
        await use(team.retry_tasks, tokens=["review"])
        await use((await use(team.task, "review")).status)
        (question,) = await use(team.questions)
        await use(team.answer, question.token, True)
        await use(team.cancel, "account/bob")
        await run(team.ingest, "till/1", Say("fail"))
        await until(lambda: participant.stopped)
        blocked = await use(team.blocked_turns)
        await use(team.accept_code, [])
        await use(team.end_turns, blocked)
        await use((await use(team.start, trial, "ann")).result)
        await run(team.ingest, "trial/ann", review)
        await use(team.wait_quiet)
        await use((await use(team.workflow, trial, "ann")).late_messages)
        await use(team.workflows, trial)
        await use(team.tasks)
        await use(team.forget_agents, "account/copy")
        await use(team.erase_agents, "account/copy", dry_run=True)
        await run(team.close)

    assert responses["ingest"] == [taken.id.hex(), taken.position, False]
    assert responses["start"] == {"id": "trial/ann", "name": "ann", "token": "trial/ann"}
    assert responses["task"] == {"token": "review"}
    assert responses["agents"]["fields"] == {"card": {"fingerprint": "/w=="}, "address": {"city": "Oslo"}}
    assert responses["total"]["value"] == "0.20"
    assert responses["late_messages"][0]["body"]["at"].startswith("2030-01-31T00:00:00+01:00")
    assert {name for name in dir(client_class) if not name.startswith("_")} - set(responses) == {"close"}


def test_fastapi_returns_a_notice_of_a_stream():
    assert as_response(Restarted("a crash")) == {"reason": "a crash"}


def test_a_receipt_is_still_a_tuple_with_bytes():
    taken = Taken(b"\xff" * 16, 3, duplicate=False)
    schema = Schema(Taken)
    assert type(taken.id) is bytes
    assert type(taken._asdict()["id"]) is bytes
    assert [*taken] == [b"\xff" * 16, 3, False]
    assert type(pickle.loads(pickle.dumps(taken)).id) is bytes
    assert schema.decode(schema.encode(taken, "", "")) == taken
    assert msgspec.json.decode(msgspec.json.encode(taken), type=Taken) == taken
