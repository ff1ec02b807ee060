"""A participant's own metrics: on its port, and in the API of a program with one folder."""

import asyncio
import re
import time
from dataclasses import dataclass

import aiohttp

from cleancut import Agent, Participant, handler
from coordinator.runtime.api import at_host
from participant.runtime.shared import revocations
from protocol.keys import ClusterKeys, read_secret
from protocol.limits import METRIC_NAMES_MAX
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

PREFIX = "cleancut_participant_"


@dataclass
class Quick:
    pass


@dataclass
class Steps:
    names: list[str]


@dataclass
class Wait:
    pass


async def nothing() -> None:
    pass


class Worker(Agent, kind="worker"):
    @handler
    def on_quick(self, ctx, _: Quick):
        time.sleep(0.005)

    @handler
    async def on_steps(self, ctx, steps: Steps):
        await asyncio.gather(*(ctx.step(nothing, name=name) for name in steps.names))
        await ctx.step(asyncio.sleep, 0.02, name=steps.names[0])

    @handler
    async def on_wait(self, ctx, _: Wait):
        await ctx.ask("go on?")


async def scrape(session, url, token):
    async with session.get(f"{url}/metrics", headers={"Authorization": f"Bearer {token}"}) as answer:
        if answer.status != 200:
            return (await answer.json())["error"]["code"]
        lines = [line for line in (await answer.text()).splitlines() if not line.startswith("#")]
    assert all(re.fullmatch(r'\w+({(\w+="([^"\\]|\\.)*",?)+})? [-+.e\d]+', line) for line in lines)
    return {line.rpartition(" ")[0].removeprefix(PREFIX): float(line.rpartition(" ")[2]) for line in lines}


async def test_metrics_are_served_only_to_an_authorized_scraper(tmp_path, monkeypatch):
    monkeypatch.setattr(revocations, "TRUSTED_NS", 600 * 10**9)
    async with shop(tmp_path, durability="turn") as world:
        host = await world.join("p1", Worker("a"), Worker("b"), durability="turn")
        made = world.made
        url = (await made.get("/v1/hosts"))["hosts"][0]["url"]
        token = (await world.call("POST", "/v1/keys", {"name": "scraper", "role": "metrics"}))[1]["token"]
        await host.call("worker/a", Quick())
        await host.call("worker/a", Steps(['say "hi"']))
        for message in (Wait(), Quick(), Quick()):
            await host.ingest("worker/b", message)
        await until(host.questions)

        async def scraped():
            return isinstance(found := await scrape(made.session, url, token), dict) and found

        found = await until(scraped)
        turns = 'kind="worker"'
        step = 'step="say \\"hi\\""'
        assert found["turns_total"] == found[f"turn_seconds_count{{{turns}}}"] == 4, "two of them are on_start"
        assert found[f"turn_seconds_sum{{{turns}}}"] >= 0.025
        assert found[f'turn_seconds_bucket{{{turns},le="0.004194304"}}'] <= 2
        assert found[f'turn_seconds_bucket{{{turns},le="+Inf"}}'] == 4
        assert found["steps_total"] == found[f"step_seconds_count{{{step}}}"] == 2
        assert found[f"step_seconds_sum{{{step}}}"] >= 0.019
        assert [found[f"{name}{{{turns}}}"] for name in ("mailbox_messages", "mailbox_longest", "agents_awake")] == [
            3,
            3,
            2,
        ]
        assert found["questions_open"] == 1
        assert found["inputs_total"] == 5
        assert min(found["log_syncs_total"], found["log_input_bytes"], found["mailbox_bytes"]) > 0

        viewer = made.keys.token("viewer")
        assert "turns_total" in await scrape(made.session, url, viewer)
        assert await scrape(made.session, url, "cc1.viewer.00") == "wrong-token"
        assert await scrape(made.session, url, made.keys.token("participant")) == "wrong-role"
        monkeypatch.setattr(at_host, "_is_loopback", lambda _: False)
        assert await scrape(made.session, url, viewer) == "needs-tls"
        assert await until(scraped)


async def test_folder_mode_api_serves_metrics_with_bounded_labels(tmp_path):
    async with (
        Participant(Worker("a"), folder=tmp_path, http="127.0.0.1:0") as host,
        aiohttp.ClientSession() as session,
    ):
        await host.call("worker/a", Steps([f"step {number}" for number in range(METRIC_NAMES_MAX + 20)]))
        token = ClusterKeys.from_secret(read_secret(tmp_path / "cluster.secret")).token("viewer")
        found = await scrape(session, f"http://{host.http_address}", token)
    counts = {name: value for name, value in found.items() if name.startswith("step_seconds_count")}
    assert len(counts) == METRIC_NAMES_MAX + 1
    assert counts['step_seconds_count{step="(others)"}'] == 20
    assert found["cleancut_ready"] == 1
