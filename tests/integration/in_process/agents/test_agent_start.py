"""`on_start`, `on_restored` and migrations are tried until they succeed, also by corrected code."""

import asyncio
from dataclasses import dataclass

import pytest

from participant import Agent, Context, DeadLetter, Retry, StepFailed, Stop, handler, keyed, migration, value
from participant.testing import Cluster
from protocol.limits import MIB


@dataclass(frozen=True)
class Find:
    pass


class Library(Agent, kind="library"):
    texts = keyed(str, str)
    found = value(list[int], default=[])

    async def on_start(self, ctx: Context) -> None:
        self.texts.update({"a": "x" * MIB, "b": "y" * MIB})

    @handler
    def on_find(self, ctx: Context, find: Find) -> None:
        self.found.append(len(self.texts))


async def deploy(cluster, code, *, from_log=False):
    """Take an epoch, kill the process, and start one with this code."""
    epoch = await cluster.epoch()
    await cluster.crash("p1")
    cluster._crashed["p1"] = (code("main"),)
    cluster._kinds["library"] = code
    await (cluster.resume() if from_log else cluster.restore(epoch))
    await cluster.idle()
    return epoch


def alerts(cluster):
    return [(row.kind, row.detail) for row in cluster.participants["p1"]._driver.alerts.collect().listed]


@pytest.mark.parametrize("policy", [Agent.failure, Retry(), DeadLetter(), Stop()])
async def test_on_start_is_tried_until_it_succeeds_regardless_of_the_policy(policy):
    class Late(Library, kind="library"):
        failure = policy

        async def on_start(self, ctx):
            if ctx.attempt < 30:
                raise ConnectionError("the model is down")
            self.texts["a"] = "x"

    async with Cluster(Late("main")) as cluster:
        await cluster.send("library/main", Find())
        assert alerts(cluster) == [("failed-start", "on_start failed at attempt 1: ConnectionError: the model is down")]
        await cluster.advance(1800)
        assert cluster["library/main"].found == [1]
        assert cluster.dead_letters == ()
        assert alerts(cluster) == []


@pytest.mark.parametrize("durability", ["epoch", "turn"])
@pytest.mark.parametrize("size", [2 * MIB, -1, -2], ids=["result too large", "step raises", "step refuses"])
async def test_corrected_code_begins_an_agent_whose_step_had_failed(tmp_path, monkeypatch, durability, size):
    monkeypatch.setattr("participant.agents.steps.rules.STEP_RESULT_BYTES_MAX", MIB)

    def embed(size):
        if size < 0:
            raise (ValueError if size == -1 else StepFailed)("no such size")
        return "x" * size

    class Wrong(Library, kind="library"):
        async def on_start(self, ctx):
            self.texts["a"] = await ctx.step(embed, size, idempotent=True)

    class Right(Library, kind="library"):
        async def on_start(self, ctx):
            for name in "ab":
                self.texts[name] = await ctx.step(embed, 10, idempotent=True)

        async def on_restored(self, ctx, what):
            assert self.texts

    async with Cluster(Wrong("main"), local=str(tmp_path), durability=durability) as cluster:
        await cluster.send("library/main", Find())
        await cluster.advance(1)
        assert alerts(cluster)[0][0] == "failed-start"
        await deploy(cluster, Right, from_log=durability == "turn")
        if held := await cluster.client.blocked_turns(cause="held"):  # the step has other arguments now
            await cluster.client.accept_code(held)
            await cluster.idle()
        assert cluster.participants["p1"].parked == ()
        assert cluster["library/main"].found == [2]


MEASURED = []


def measure(name, size):
    MEASURED.append(name)
    return size


def third_version(*, broken=False):
    class New(Library, kind="library", state_version=3):
        sizes = keyed(str, int)
        total = value(int)

        @staticmethod
        @migration(1)
        async def _sizes(state, ctx):
            state["sizes"] = {name: await ctx.step(measure, name, len(text)) for name, text in state["texts"].items()}
            return state

        @staticmethod
        @migration(2)
        def _total(state):
            return {**state, "total": sum(state["seizes" if broken else "sizes"].values())}

        async def on_restored(self, ctx, what):
            assert self.total

    return New


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_migration_takes_each_step_once_and_is_finished_by_corrected_code(tmp_path, durability):
    MEASURED.clear()
    async with Cluster(Library("main"), local=str(tmp_path), durability=durability) as cluster:
        old = await deploy(cluster, third_version(broken=True))
        await cluster.restore(old)
        await cluster.send("library/main", Find())
        await cluster.idle()
        assert alerts(cluster) == [("failed-start", "its migration failed at attempt 1: KeyError: 'seizes'")]
        meanwhile = await deploy(cluster, third_version(), from_log=durability == "turn")
        assert meanwhile.mailbox("library/main") == [Find()]
        if durability == "turn":
            await cluster.crash("p1")
            await cluster.resume()
            await cluster.idle()
        state = (await cluster.epoch()).state("library/main")
        assert state["sizes"] == {"a": MIB, "b": MIB}
        assert state["total"] == 2 * MIB
        assert state["found"] == [2]
        assert sorted(MEASURED) == ["a", "b"]
        assert alerts(cluster) == []


async def test_a_migration_that_awaits_can_give_captured_state():
    class Own(Agent, kind="library", state_version=2):
        def capture(self):
            return getattr(self, "names", [])

        def restore(self, state):
            self.names = state

        @staticmethod
        @migration(1)
        async def _names(state):
            return {"capture": await asyncio.to_thread(sorted, state["texts"])}

    async with Cluster(Library("main")) as cluster:
        await deploy(cluster, Own)
        await deploy(cluster, Own)
        assert cluster["library/main"].names == ["a", "b"]


@pytest.mark.parametrize("way_out", ["the service is back", "the old code is back"])
async def test_a_plain_migration_that_raises_loses_nothing(way_out):
    down = True

    class New(Library, kind="library", state_version=2):
        @staticmethod
        @migration(1)
        def _look_up(state):
            if down:
                state.clear()
                raise ConnectionError("down")
            return state

    async with Cluster(Library("main")) as cluster:
        await deploy(cluster, New)
        await cluster.send("library/main", Find())
        await cluster.advance(1000)
        assert alerts(cluster)[0][0] == "failed-start"
        if way_out == "the service is back":
            down = False
            await cluster.advance(60)
        else:
            await deploy(cluster, Library)
        assert cluster["library/main"].found == [2]
