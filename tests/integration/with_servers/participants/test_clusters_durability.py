"""A participant that names no durability takes its cluster's."""

from __future__ import annotations

import asyncio
import json
import signal
import socket

import pytest

from participant import Participant, rule
from participant.sinks.memory import MemorySink
from protocol.errors import ConfigError, Refused
from tests.integration.coordinators import CLUSTER
from tests.integration.in_process.messaging.calling_agents import Price, Pricer, Quote
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a busy machine, a coordinator may take long to answer."""
    monkeypatch.setattr("participant.runtime.cluster.control.durability.CONNECT_SECONDS", 60)


async def test_a_participant_resumes_from_its_log_even_if_it_starts_before_the_coordinator(tmp_path, caplog):
    async with shop(tmp_path, durability="turn", kind="manual", recovery="auto") as world:
        one = await world.join("one", Pricer("main"))
        assert one.config.durability == "turn"
        assert await one.call("pricer/main", Price("a")) == Quote("a", 1)
        await world.crash("one")
        await world.made.c1.end(signal.SIGKILL)
        joining = asyncio.ensure_future(world.join("one", Pricer("main")))
        await until(lambda: "one has a turn log, and waits" in caplog.text, "it says what it waits for")
        await world.made.c1.start()
        one = await joining
        assert await one.call("pricer/main", Price("b")) == Quote("b", 2)


class Closing(MemorySink):
    closed = 0

    async def close(self):
        self.closed += 1


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_participant_adopts_the_durability_of_a_later_coordinator(tmp_path, durability):
    async with shop(tmp_path, durability=durability) as world:
        made = world.made
        sink = Closing("mails")
        folder = tmp_path / "keys"
        await made.c1.end()
        folder.mkdir()
        described = {"cluster": CLUSTER, "coordinators": [made.c1.http], "store": made.store_url}
        described |= {"secret_file": str(made.secret_file)} | ({"durability": "turn"} if durability == "epoch" else {})
        (folder / "cleancut.json").write_text(json.dumps(described))
        two = Participant(id="two", folder=folder)
        serving = asyncio.ensure_future(two.run())
        async with Participant(Pricer("main"), id="one", folder=folder, sinks=[sink]) as one:
            assert one.config.durability != durability
            waiting = asyncio.gather(one.ingest("pricer/main", Price("a")), one.call("pricer/main", Price("b")))
            await made.c1.start()
            await waiting
            assert await one.call("pricer/main", Price("c")) == Quote("c", 3)
            assert sink.closed == 0
            await two.wait_member()
            assert one.config.durability == two.config.durability == durability
        assert sink.closed == 1
        await two.leave()
        await serving


@pytest.mark.thorough
async def test_setting_incompatible_with_cluster_durability_stops_the_participant(tmp_path):
    async with shop(tmp_path, durability="turn") as world:
        await world.made.c1.end()

        @rule(otherwise="hold")
        def holding(cut):
            return True

        joining = asyncio.ensure_future(world.join("one", rules=[holding]))
        await until(lambda: "one" in world.stacks and world.stacks["one"]._exit_callbacks)
        await world.made.c1.start()
        with pytest.raises(ConfigError, match="otherwise='hold'"):
            await joining
        with pytest.raises(ConfigError):
            await world.stacks.pop("one").aclose()


async def test_default_durability_follows_the_policy_and_an_explicit_one_never_changes(tmp_path):
    async with shop(tmp_path, durability="turn") as world:
        await world.made.leader()
        with pytest.raises(Refused, match="started with durability 'epoch', the cluster's is 'turn'"):
            await world.join("named", durability="epoch")
        with pytest.raises(Refused, match="pass local="):
            await world.join("diskless", local=None)
        for name in ("named", "diskless"):
            with pytest.raises(Refused):
                await world.stacks.pop(name).aclose()
        assert (await world.call("PUT", "/v1/policy", {"durability": "epoch"}))[0] == 200
        assert (await world.join("one", Pricer("main"))).config.durability == "epoch"


async def test_without_a_turn_log_it_does_not_wait_for_coordinators(tmp_path):
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{nobody.getsockname()[1]}"
        place = {"cluster": "shop", "coordinators": [address], "store": str(tmp_path), "secret": bytes(range(32))}
        async with Participant(id="early", local=str(tmp_path / "local"), **place) as early:
            assert early.config.durability == "epoch"
            assert early.session == 0
