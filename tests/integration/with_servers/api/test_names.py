"""Agents that are named by users' ids, with real coordinators: in URLs, commands, hints, logs and epochs."""

import asyncio
import json
import re
import shlex
from urllib.parse import quote

from coordinator.cli.root import run
from participant import Agent, Context, Stop, handler, value
from tests.integration.coordinators import CLUSTER, cluster
from tests.integration.with_servers.api.payments import Pay, post
from tests.support.abrupt import AbruptParticipant
from tests.support.waiting import until

HARD = 'O\'Brien "$HOME" {x} [b]<i> \\ 50%2F?a=b&c+d#e'
NAMES = ("ann+x@example.com", "Ann", "ann", "Zoë", "Zoe\u0308", "山田 太郎", "👩\u200d💻", "-1", "é" * 127, HARD)


class Customer(Agent, kind="customer"):
    failure = Stop()
    cents = value(int, default=0)

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        assert pay.cents
        self.cents += await ctx.step(abs, pay.cents)
        if self.id != "customer/合計":
            ctx.send("customer/合計", pay)


def make(made, name, agents, local):
    places = [coordinator.http for coordinator in made.coordinators]
    shared = {"cluster": CLUSTER, "store": made.store_url, "secret_file": str(made.secret_file)}
    return AbruptParticipant(*agents, id=name, coordinators=places, local=str(local), **shared)


async def test_unusual_agent_names_stay_distinct_in_every_interface(tmp_path, capsys):
    customers = [Customer(name) for name in NAMES]
    total = Customer("合計")
    async with (
        cluster(tmp_path, 3) as made,
        make(made, "p1", customers, tmp_path / "local") as one,
        make(made, "p2", [total], tmp_path / "local") as two,
    ):
        await one.wait_member()
        await two.wait_member()
        leader = await made.leader()
        follower = next(coordinator for coordinator in made.coordinators if coordinator is not leader)

        async def cleancut(*words):
            place = ("--coordinators", follower.http, "--secret-file", str(made.secret_file))
            code = await asyncio.to_thread(run, [*words, *place])
            said = capsys.readouterr()
            assert code == 0, said
            return said.out

        for cents, name in enumerate(NAMES, 1):
            body = {"type": "Pay", "body": {"cents": cents}}
            status, answer = await post(made, f"customer/{quote(name, safe='')}", body, at=follower)
            assert status == 201
            assert answer["agent"] == f"customer/{name}"
        await until(lambda: total.cents == 55, "all have paid")
        await cleancut("epoch", "trigger")
        await cleancut("epoch", "verify", "latest")
        await cleancut("epoch", "restore", "latest", "--yes")
        for cents, customer in enumerate(customers, 1):
            state = json.loads(await cleancut("epoch", "state", "latest", customer.id, "--json"))
            assert state["fields"]["cents"] == customer.cents == cents
        assert HARD in await cleancut("agent", "list")
        assert HARD in await cleancut("steps", "list", "--agent", f"customer/{HARD}")

        async def hint():
            return re.search(r"`cleancut (agent resume .*?)`", await cleancut("status"))

        await one.ingest(f"customer/{HARD}", Pay(0))
        assert HARD in await cleancut(*shlex.split((await until(hint, "it has stopped"))[1]))
