"""Work that a rollback, a retry, a deletion or a restart would drop is kept, or is reported with its remedy."""

import asyncio
import contextlib
import enum
import itertools
import json
import subprocess
import sys
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pydantic
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cleancut import (
    Agent,
    Client,
    Limit,
    NotDone,
    Participant,
    Retry,
    Say,
    WorkflowContext,
    handler,
    keyed,
    limited,
    message,
    value,
    workflow,
    workspace,
)
from cleancut.sinks import HttpSink
from cleancut.testing import Cluster
from coordinator.cli.root import run as run_command
from coordinator.runtime.api import later_input
from coordinator.runtime.http.errors import ApiError
from participant.runtime.workspaces.service import WorkspaceService
from protocol.control.messages import Inspected
from protocol.errors import Unsavable
from protocol.restore.leaving_out import InputExclusion
from protocol.restore.plan import LaterInputs, RestorePlan
from tests.support.redeployed import BOOK, pay
from tests.support.waiting import until


class Color(enum.StrEnum):
    RED = "red"


@dataclass
class Paint:
    name: str
    extra: Any = None


class Model(pydantic.BaseModel):
    extra: dict[str, Any]


class Stock(Agent, kind="stock"):
    notes = value(list[str], default=[])

    @handler
    def on_say(self, ctx, say: Say) -> None:
        self.notes.append(say.text)


@pytest.fixture
def run(tmp_path):
    """Give one message to an agent that has this script as its handler."""

    @contextlib.asynccontextmanager
    async def run(script):
        class Desk(Agent, kind="desk"):
            settings = value(dict[str, Any], default={})
            paints = keyed(str, Paint)
            model = value(Model | None, default=None)
            failure = Retry(attempts=3)

            @handler
            async def on_say(self, ctx, say: Say) -> None:
                await script(self, ctx)

        BOOK.clear()
        async with Cluster([Desk("main"), Stock("main")], local=str(tmp_path)) as cluster:
            await cluster.epoch()
            await cluster.send("desk/main", Say("go"))
            await cluster.advance(10)
            yield cluster

    return run


def failure_of(cluster):
    (letter,) = cluster.dead_letters
    return letter.reason


async def retry(cluster):
    assert await cluster.retry_dead_letters() == 1
    await cluster.advance(10)
    assert not cluster.dead_letters


async def test_a_rollback_of_the_calls_of_a_failed_step_needs_an_operator(run):
    async def script(desk, ctx):
        async def reserve():
            await ctx.call("stock/main", Say("reserve"))
            raise ConnectionError

        with contextlib.suppress(Exception):
            await ctx.step(reserve, idempotent=True, retry=Retry(attempts=1))
        desk.settings["receipt"] = await ctx.step(pay, "card")

    async with run(script) as cluster:
        assert not cluster.dead_letters
        await cluster.restore()
        await cluster.advance(10)
        assert "a rollback has undone" in failure_of(cluster)
        await retry(cluster)
        assert BOOK == ["card"]
        assert cluster["desk/main"].settings == {"receipt": "receipt card"}


async def test_a_retry_that_omits_a_call_needs_an_operator(run):
    runs = itertools.count()

    async def script(desk, ctx):
        if next(runs) == 0:
            await ctx.call("stock/main", Say("reserve"))
            raise ConnectionError

    async with run(script) as cluster:
        assert "has called stock/main" in failure_of(cluster)
        await retry(cluster)
        assert cluster["stock/main"].notes == ["reserve"]


async def test_a_retry_may_make_a_new_call_and_omit_a_failure_notification(run):
    async def reserve(attempt):
        if attempt == 1:
            raise NotDone("the warehouse is down")

    async def notifies(desk, ctx):
        try:
            await ctx.step(reserve, ctx.attempt)
        except NotDone:
            await ctx.call("stock/main", Say("notice"))
            raise

    async def calls_again(desk, ctx):
        await ctx.call("stock/main", Say(str(ctx.attempt)), diverged="anew")
        await reserve(ctx.attempt)

    scripts = [notifies]
    async with run(lambda desk, ctx: scripts[-1](desk, ctx)) as cluster:  # noqa: PLW0108 - the script changes
        scripts.append(calls_again)
        await cluster.send("desk/main", Say("go"))
        await cluster.advance(10)
        assert cluster["stock/main"].notes == ["notice", "1", "2"]
        assert not cluster.dead_letters


async def test_an_error_after_the_commit_of_a_cleanup_makes_a_dead_letter(run):
    async def script(desk, ctx):
        await ctx.step(pay, "card")
        try:
            await ctx.ask("Keep it?")
        except asyncio.CancelledError:
            if not ctx.committed:
                await ctx.commit()
                desk.settings.pop("receipt")
            raise

    async with run(script) as cluster:
        await cluster.cancel("desk/main")
        await cluster.advance(10)
        assert "KeyError" in failure_of(cluster)
        await retry(cluster)
        assert BOOK == ["card"]


async def test_a_workflow_does_not_drop_a_new_field():
    @message("Order")
    @dataclass
    class Old:
        amount: int

    @message("Order")
    @dataclass
    class New:
        amount: int
        currency: str

    @workflow
    async def collect(ctx: WorkflowContext) -> int:
        return (await ctx.receive(Old)).amount

    async with Cluster(hosts=[collect]) as cluster:
        await cluster.client.start(collect, "a")
        await cluster.send("collect/a", New(7, "JPY"))
        await cluster.idle()
        assert "currency would be dropped" in failure_of(cluster)


async def test_an_enum_under_any_is_refused_where_it_is_set(run):
    async def script(desk, ctx):
        with contextlib.suppress(Unsavable):
            desk.settings = {"color": Color.RED}
        with contextlib.suppress(Unsavable):
            desk.paints["untyped"] = Paint("red", [Color.RED])
        with contextlib.suppress(Unsavable):
            desk.model = Model(extra={"color": Color.RED})
        desk.paints["text"] = Paint(Color.RED)

    async with run(script) as cluster:
        desk = cluster["desk/main"]
        assert desk.settings == {}
        assert list(desk.paints) == ["text"]
        assert desk.model is None


@pytest.mark.parametrize("size", [0, 20_000])
async def test_an_enum_that_is_added_in_place_fails_the_commit(run, size):
    async def script(desk, ctx):
        if not ctx.committed:
            desk.settings = dict.fromkeys(map(str, range(size)), "some text")
            await ctx.commit()
        desk.settings["color"] = Color.RED

    async with run(script) as cluster:
        assert "store its .value" in failure_of(cluster)


async def test_unsaved_outside_edits_fail_commands(tmp_path, monkeypatch):
    class Coder(Stock, kind="coder"):
        files = workspace(str(tmp_path / "projects/{name}"))

    async def fail(*_):
        raise OSError("the disk is full")

    async with Participant(Coder("main"), folder=tmp_path / "data") as team:
        await team.call("coder/main", Say("go"))
        (tmp_path / "projects/main/notes.txt").write_text("edited")
        monkeypatch.setattr(WorkspaceService, "_save_outside_edits", fail)
        for command in (["epoch", "trigger"], ["backup", tmp_path / "backup"]):
            line = [sys.executable, "-m", "cleancut", *command, "--dir", tmp_path / "data"]
            result = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, check=False)
            assert "the disk is full" in result.stderr
            assert result.returncode == 1
        line = [sys.executable, "-m", "cleancut", "epoch", "trigger", "--json", "--dir", tmp_path / "data"]
        result = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, check=False)
        assert json.loads(result.stdout)["unsaved_agents"] == ["coder/main"]
        monkeypatch.undo()
        assert await asyncio.to_thread(run_command, ["epoch", "trigger", f"--dir={tmp_path / 'data'}"]) == 0


async def test_edits_count_as_unsaved_if_their_host_does_not_answer_in_time(tmp_path, monkeypatch):
    class Coder(Stock, kind="coder"):
        files = workspace(str(tmp_path / "projects/{name}"))

    async with Participant(Coder("main"), folder=tmp_path / "data") as team:
        await team.call("coder/main", Say("go"))
        (tmp_path / "projects/main/notes.txt").write_text("edited")
        disk_is_ready = asyncio.Event()
        monkeypatch.setattr(WorkspaceService, "_save_outside_edits", lambda *_: disk_is_ready.wait())
        monkeypatch.setattr("coordinator.runtime.participants.outside_edits._ANSWER_SECONDS", 0.1)
        line = [sys.executable, "-m", "cleancut", "epoch", "trigger", "--json", "--dir", tmp_path / "data"]
        result = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, check=False)
        disk_is_ready.set()
    assert json.loads(result.stdout)["unsaved_agents"] == ["coder/main"]


WELCOMED = []


async def welcome(agent: str) -> None:
    WELCOMED.append(agent)


class Job(Agent, kind="job"):
    async def on_start(self, ctx) -> None:
        await ctx.step(welcome, str(self.id))

    @handler
    def on_say(self, ctx, say: Say) -> None:
        if "mail" in say.text:
            ctx.emit("mails", {"to": "ann"})
            ctx.emit("mails", {"to": "bob"})
        if "forget" in say.text:
            ctx.forget()


@workflow
async def mailing(ctx: WorkflowContext) -> None:
    ctx.emit("mails", {"to": "ann"})
    ctx.emit("mails", {"to": "bob"})


@pytest.fixture
async def mails(tmp_path):
    """A service that refuses all outputs until it `is_fixed`, and a program that sends to it."""
    WELCOMED.clear()
    service = SimpleNamespace(is_fixed=False, error=422, refused=set(), accepted=[])

    async def receive(request):
        record = service.accepted.append if service.is_fixed else service.refused.add
        record(request.headers["Idempotency-Key"])
        return web.Response(status=200 if service.is_fixed else service.error)

    def program(sink="mails", **settings):
        sinks = [HttpSink(sink, str(server.make_url("/")))]
        return Participant(hosts=[Job, mailing], sinks=sinks, **({"folder": tmp_path} | settings))

    app = web.Application()
    app.router.add_post("/", receive)
    async with TestServer(app) as server:
        service.program = program
        yield service


@pytest.mark.parametrize(("sender", "durability"), [("agent", "turn"), ("agent", "epoch"), ("workflow", "turn")])
async def test_refused_outputs_outlive_their_sender(mails, tmp_path, sender, durability):
    async with mails.program(durability=durability) as team:
        if sender == "agent":
            await team.call("job/a", Say("mail and forget"))
        else:
            async with Client(folder=tmp_path) as client:
                await (await client.start(mailing, "a")).result()
        await until(lambda: len(team.dead_letters) == 2)
        await team.call("job/b", Say("sync the log"))
        await team.abort()
    async with mails.program(durability=durability) as team:
        await until(lambda: len(team.dead_letters) == 2)
        mails.is_fixed = True
        await team.retry_dead_letters()
        await until(lambda: len(mails.accepted) >= 2)
    assert sorted(mails.accepted) == sorted(mails.refused)
    assert WELCOMED.count("job/a") == int(sender == "agent")


@pytest.mark.parametrize("durability", ["turn", "epoch"])
@pytest.mark.parametrize("then", ["retry", "drop", "forget", "new message"])
async def test_what_becomes_of_a_forgotten_agents_refused_outputs_survives_a_crash(mails, durability, then):
    async with mails.program(durability=durability) as team:
        await team.call("job/a", Say("mail and forget"))
        await until(lambda: len(team.dead_letters) == 2)
    mails.error = 503
    async with mails.program(durability=durability) as team:
        assert len(team.dead_letters) == 2
        if then == "retry":
            await team.retry_dead_letters()
        elif then == "drop":
            await team.drop_dead_letters()
        elif then == "forget":
            await team.forget_agent("job/a")
        else:
            await team.call("job/a", Say("hello"))
        await team.abort()
    mails.is_fixed = True
    async with mails.program(durability=durability) as team:
        assert (await team.retry_dead_letters()).count == (2 if then == "new message" else 0)
        expected = sorted(mails.refused) if then in {"retry", "new message"} else []
        await until(lambda: len(mails.accepted) >= len(expected))
    assert sorted(mails.accepted) == expected
    assert WELCOMED.count("job/a") == (2 if then == "new message" else 1)


async def test_commands_handle_a_forgotten_agents_refused_outputs(mails, tmp_path, capsys):
    async def said(*words):
        await asyncio.to_thread(run_command, [*words, f"--dir={tmp_path}"])
        return " ".join("".join(capsys.readouterr()).split())

    async with mails.program() as team:
        await team.call("job/a", Say("mail and forget"))
        await until(lambda: len(team.dead_letters) == 2)
    assert "job/a" in await said("dead-letters", "list")
    async with mails.program(sink="other") as team:
        letter = team.dead_letters[0].id
        assert "ann" in await said("dead-letters", "show", letter)
        assert "there is no sink 'mails'" in await said("dead-letters", "retry", letter)
        assert len(team.dead_letters) == 2
        async with asyncio.timeout(60):
            while "dead letter" not in await said("status"):
                pass
        assert "agent forget job/a" in await said("agent", "erase", "job/a", "--yes")
        await said("agent", "forget", "job/a", "--yes")
        assert not team.dead_letters


@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_forgotten_agents_output_is_kept_if_it_is_refused_after_a_restart(mails, durability):
    mails.error = 503
    async with mails.program(durability=durability) as team:
        await team.call("job/a", Say("mail and forget"))
        await until(lambda: mails.refused)
        await team.abort()
    mails.error = 422
    for _ in range(2):
        async with mails.program(durability=durability) as team:
            await until(lambda: len(team.dead_letters) == 2)


async def test_an_agent_cannot_forget_its_refused_outputs(mails):
    async with mails.program() as team:
        await team.call("job/a", Say("mail"))
        await until(lambda: len(team.dead_letters) == 2)
        await team.ingest("job/a", Say("forget"))
        await team.wait_idle()
        assert len(team.dead_letters) == 3
        mails.is_fixed = True
        await team.retry_dead_letters()
        await until(lambda: len(mails.accepted) == 2)
        assert not team.dead_letters


@pytest.mark.parametrize("quota", [{"rate": "1/30m"}, {"rate": "600/10m", "burst": "100%"}])
async def test_a_restart_keeps_the_use_of_a_slow_or_bursty_rate(tmp_path, quota):
    @limited(Limit("crm", **quota))
    async def request() -> None:
        pass

    class Caller(Agent, kind="caller"):
        @handler
        async def on_say(self, ctx, say: Say) -> None:
            await ctx.step(request)

    async with Participant(hosts=[Caller], folder=tmp_path) as team:
        await team.call("caller/a", Say("go"))
        await team.abort()
    async with Participant(hosts=[Caller], folder=tmp_path) as team:
        (usage,) = team._open_folder._coordinator._service.ledger.state.limit_usage["crm"].values()
        assert [amount for _, amount in usage.requests] == [1]


class Waiter(Agent, kind="waiter"):
    @handler
    async def on_say(self, ctx, say: Say) -> None:
        await ctx.sleep(1)
        await ctx.wait_task(say.text)


def mistakes_of(cluster):
    alerts = (alert for host in cluster.participants.values() for alert in host._driver.alerts.collect().listed)
    return " ".join(alert.detail for alert in alerts if alert.kind == "program-mistake")


async def test_a_cycle_of_task_waits_across_hosts_raises_an_alert(tmp_path):
    async with Cluster([Waiter("a")], [Waiter("b")], local=str(tmp_path)) as cluster:
        await cluster.send("waiter/a", Say("b"), token="a")
        await cluster.send("waiter/b", Say("a"), token="b")
        await cluster.advance(10)
        assert not mistakes_of(cluster)
        await cluster.advance(600)
        assert "timeout=" in mistakes_of(cluster)
        await cluster.cancel("waiter/a")
        await cluster.task("b").wait(timeout=60)
        assert not mistakes_of(cluster)


@pytest.mark.parametrize("has_input", ["departed", "running"])
async def test_a_restore_warns_that_the_input_of_one_departed_worker_is_overtaken(monkeypatch, has_input):
    async def ask(hub, session, request, seconds):
        log_of = request(1).log_of
        count = int((log_of or "running") == has_input)
        return Mock(Inspected, log_of=log_of, inputs=LaterInputs(count=count))

    hosts = [Mock(id=name, live=name == "running", stands_in="") for name in ("departed", "running")]
    monkeypatch.setattr(later_input, "run_since", lambda *_: hosts)
    service = Mock()
    service.ledger.state = SimpleNamespace(left_out=(), next_incarnation=2)
    service.driver.hub.asks.ask = ask
    plan = await later_input.with_later_input(service, RestorePlan(epoch=1, agents=()), InputExclusion.of({}))
    assert any("keeps its order only" in note for note in plan.notes) == (has_input == "departed")


@pytest.mark.parametrize(
    ("case", "is_refused"),
    [
        ({}, True),
        ({"log": "it cannot be read"}, True),
        ({"hangs": True}, True),
        ({"deferred": True}, False),
        ({"log": LaterInputs()}, False),
        ({"log": LaterInputs(count=1, left_out=1)}, False),
        ({"allow_reordering": True}, False),
        ({"leave_out_all": True, "log": "it cannot be read"}, False),
        ({"last_epoch": 1, "log": "it cannot be read"}, False),
        ({"ended_at": 5, "log": "it cannot be read"}, False),
    ],
)
async def test_a_restore_is_refused_if_its_input_would_come_late(monkeypatch, case, is_refused):
    async def ask(hub, session, request, seconds):
        if case.get("hangs"):
            raise ApiError(504, "timeout", "it has not answered")
        inputs = case.get("log", LaterInputs(count=1))
        return Inspected(session=1, request=1, inputs=inputs)

    ending = {"ended_at": case.get("ended_at", 20), "last_epoch": case.get("last_epoch", 2)}
    hosts = [
        Mock(id=name, live=name == "running", stands_in="", agentless=False, **ending)
        for name in ("departed", "running")
    ]
    monkeypatch.setattr(later_input, "run_since", lambda *_: hosts)
    service = Mock()
    service.ledger.state = SimpleNamespace(left_out=(), next_incarnation=2, epochs={1: Mock(started_at=10)})
    service.driver.defers_restores = case.get("deferred", False)
    service.driver.hub.asks.ask = ask
    choice = InputExclusion.of(case)
    guarded = later_input.guarded_logs(service, 1, choice)
    plan = await later_input.with_later_input(service, RestorePlan(epoch=1, agents=()), choice, guarded)
    assert plan.late_input == (("departed",) if is_refused else ())
    assert bool(plan.problems()) == is_refused


class Painter(Agent, kind="painter"):
    failure = Retry(attempts=1)
    color = value(str, default="")

    @handler
    def on_paint(self, ctx, paint: Paint) -> None:
        self.color = paint.extra

    @handler
    def on_say(self, ctx, say: Say) -> None:
        match say.text:
            case "send":
                ctx.send(ctx.self_id, Paint("wall", Color.RED))
            case "timer":
                ctx.after(0, Paint("wall", Color.RED))
            case _:
                ctx.send(ctx.self_id, Paint(Color.RED, Color.RED.value))


@pytest.mark.parametrize("way", ["send", "timer", "value"])
async def test_an_enum_under_any_is_refused_in_messages(way):
    async with Cluster([Painter("a")]) as cluster:
        await cluster.send("painter/a", Say(way))
        await cluster.advance(10)
        if way != "value":
            assert "store its .value" in failure_of(cluster)
        else:
            assert cluster["painter/a"].color == "red"


async def test_a_workflow_may_take_a_declared_enum():
    @workflow
    async def paint(ctx: WorkflowContext, color: Color) -> str:
        return color.name

    async with Cluster(hosts=[paint]) as cluster:
        assert await (await cluster.client.start(paint, "a", Color.RED)).result() == "RED"
