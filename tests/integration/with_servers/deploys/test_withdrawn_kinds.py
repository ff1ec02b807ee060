"""Approvals continue after a deploy has removed a kind, whose agents stay suspended."""

import pytest

from cleancut import Agent, Client, Context, Participant, Say, handler
from coordinator.cli.arguments.id_prefixes import awaited_participants
from coordinator.ledger import catalogs
from protocol.errors import Refused
from tests.support.waiting import until


class Refund(Agent, kind="refund"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.ask(say.text, answer=bool)


class Bonus(Refund, kind="bonus"):
    pass


class Bystander(Refund, kind="bystander"):
    pass


async def awaited(client):
    return awaited_participants(await client._backend.link.ask("GET", "effects", seconds=30))


async def test_a_withdrawn_kind_does_not_block_the_questions_of_other_kinds(log_url, monkeypatch):
    monkeypatch.setattr(catalogs, "ROLLOUT_GRACE_NS", 10**12)
    async with Participant(hosts=[Refund, Bonus], database=log_url, id="canary") as canary:
        await canary.wait_member()
        await canary.ingest("bonus/ann", Say("bonus?"))
        await until(canary.questions)

    async with Participant(hosts=[Refund], database=log_url, id="old") as old, Client(database=log_url) as client:
        await old.wait_member()
        await client.ingest("refund/bob", Say("refund?"))
        await until(old.questions)
        assert await awaited(client) == ["canary"], "it may be restarting"

        monkeypatch.setattr(catalogs, "ROLLOUT_GRACE_NS", 0)
        assert await awaited(client) == []
        assert [question.question for question in await client.questions()] == ["refund?"]
        with pytest.raises(Refused):
            await client.questions("bonus/ann", timeout=0.3)

    # Another application says nothing about the kinds of this one, which is only stopped.
    async with Participant(hosts=[Bystander], database=log_url) as other, Client(database=log_url) as client:
        await other.wait_member()
        assert await awaited(client) == ["canary", "old"]
