"""Runs the scenarios of edited waits in ``wait_scenarios``, with records from a log, an epoch or the ledger.

A script would hold nearly all of these edits. They are judged as here when a turn is adopted, so no turn has one.

A scenario starts with ``== title``. Each line is a command. After ``->`` it has what the workflow then does: the names
of its actions, ``held``, ``parked`` or ``ends``. Without an arrow, it must do nothing.

    start CODE     CODE is a list of expressions of `vocabulary`, with semicolons between them
    legacy CODE    the same, but without a description of each wait, as in the data of release 0.6.0
    deploy CODE    a crash, and new code
    race CODE      like deploy, and the open question is answered just before the new code can withdraw it
    stall CODE     like race, but the code gets no further until the next crash
    restart        a crash
    revert         a crash, and the first code
    advance TIME, send MESSAGE, answer, cancel
"""

import asyncio
import contextlib
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.msgpack import encode

from cleancut import Agent, Backoff, Context, DeadLetter, Rejected, Retry, Say, WorkflowContext, handler, workflow
from cleancut.testing import Cluster
from participant.effects.entries import State
from participant.legacy.edits.edited_waits import EditedWaits
from participant.runtime.execution.replay import records
from participant.runtime.execution.steps.questions import Questions
from participant.workflows.messages import RUNNING, Describe
from tests.support.old_turns import without_scripts

world = SimpleNamespace(code="", version=1, done=[])
DAILY = Retry(attempts=99, backoff=Backoff(first=86_400, maximum=86_400))


@pytest.fixture(autouse=True)
def _tolerant_rules():
    with without_scripts():
        yield


@dataclass
class Signed:
    by: str = ""


@dataclass
class Paid:
    pass


async def act(what: str, token: str) -> None:
    world.done.append(what)


async def look_up() -> None:
    world.done.append("look-up")


async def act_after_deploy(what: str, token: str) -> None:
    if world.version == 1:
        raise ConnectionError("the service is down")
    world.done.append(what)


class Desk(Agent, kind="desk"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(act, say.text, idempotent=True)

    @handler
    async def on_paid(self, ctx: Context, paid: Paid) -> None:
        await ctx.sleep("1d")


@workflow(kind="signing")
async def signing(ctx: WorkflowContext) -> None:
    try:
        await ctx.sleep("90d")
    finally:
        if ctx.cancelled:
            await ctx.step(act, "child-cancelled", idempotent=True)


def vocabulary(ctx):
    async def chase_child(*timeouts):
        child = await ctx.start(signing, "1")
        for timeout in timeouts:
            with contextlib.suppress(TimeoutError):
                await child.result(timeout)
                return
            await ctx.step(act, "remind", idempotent=True)
        await child.cancel()

    async def within(hours, *waits):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(hours * 3600):
                await run_code(ctx, "; ".join(waits))

    async def send(what):
        ctx.send("desk/1", Say(what))

    async def reject():
        raise Rejected("too late")

    async def unless_patched(code):
        if not ctx.patched("edit"):
            await run_code(ctx, code)

    async def if_patched(name, code):
        if ctx.patched(name):
            await run_code(ctx, code)

    return {
        **{part.__name__: part for part in (Signed, Paid, within, send, reject, if_patched, unless_patched)},
        "chase_child": chase_child,
        "sleep": ctx.sleep,
        "receive": ctx.receive,
        "ask": ctx.ask,
        "signed_by": lambda name: ctx.receive(Signed, where=lambda signed: signed.by == name),
        "do": lambda what, **options: ctx.step(act, what, name=what, idempotent=True, **options),
        "failing": lambda what: ctx.step(act_after_deploy, what, name=what, idempotent=True, retry=DAILY),
        "look_up": lambda: ctx.step(look_up, repeatable=True),
        "read": lambda: ctx.step(str, 1, repeatable=True),
        "call": lambda what: ctx.call("desk/1", Say(what)),
        "call_for_a_day": lambda: ctx.call("desk/2", Paid(), timeout=None),
        "together": lambda *branches: asyncio.gather(*(run_code(ctx, "; ".join(branch)) for branch in branches)),
    }


async def run_code(ctx, code):
    for expression in code.split("; "):
        await eval(expression, vocabulary(ctx))


@workflow(kind="job", failure=DeadLetter())
async def job(ctx: WorkflowContext) -> None:
    try:
        await run_code(ctx, world.code)
    finally:
        if ctx.cancelled:
            await ctx.step(act, "cleanup", idempotent=True)


def read_scenarios():
    for path in sorted(Path(__file__).with_name("wait_scenarios").glob("*.txt")):
        for text in path.read_text().split("\n== ")[1:]:
            title, *lines = (line for line in text.splitlines() if line and not line.startswith("#"))
            yield pytest.param(lines, id=f"{path.stem}: {title}")


def answer_during_replay(monkeypatch, *, stalls):
    """Put an answer into the effect ledger after the next run has loaded its records, as another host could."""
    answer_of = Questions._answer_of

    async def answer_first(questions, host, context, calls, call, token):
        monkeypatch.setattr(Questions, "_answer_of", answer_of)
        ledger = questions._ledger
        await ledger.ask(lambda: ledger.backend.end(token, ledger.fence(), b"", State.DONE, result=encode("yes")))
        if stalls:
            calls.waiting += 1  # so that the cluster counts as idle
            questions._runner.update_waiting(context, calls)
            await asyncio.Event().wait()
        return await answer_of(questions, host, context, calls, call, token)

    monkeypatch.setattr(Questions, "_answer_of", answer_first)


async def state_of(cluster):
    participant = cluster.participant_of("job/1")
    host = participant._running().roster.get("job/1")
    if participant.parked:
        return ["parked"]
    if host is not None and host.hold_reason:
        return ["held"]
    outcome = await cluster.client.call("job/1", Describe())
    return [] if outcome.state == RUNNING else ["ends"]


@pytest.mark.parametrize("lines", list(read_scenarios()))
async def test_each_edit_continues_or_is_held(tmp_path, monkeypatch, lines):
    await play_scenario(tmp_path, monkeypatch, lines, "log")


@pytest.mark.thorough
@pytest.mark.parametrize("source", ["epoch", "ledger"])
@pytest.mark.parametrize("lines", list(read_scenarios()))
async def test_each_edit_has_the_same_outcome_after_a_rollback(tmp_path, monkeypatch, lines, source):
    await play_scenario(tmp_path, monkeypatch, lines, source)


async def play_scenario(tmp_path, monkeypatch, lines, source):
    # A real deploy starts a new process, which computes its code version again.
    monkeypatch.setattr(records, "code_version", lambda *_: world.version)
    write_record = EditedWaits._write
    codes = []
    durability = "turn" if source == "log" else "epoch"
    async with Cluster(hosts=[job, signing, Desk], local=str(tmp_path), durability=durability) as cluster:

        def load(code):
            codes.append(code)
            world.code = code
            world.version = codes.index(code) + 1

        async def deploy(code):
            epoch = await cluster.epoch() if source == "epoch" else None
            await cluster.crash(cluster.participant_of("job/1").id)
            load(code)
            monkeypatch.setattr(EditedWaits, "_write", write_record)
            await (cluster.resume() if durability == "turn" else cluster.restore(epoch))
            await cluster.idle()
            # A sleeping workflow meets the new code only when something wakes it.
            await cluster.client.ingest("job/1", Say("wake up"))

        await cluster.epoch()
        for line in lines:
            command, _, expected = line.partition("->")
            verb, _, argument = command.strip().partition(" ")
            world.done = []
            match verb:
                case "start" | "legacy":
                    if verb == "legacy":
                        monkeypatch.setattr(EditedWaits, "_write", lambda *_: None)
                    load(argument)
                    run = await cluster.client.start(job, "1")
                case "deploy":
                    await deploy(argument)
                case "race" | "stall":
                    answer_during_replay(monkeypatch, stalls=verb == "stall")
                    await deploy(argument)
                case "restart":
                    await deploy(codes[-1])
                case "revert":
                    await deploy(codes[0])
                case "advance":
                    await cluster.advance(argument)
                case "send":
                    await cluster.client.ingest("job/1", eval(argument))
                case "answer":
                    await cluster.answer(cluster.questions()[-1].token, "yes")
                case _:
                    assert verb == "cancel"
                    await run.cancel()
            await cluster.idle()
            assert world.done + await state_of(cluster) == expected.split(), line
            assert not cluster.dead_letters
