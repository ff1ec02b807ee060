"""A missing ``await`` fails its own turn and no other, whenever and wherever the garbage collector finds the step."""

import gc
import itertools
import sys
import threading
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from cleancut import Agent, Context, DeadLetter, WorkflowContext, current, handler, workflow
from cleancut.testing import Cluster
from participant.agents.steps.rules import TurnSteps
from participant.runtime.execution.replay import unawaited

# In a reference cycle, Python may finalize a coroutine before its proxy has closed it.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

world = SimpleNamespace(body=None)


@dataclass
class Purchase:
    pass


async def charge():
    pass


class Till(Agent, kind="till"):
    failure = DeadLetter()

    @handler
    async def on_purchase(self, ctx: Context, _: Purchase) -> None:
        await world.body(ctx)


@workflow(failure=DeadLetter())
async def sale(ctx: WorkflowContext, _: Purchase) -> None:
    await world.body(ctx)


@pytest.fixture(autouse=True, scope="module")
def _collect_while_filtered():
    yield
    gc.collect()


@pytest.fixture
async def cluster():
    gc.disable()
    try:
        async with Cluster(hosts=[Till, sale]) as cluster:
            yield cluster
    finally:
        sys.setprofile(None)
        gc.collect(1)
        gc.enable()


async def handle(cluster, agent, body):
    world.body = body
    await cluster.send(agent, Purchase())
    await cluster.idle()


def drop_in_a_cycle(step):
    cycle = [step]
    cycle.append(cycle)


class Collection:
    """Collects garbage after a given number of calls and returns in a turn's final check."""

    def __init__(self, delay):
        self.has_run = False
        self._delay = delay
        self._is_checking = False

    def __call__(self, frame, event, _):
        is_check = frame.f_code is TurnSteps.check_over.__code__
        self._is_checking |= is_check
        if not self._is_checking:
            return
        if self._delay == 0:
            self.has_run = True
            gc.collect(0)
        self._delay -= 1
        if is_check and event == "return":
            sys.setprofile(None)


async def at_each_moment(cluster, kind, body):
    """Run the body once for each moment at which the collector can interrupt the check. Return the number of runs."""
    for delay in itertools.count():
        collection = Collection(delay)

        async def interrupted(ctx, collection=collection):
            sys.setprofile(collection)
            await body(ctx)

        await handle(cluster, f"{kind}/{delay}", interrupted)
        if not collection.has_run:
            break
    assert delay > 0, "the check has run"
    return delay + 1


async def a_step(ctx):
    drop_in_a_cycle(ctx.step(charge))


async def a_question(ctx):
    drop_in_a_cycle(ctx.ask("Charge?"))


async def a_call(ctx):
    drop_in_a_cycle(ctx.call("till/other", Purchase()))


async def a_nested_step(ctx):
    async def outer():
        await a_step(current())

    await ctx.step(outer, idempotent=True)


@pytest.mark.parametrize("kind", ["till", "sale"])
@pytest.mark.parametrize("body", [a_step, a_question, a_call, a_nested_step])
async def test_a_collection_during_the_check_does_not_hide_the_mistake(cluster, kind, body):
    runs = await at_each_moment(cluster, kind, body)
    assert len(cluster.dead_letters) == runs
    for letter in cluster.dead_letters:
        assert "[check: dropped-step]" in letter.reason


@pytest.mark.parametrize("kind", ["till", "sale"])
async def test_a_collection_during_the_check_does_not_fail_a_turn_that_has_closed_its_step(cluster, kind):
    async def discard(ctx):
        step = ctx.step(charge)
        step.close()
        drop_in_a_cycle(step)

    await at_each_moment(cluster, kind, discard)
    assert not cluster.dead_letters


async def test_a_slow_collection_in_another_thread_fails_the_right_turn(cluster, monkeypatch):
    """The thread finds the step during the first turn, and is stuck in writing the warning until the second."""
    collector = threading.Thread(target=gc.collect, args=[0])
    is_writing = threading.Event()
    may_continue = threading.Event()

    def warn_slowly(_):
        if threading.current_thread() is collector:
            is_writing.set()
            may_continue.wait(30)

    async def forgetful(ctx):
        await a_step(ctx)
        collector.start()
        assert is_writing.wait(30)

    async def correct(ctx):
        may_continue.set()
        collector.join()
        await ctx.step(charge)

    monkeypatch.setattr(unawaited, "warn_once", warn_slowly)
    await handle(cluster, "till/1", forgetful)
    first_failures = list(cluster.dead_letters)
    await handle(cluster, "till/1", correct)

    assert len(first_failures) == 1
    assert "[check: dropped-step]" in first_failures[0].reason
    assert list(cluster.dead_letters) == first_failures
