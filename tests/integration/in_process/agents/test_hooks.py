"""Hooks see each turn and each step from its beginning to its end, and cannot change what becomes of them."""

import asyncio
import sys
import threading
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import pytest

from cleancut import Agent, ConfigError, DeadLetter, Hook, NotDone, Participant, Retry, handler, value
from cleancut.testing import Cluster

SPAN = ContextVar("span", default="")


@dataclass(frozen=True)
class Plain:
    name: str


class Awaits(Plain):
    pass


class Blocks(Plain):
    pass


class Wrapped(Plain):
    pass


class Desk(Agent, kind="desk"):
    """Has a handler of each form. Each notes the span that it sees, and then does `work`."""

    failure = DeadLetter()
    seen = value(list[str], default=[])

    def __init__(self, name="main", work=None):
        super().__init__(name)
        self.work = work or (lambda ctx: None)

    @handler
    def on_plain(self, ctx, job: Plain):
        self.seen.append(SPAN.get())
        self.work(ctx)

    @handler
    async def on_awaits(self, ctx, job: Awaits):
        await self.later(ctx)

    @handler(blocking=True)
    def on_blocks(self, ctx, job: Blocks):
        self.seen.append(SPAN.get())
        self.work(ctx)

    @handler
    def on_wrapped(self, ctx, job: Wrapped):
        return self.later(ctx)

    async def later(self, ctx):
        await asyncio.sleep(0)
        self.seen.append(SPAN.get())
        if (rest := self.work(ctx)) is not None:
            await rest


class Tracer(Hook):
    """Keeps nested spans in a context variable, as OpenTelemetry does."""

    def __init__(self, mark=""):
        self.mark = mark
        self.open = []
        self.ended = []
        self.turns = []
        self.steps = []

    def turn(self, turn):
        self.turns.append(turn)
        return self.span(getattr(turn.message, "name", "start"))

    def step(self, step):
        self.steps.append(step)
        return self.span(f"{step.name}{step.attempt}")

    @contextmanager
    def span(self, name):
        path = f"{SPAN.get()}/{self.mark}{name}"
        token = SPAN.set(path)
        end = "ok"
        self.open.append(path)
        try:
            yield
        except BaseException as error:
            end = type(error).__name__
            raise
        finally:
            SPAN.reset(token)  # raises if this is not the context in which the hook began
            self.open.remove(path)
            if name != "start":
                self.ended.append((path, end))


FORMS = pytest.mark.parametrize("form", [Plain, Awaits, Blocks, Wrapped])


async def handled(cluster, *jobs):
    for job in jobs:
        await cluster.send("desk/main", job)
    await cluster.idle()


def refuse(ctx):
    raise KeyError("no")


@FORMS
async def test_a_handler_runs_inside_of_the_hooks_and_the_first_is_the_outermost(form):
    outer = Tracer()
    inner = Tracer("in-")
    open_meanwhile = []
    desk = Desk(work=lambda ctx: open_meanwhile.extend(outer.open))
    async with Cluster(desk, hooks=[outer, inner]) as cluster:
        await handled(cluster, form("a"), form("b"))
        assert list(desk.seen) == ["/a/in-a", "/b/in-b"]
        assert cluster.statistics()["hook_errors"] == 0
    assert open_meanwhile == ["/a", "/b"]
    assert outer.ended == [("/a", "ok"), ("/b", "ok")]
    turn = outer.turns[-1]
    assert turn.agent == "desk/main"
    assert turn.handler == f"Desk.on_{form.__name__.lower()}"
    assert turn.message == form("b")
    assert turn.source == "outside/ingest"
    assert turn.attempt == 1


@FORMS
async def test_a_hook_sees_the_handlers_error_and_cannot_swallow_it(form):
    class Swallows:
        @contextmanager
        def turn(self, turn):
            try:  # noqa: SIM105
                yield
            except KeyError:
                pass

    desk = Desk(work=refuse)
    tracer = Tracer()
    async with Cluster(desk, hooks=[tracer, Swallows()]) as cluster:
        await handled(cluster, form("a"))
        (letter,) = cluster.dead_letters
        assert list(desk.seen) == []
        assert "KeyError" in letter.reason
    assert tracer.ended == [("/a", "KeyError")]


async def test_steps_in_parallel_each_have_their_own_span_inside_of_their_turn():
    tracer = Tracer()
    both = asyncio.Barrier(2)
    found = []

    async def search(word, *, pages):
        await both.wait()
        return SPAN.get()

    async def fetch():
        await both.wait()
        return SPAN.get()

    def parse():
        return SPAN.get()

    async def work(ctx):
        found.extend(await asyncio.gather(ctx.step(search, "x", pages=2), ctx.step(fetch, timeout=30), ctx.step(parse)))

    async with Cluster(Desk(work=work), hooks=[tracer]) as cluster:
        await handled(cluster, Awaits("a"))
    assert found == [f"/a/{step.name}1" for step in tracer.steps]
    assert [step.name.rpartition(".")[2] for step in tracer.steps] == ["search", "fetch", "parse"]
    assert sorted(tracer.ended[:-1]) == sorted((path, "ok") for path in found)
    first = tracer.steps[0]
    assert first.agent == "desk/main"
    assert first.arguments == ("x",)
    assert first.keywords == {"pages": 2}
    assert first.message_id == tracer.turns[-1].message_id
    assert len({step.token for step in tracer.steps}) == 3


async def test_a_blocking_handlers_step_is_inside_of_its_turn_and_hooks_stay_on_the_loop():
    threads = set()
    found = []

    class Where(Tracer):
        def span(self, name):
            threads.add(threading.current_thread())
            return super().span(name)

    def look():
        return SPAN.get()

    tracer = Where()
    async with Cluster(Desk(work=lambda ctx: found.append(ctx.step(look))), hooks=[tracer]) as cluster:
        await handled(cluster, Blocks("a"))
    assert found == [f"/a/{tracer.steps[0].name}1"]
    assert threads == {threading.current_thread()}


async def test_each_attempt_and_the_resolver_are_seen_and_a_recorded_step_is_not():
    tracer = Tracer()
    errors = [NotDone("busy"), OSError("lost")]

    async def pay():
        raise errors.pop(0)

    async def resolve(token):
        return "paid"

    async def work(ctx):
        assert await ctx.step(pay, retry=Retry(attempts=3), resolve=resolve) == "paid"
        if len(tracer.turns) == 2:
            raise KeyError("once")

    async with Cluster(Desk(work=work), hooks=[tracer]) as cluster:
        await handled(cluster, Awaits("a"))
        await cluster.advance(60)
        assert await cluster.retry_dead_letters() == 1
        await cluster.idle()
    assert [(step.attempt, step.resolving) for step in tracer.steps] == [(1, False), (2, False), (0, True)]
    assert [end for _, end in tracer.ended] == ["NotDone", "OSError", "ok", "KeyError", "ok"]


@pytest.mark.parametrize("fail", [lambda: 1 / 0, sys.exit], ids=["error", "exit"])
@pytest.mark.parametrize("when", ["call", "enter", "exit"])
async def test_a_hook_that_raises_is_reported_and_turn_and_step_are_done_once(when, fail, caplog):
    class Broken:
        def turn(self, info):
            if when == "call":
                fail()
            return self.around()

        step = turn

        @contextmanager
        def around(self):
            if when == "enter":
                fail()
            yield
            fail()

    paid = []
    tracer = Tracer()

    async def pay():
        paid.append(1)

    desk = Desk(work=lambda ctx: ctx.step(pay))
    async with Cluster(desk, hooks=[Broken(), tracer]) as cluster:
        await handled(cluster, *(Awaits(str(number)) for number in range(12)))
        assert len(desk.seen) == 12
        assert len(paid) == 12
        assert cluster.dead_letters == ()
        assert cluster.statistics()["hook_errors"] == len(tracer.turns) + 12
    assert [end for _, end in tracer.ended] == ["ok"] * 24
    logged = [record for record in caplog.records if record.name == "cleancut.participant.hooks"]
    assert sorted(record.args[:2] for record in logged) == [
        (f"Broken.{m}", n) for m in ("step", "turn") for n in (1, 10)
    ]
    assert all(record.levelname == "ERROR" and record.exc_info for record in logged)


async def test_a_method_that_returns_no_context_manager_is_reported(caplog):
    class Forgetful:
        def turn(self, turn):
            pass

    desk = Desk()
    async with Cluster(desk, hooks=[Forgetful()]) as cluster:
        await handled(cluster, Plain("a"))
        assert len(desk.seen) == 1
    assert "it returned None, which is not a context manager" in caplog.text


async def test_a_turn_interrupted_by_a_rollback_or_shutdown_exits_its_hooks():
    tracer = Tracer()
    async with Cluster(Desk(work=lambda ctx: ctx.ask("go on?", answer=bool)), hooks=[tracer]) as cluster:
        await handled(cluster, Awaits("a"))
        await cluster.restore(await cluster.epoch())
        await cluster.idle()
        assert tracer.open == ["/a"]
        assert tracer.ended == [("/a", "CancelledError")]
        assert cluster.statistics()["hook_errors"] == 0
    assert tracer.open == []
    assert tracer.ended == [("/a", "CancelledError")] * 2


async def test_a_turn_abandoned_before_its_task_runs_exits_its_hooks():
    tracer = Tracer()
    desk = Desk()
    async with Cluster(desk, hooks=[tracer]) as cluster:
        participant = cluster.participants["p1"]
        participant.ingest_nowait("desk/main", Awaits("a"))
        participant._driver.scheduler.run()
        assert tracer.open == ["/a"]
        participant._driver.scheduler.halt()
    assert tracer.open == []
    assert tracer.ended == [("/a", "CancelledError")]
    assert participant.statistics()["hook_errors"] == 0


async def test_hooks_of_a_program_with_a_folder_see_on_demand_agents(tmp_path):
    tracer = Tracer()
    async with Participant(hosts=[Desk], folder=tmp_path, hooks=[tracer]) as participant:
        await participant.call("desk/ann", Awaits("a"))
    assert tracer.turns[-1].agent == "desk/ann"
    assert tracer.ended == [("/a", "ok")]


class Misspelt(Hook):
    def on_turn(self, turn):
        pass


class Undecorated:
    def turn(self, turn):
        yield


class Asynchronous:
    @asynccontextmanager
    async def step(self, step):
        yield


@pytest.mark.parametrize(
    ("hooks", "sentence"),
    [
        (Tracer(), r"is not a list; write hooks=\[...\]"),
        ([Tracer], r"Tracer is a class; pass an instance: Tracer\(\)"),
        ([Misspelt()], "must define at least one of the methods turn, step"),
        ([print], "must define at least one of the methods turn, step"),
        ([Undecorated()], "Undecorated.turn yields; put @contextlib.contextmanager above it"),
        ([Asynchronous()], "Asynchronous.step is async, and a hook cannot await"),
    ],
)
async def test_an_invalid_hook_is_refused_with_the_remedy(hooks, sentence, tmp_path):
    with pytest.raises(ConfigError, match=sentence):
        Participant(Desk(), folder=tmp_path, hooks=hooks)
    with pytest.raises(ConfigError, match=sentence):
        await Cluster(Desk(), hooks=hooks).__aenter__()


async def test_the_in_thread_hook_wraps_blocking_code_in_its_own_thread():
    local = threading.local()
    seen = []

    class Session:
        @contextmanager
        def in_thread(self, thread):
            local.info = thread.agent, thread.kind, thread.name
            try:
                yield
            except OSError as error:
                seen.append(str(error))
                raise
            finally:
                del local.info

    class Broken(Hook):
        def in_thread(self, thread):
            raise ValueError("broken")

    def charge():
        seen.append(local.info)
        raise OSError("no answer")

    def find(token):
        seen.append(local.info)
        return 5

    class Till(Agent, kind="till"):
        @handler(blocking=True)
        def on_blocks(self, ctx, job: Blocks):
            seen.append(local.info)
            return ctx.step(charge, name="charge", resolve=find, retry=Retry(attempts=2))

        @handler(blocking=True, read_only=True)
        def on_plain(self, ctx, job: Plain):
            return list(local.info)

    async with Cluster(Till("a"), hooks=[Broken(), Session()]) as cluster:
        assert await cluster.call("till/a", Blocks("")) == 5
        assert await cluster.call("till/a", Plain("")) == ["till/a", "read", "Till.on_plain"]
        assert cluster.statistics()["hook_errors"] == 4
    step = "till/a", "step", "charge"
    assert seen == [("till/a", "handler", "Till.on_blocks"), step, "no answer", step]
