"""pydantic-ai's own suite for durable engines. `test_pydantic_ai.py` runs it in a process with anyio's plugin of
pytest.

A run is a turn. To recover it, the participant crashes, and the cluster goes back to the epoch before that turn.
"""

import copy

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from cleancut import Agent, Context, Say, State, handler
from cleancut.pydantic_ai import Cleancut
from cleancut.testing import Cluster


class Engine:
    name = "Cleancut"
    durability = Cleancut

    async def run(self, agent, prompt):
        self.agent = agent
        self.before = await self.cluster.epoch()
        self.ledgers = {}
        effects = self.cluster.effects
        self.of_earlier_runs = {step.claim_id for step in await effects.entries([State.DONE])}
        end = effects.end

        async def end_and_copy(*arguments, **keywords):
            ended = await end(*arguments, **keywords)
            self.ledgers[sum(bool(step.name) for step in await effects.entries([State.DONE]))] = copy.deepcopy(
                effects.ledger
            )
            return ended

        effects.end = end_and_copy
        await self.cluster.send("host/main", Say(prompt))
        run = await self._ended()
        del effects.end
        self.steps = [step for step in await effects.entries([State.DONE]) if step.name]
        return run

    async def recover(self, run, *, after=None):
        await self.cluster.crash("p1")
        if after is not None:  # The effect ledger is as a crash at that moment would have left it.
            self.cluster.effects.ledger = self.ledgers[after]
        self.output = RuntimeError("the turn has not run again")
        await self.cluster.restore(self.before)
        recovered = await self._ended()
        # The suite compares names, which would also be equal if the steps had been done again.
        claims = {step.claim_id for step in await self.cluster.effects.entries([State.DONE])}
        kept = len(self.steps) if after is None else after
        assert [step.claim_id in claims for step in self.steps] == [n < kept for n in range(len(self.steps))]
        return recovered

    async def _ended(self):
        await self.cluster.idle()
        await self.cluster.advance("10s")  # A request to an unavailable model is retried.
        done, failed = [await self.cluster.effects.entries([state]) for state in (State.DONE, State.FAILED)]
        done = [step for step in done if step.claim_id not in self.of_earlier_runs]
        # An entry without a name is part of the turn's replay history, not a unit.
        return EngineRun(
            "run", self.output, [step.name for step in done if step.name], failed=[step.name for step in failed]
        )


class TestCleancut(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    async def engine(self, tmp_path_factory):
        engine = Engine()

        class Host(Agent, kind="host"):
            @handler
            async def on_say(self, ctx: Context, say: Say) -> None:
                try:
                    engine.output = (await engine.agent.run(say.text)).output
                except Exception as error:  # noqa: BLE001 - the suite checks it
                    engine.output = error

        async with Cluster(Host("main"), local=str(tmp_path_factory.mktemp("local"))) as engine.cluster:
            yield engine
