"""Runs the scenarios of an exact replay in ``exact_scenarios``, with records from a log, an epoch or the ledger.

A scenario starts with ``== FORM: title``, where the form is ``agent``, ``workflow``, ``both`` or ``plain``. Each
line is a command. After ``->`` it has what the turn then does: its actions, ``held``, ``parked`` or ``ends``.
Without an arrow, it must do nothing.

    start CODE     CODE is a list of expressions of `vocabulary`, with semicolons between them. Nested code has ``&``
    old CODE       the same, but an earlier release runs it until the next crash
    deploy CODE    a crash, and new code
    setting CODE   a crash, and other behaviour under the same code version, as after a changed environment variable
    restart        a crash
    restore        an epoch, a crash, and a restore of that epoch
    rollback       a crash, a restore of the newest epoch, and the first code
    revert         a crash, and the first code
    rates down|up  whether `look_up` fails from now on
    says TEXT      the reason of the hold contains this
    advance TIME, send MESSAGE, answer, cancel
"""

import asyncio
import contextlib
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from cleancut import Agent, Backoff, Context, NotDone, Rejected, Retry, Say, WorkflowContext, handler, workflow
from cleancut.testing import Cluster
from participant.runtime.execution.replay import records
from tests.support.old_turns import as_earlier_release
from tests.support.waiting import until

world = SimpleNamespace()
HOURLY = Retry(attempts=99, backoff=Backoff(first=3600, maximum=3600))


@dataclass
class Signed:
    by: str = ""


@dataclass
class Notice:
    what: str
    text: str = ""


async def act(what: str, *details: object, token: str) -> None:
    if token not in world.tokens:
        world.tokens.add(token)
        world.done.append(what)


async def refuse(account: str, token: str) -> None:
    if account == "wrong":
        raise NotDone("no such account")
    await act(account, token=token)


async def look_up() -> None:
    if world.is_down:
        raise ConnectionError("the rates are unavailable")


async def hang(token: str) -> None:
    world.is_hanging = True
    await asyncio.Event().wait()


class Desk(Agent, kind="desk"):
    @handler
    async def on_notice(self, ctx: Context, notice: Notice) -> None:
        await ctx.step(act, notice.what, idempotent=True)


def vocabulary(ctx):
    def plain(function):
        async def call(*arguments, **options):
            function(*arguments, **options)

        return call

    async def within(hours, code):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(hours * 3600):
                await run_code(ctx, code)

    async def reject():
        raise Rejected("no")

    async def fail_once():
        if ctx.attempt == 1:
            raise ConnectionError("the network is down")

    async def patched(new="", old=""):
        await run_code(ctx, new if ctx.patched("edit") else old)

    async def on_attempt(number, code):
        await run_code(ctx, code if ctx.attempt == number else "")

    async def committed(code):
        if not ctx.committed:
            await run_code(ctx, code)
            await ctx.commit()

    async def with_cleanup(code, cleanup):
        try:
            await run_code(ctx, code)
        finally:
            if ctx.cancelled:
                await run_code(ctx, cleanup)
                ctx.write_off()

    async def start_child(*, cancel=False):
        child = await ctx.start(errand, "1")
        if cancel:
            child.cancel()

    async def do_bound(what):
        async def settle(token: str) -> None:
            await act(what, token=token)

        await ctx.step(settle)

    async def or_else(code, fallback):
        try:
            await run_code(ctx, code)
        except NotDone:
            await run_code(ctx, fallback)

    def send(what, text="", **options):
        ctx.send("desk/1", Notice(what, text), **options)

    blocks = (within, patched, on_attempt, committed, with_cleanup, or_else)
    return {
        **{function.__name__: function for function in (Signed, reject, fail_once, start_child, do_bound, *blocks)},
        "do": lambda what, *details, **options: ctx.step(act, what, *details, name=what, idempotent=True, **options),
        "repeat": lambda what: ctx.step(act, what, name=what, repeatable=True),
        "do_as": lambda name, what: ctx.step(act, what, name=name, idempotent=True),
        "pay_to": lambda account: ctx.step(refuse, account, idempotent=True),
        "hang": lambda: ctx.step(hang, idempotent=True),
        "read": lambda value=1, **options: ctx.step(str, value, repeatable=True, **options),
        "rates": lambda name: ctx.step(look_up, name=name, repeatable=True),
        "call": lambda what, text="": ctx.call("desk/1", Notice(what, text)),
        "ask": ctx.ask,
        "sleep": ctx.sleep,
        "receive": lambda **options: ctx.receive(Signed, **options),
        "signed_by": lambda name: ctx.receive(Signed, where=lambda signed: signed.by == name),
        "send": plain(send),
        "now": plain(ctx.now),
        "uuid": plain(ctx.uuid),
        "draw": plain(ctx.random.random),
        "together": lambda *branches: asyncio.gather(*(run_code(ctx, branch) for branch in branches)),
    }


async def run_code(ctx, code):
    for expression in filter(None, code.split("; ")):
        await eval(expression.replace(" & ", "; "), vocabulary(ctx))


class Clerk(Agent, kind="clerk"):
    failure = HOURLY

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await run_code(ctx, world.code)


class Plain(Agent, kind="plain"):
    """Without code, it stands for a handler that a deploy has made synchronous."""

    @handler
    def on_say(self, ctx: Context, say: Say):
        return run_code(ctx, world.code) if world.code else None


@workflow(kind="job", failure=HOURLY)
async def job(ctx: WorkflowContext) -> None:
    await run_code(ctx, world.code)


@workflow(kind="errand")
async def errand(ctx: WorkflowContext) -> None:
    await ctx.receive(Signed)


def read_scenarios():
    for path in sorted(Path(__file__).with_name("exact_scenarios").glob("*.txt")):
        for text in path.read_text().split("\n== ")[1:]:
            title, *lines = (line for line in text.splitlines() if line and not line.startswith("#"))
            forms, _, title = title.partition(": ")
            for form in ("agent", "workflow") if forms == "both" else (forms,):
                yield pytest.param(form, lines, id=f"{form}: {title}")


@pytest.mark.parametrize(("form", "lines"), list(read_scenarios()))
async def test_each_edit_continues_or_is_held(tmp_path, monkeypatch, form, lines):
    await play_scenario(tmp_path, monkeypatch, form, lines, "log")


@pytest.mark.thorough
@pytest.mark.parametrize("source", ["epoch", "ledger"])
@pytest.mark.parametrize(("form", "lines"), list(read_scenarios()))
async def test_each_edit_has_the_same_outcome_after_a_rollback(tmp_path, monkeypatch, form, lines, source):
    await play_scenario(tmp_path, monkeypatch, form, lines, source)


async def test_a_setting_is_noticed_after_a_commit_that_a_rollback_repeats(tmp_path, monkeypatch):
    lines = [
        """start committed('do("order")'); sleep("5d"); do("pay") -> order""",
        "restart",
        """setting committed('do("order")'); sleep("1d"); do("pay") -> held""",
        "revert",
        "advance 5d -> pay ends",
    ]
    await play_scenario(tmp_path, monkeypatch, "agent", lines, "ledger")


async def test_the_path_of_a_restart_does_not_bind_a_handler_that_repeats_its_commit(tmp_path, monkeypatch):
    lines = [
        """start committed('do("order")'); sleep("5d"); do("pay") -> order""",
        """setting committed('do("order")'); sleep("1d"); do("pay")""",
        "rollback",
        "advance 5d -> pay ends",
    ]
    await play_scenario(tmp_path, monkeypatch, "agent", lines, "log")


PASTS = {
    "closures": ('do_bound("a"); do_bound("b")', "a b"),
    "call": ('call("a"); do("b")', "a b"),
    "caught error": ("""or_else('pay_to("wrong")', 'do("a")'); do("b")""", "a b"),
    "tasks": ("""together('do_bound("a")', 'read(name="stock") & do("b")')""", "a b"),
}
HARMLESS_EDITS = {
    "added": 'read(name="prices"); read(name="rates")',
    "removed": "",
    "replaced": 'read(name="prices")',
}


@pytest.mark.parametrize("source", ["log", "epoch", "ledger"])
@pytest.mark.parametrize("form", ["agent", "workflow"])
@pytest.mark.parametrize("edit", HARMLESS_EDITS)
@pytest.mark.parametrize("past", PASTS)
async def test_hold_lasts_although_its_run_has_passed_a_harmless_edit(tmp_path, monkeypatch, past, edit, form, source):
    code, actions = PASTS[past]
    lines = [
        f'start read(name="rates"); {code}; sleep("5d"); do("last") -> {actions}',
        f'deploy {HARMLESS_EDITS[edit]}; {code}; sleep("1d"); do("last") -> held',
        "restart -> held",
        "restart -> held",
        "revert",
        "advance 5d -> last ends",
    ]
    await play_scenario(tmp_path, monkeypatch, form, lines, source)


async def play_scenario(tmp_path, monkeypatch, form, lines, source):
    vars(world).update(code="", version=1, done=[], tokens=set(), is_hanging=False, is_down=False)
    # A real deploy starts a new process, which computes its code version again.
    monkeypatch.setattr(records, "code_version", lambda *_: world.version)
    agent = {"workflow": "job/1", "agent": "clerk/1", "plain": "plain/1"}[form]
    codes = []
    old_release = contextlib.ExitStack()
    settings = {"durability": "turn" if source == "log" else "epoch", "idle_after": None}
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(old_release)
        hosts = [job, errand, Clerk, Plain, Desk]
        cluster = await stack.enter_async_context(Cluster(hosts=hosts, local=str(tmp_path), **settings))

        def load(code, *, is_edit=True):
            codes.append(code)
            world.code = code
            world.version = codes.index(code) + 1 if is_edit else world.version

        async def deploy(code, source=source, **how):
            epoch = await cluster.epoch() if source == "epoch" else None
            await cluster.crash(cluster.participant_of(agent).id)
            old_release.close()
            load(code, **how)
            world.is_hanging = False
            await (cluster.resume() if source == "log" else cluster.restore(epoch))

        def host():
            return cluster.participant_of(agent)._running().roster.get(agent)

        def state():
            if cluster.participant_of(agent).parked:
                return ["parked"]
            return ["held"] if host().hold_reason else [] if any(host().unhandled()) else ["ends"]

        await cluster.epoch()
        for line in lines:
            command, _, expected = line.partition("->")
            verb, _, argument = command.strip().partition(" ")
            world.done = []
            match verb:
                case "start" | "old":
                    if verb == "old":
                        old_release.enter_context(as_earlier_release())
                    load(argument)
                    start = cluster.client.start(job, "1") if form == "workflow" else cluster.send(agent, Say("go"))
                    await start
                case "deploy" | "setting":
                    await deploy(argument, is_edit=verb == "deploy")
                case "restart":
                    await deploy(codes[-1], is_edit=False)
                case "restore":
                    await deploy(codes[-1], source="epoch", is_edit=False)
                case "rollback":
                    await deploy(codes[0], source="ledger")
                case "revert":
                    await deploy(codes[0])
                case "rates":
                    world.is_down = argument == "down"
                    continue
                case "says":
                    assert argument in host().hold_reason
                    continue
                case "advance":
                    await cluster.advance(argument)
                case "send":
                    await cluster.client.ingest(agent, eval(argument))
                case "answer":
                    await cluster.answer(cluster.questions()[-1].token, "yes")
                case _:
                    assert verb == "cancel"
                    await cluster.cancel(agent)
            if "hang()" in world.code:
                await until(lambda: world.is_hanging or (host() and state()))
            else:
                await cluster.idle()
            assert world.done + state() == expected.split(), line
            assert not cluster.dead_letters
