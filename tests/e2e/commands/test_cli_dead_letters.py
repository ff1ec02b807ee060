"""An operator's commands and routes for dead letters and stopped agents, against real coordinators, sockets
and disks.
"""

from dataclasses import dataclass

import pytest

from participant import Agent, Context, DeadLetter, Stop, handler, value
from tests.e2e.commands.operator_cli import cleancut
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(180)


@dataclass(frozen=True)
class Pay:
    cents: int
    to: str = ""


class Till(Agent, kind="till"):
    failure = DeadLetter()
    paid = value(int, default=0)

    def __init__(self, name: str, *, broken: bool = True) -> None:
        super().__init__(name)
        self.broken = broken

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        if pay.to:
            ctx.send(pay.to, Pay(pay.cents))
        elif self.broken:
            raise ValueError("no \x1b[31mbank")
        self.paid += pay.cents


class Strict(Till, kind="strict"):
    failure = Stop()


class Fixed(Strict, kind="strict"):
    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        self.paid += pay.cents


@pytest.mark.thorough
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_acknowledged_work_survives_a_crash_and_fixed_code_starts_an_agent(tmp_path, durability):
    async with shop(tmp_path, recovery="auto", durability=durability) as world:
        one = await world.join("p1", Till("a"), Strict("a"), durability=durability)
        await one.ingest("strict/a", Pay(8))
        taken = [await one.ingest("till/a", Pay(cents)) for cents in (1, 2)]
        await until(lambda: len(one.dead_letters) == 2 and one.stopped, "all have failed")
        status, done = await world.call("POST", "/v1/dead-letters/drop", {"ids": [taken[0].id.hex()]})
        assert status == 200
        assert done["count"] == 1
        assert done["durable"] is True
        await world.crash("p1")
        assert (await world.refused("POST", "/v1/dead-letters/retry", {"all": True}))[0] == 503
        till = Till("a", broken=False)
        fixed = Fixed("a")
        one = await world.join("p1", till, fixed, durability=durability)
        await until(lambda: fixed.paid == 8, "it has started by itself")
        assert (await one.retry_dead_letters()).count == 1
        await one.wait_idle()
        assert till.paid == 2
        assert one.dead_letters == ()
        assert one.stopped == {}


async def test_an_operator_finds_and_retries_failed_work(tmp_path):
    async with shop(tmp_path, 3) as world:
        till = Till("a")
        strict = Strict("a")
        one = await world.join("p1", till, strict)
        two = await world.join("p2", Till("b"))
        await one.ingest("strict/a", Pay(8))
        first = (await one.ingest("till/a", Pay(1), token="t")).id.hex()
        await two.ingest("till/b", Pay(2))
        await until(lambda: one.dead_letters and two.dead_letters and one.stopped, "all have failed")
        again = {"type": "Pay", "token": "t", "body": {"cents": 1}}
        assert f"retry {first}" in (await world.call("POST", "/v1/agents/till/a/messages", again))[1]["dead_letter"]

        _, page = await world.call("GET", "/v1/dead-letters?limit=1", role="viewer")
        _, rest = await world.call("GET", f"/v1/dead-letters?before={page['before']}")
        assert sorted(row["body"]["cents"] for row in page["dead_letters"] + rest["dead_letters"]) == [1, 2]
        for body in ({}, {"all": False}, {"ids": None}, {"ids": [1]}, {"ids": [first], "all": True}, {"agent": ""}):
            assert (await world.refused("POST", "/v1/dead-letters/drop", body))[0] == 400, body
        assert (await world.refused("POST", "/v1/dead-letters/drop", {"all": True}, role="viewer"))[0] == 403

        async def shown() -> bool:
            return any(row["stopped"] for row in (await world.call("GET", "/v1/agents"))[1]["agents"])

        await until(shown, "a heartbeat has told")
        till.broken = strict.broken = False
        for command, code, said in [
            ("dead-letters list", 0, "ValueError: no \\x1b[31mbank"),
            ("dead-letters drop", 2, "select dead letters"),
            ("dead-letters drop --agent till/b", 0, "dropped 1 dead letter\n"),
            ("agent list", 0, "resume: it has stopped"),
            ("epoch state latest till/a", 0, "dead letters: 1"),
            ("epoch verify latest --deep", 0, "dead letters"),
            (f"dead-letters retry {first} {'f' * 32}", 3, "retried 1 dead letter\n"),
            ("agent resume strict/a", 0, "strict/a is resumed"),
        ]:
            ended = await cleancut(world, *command.split())
            assert ended.code == code, (command, ended.out, ended.err)
            assert said in ended.out + ended.err, (command, ended.out, ended.err)
        assert till.paid == 1
        assert strict.paid == 8
        assert one.dead_letters == ()
        assert two.dead_letters == ()


@pytest.mark.thorough
async def test_deploy_keeps_dead_letters_and_the_list_names_unavailable_participants(tmp_path):
    async with shop(tmp_path, recovery="auto") as world:
        one = await world.join("p1", Till("a"), Strict("a"))
        await one.ingest("till/a", Pay(1))
        await one.ingest("strict/a", Pay(8))
        await one.wait_idle()
        await one.leave()
        await world.crash("p1")
        assert "has left" in (await world.call("GET", "/v1/dead-letters"))[1]["unanswered"][0]["why"]
        fixed = Fixed("a")
        one = await world.join("p1", Till("a"), fixed)
        await until(lambda: fixed.paid == 8 and len(one.dead_letters) == 1, "both are back")


@pytest.mark.thorough
async def test_sender_keeps_a_message_until_a_channel_exists(tmp_path):
    async with shop(tmp_path, recovery="auto", durability="turn") as world:
        one = await world.join("p1", Till("a"), durability="turn", targets=[])
        await one.ingest("till/a", Pay(5, to="till/b"))
        await one.wait_idle()
        other = Till("b", broken=False)
        await world.join("p2", other, durability="turn")
        await until(lambda: one.dead_letters, "it cannot be sent")
        assert (await one.retry_dead_letters()).durable
        kept = one.dead_letters
        assert [(letter.agent, letter.message.target) for letter in kept] == [("till/a", "till/b")]
        await world.crash("p1")
        one = await world.join("p1", Till("a"), durability="turn", targets=[])
        assert one.dead_letters == kept
        assert (await world.call("POST", "/v1/epochs", {"wait": True}))[1]["state"] == "committed"
        await world.crash("p1")
        one = await world.join("p1", Till("a"), durability="turn")
        assert (await one.retry_dead_letters()).count == 1
        await until(lambda: other.paid == 5, "it has arrived")
