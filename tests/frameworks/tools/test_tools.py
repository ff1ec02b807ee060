"""A tool's step, without a framework: runs inside it, approvals, and what it changes."""

import asyncio
import logging
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import msgspec
import pydantic
import pytest

from cleancut import Agent, Context, DidNotHappen, Happened, Participant, Say, current, handler, once
from cleancut.adapters import UNKNOWN, ToolRules, in_turn, model_step, tool_step, tool_step_blocking, verdict
from cleancut.adapters.tools import Approval, approval, rules_around, shortened
from cleancut.adapters.values import Changes
from participant.state.warn_once import warn_once


async def until(look):
    async with asyncio.timeout(20):
        while not (found := look()):  # noqa: ASYNC110 - any condition
            await asyncio.sleep(0.005)
    return found


@asynccontextmanager
async def desk(folder, turn):
    """A process with one message, which is the same in each."""

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> object:
            return await turn()

    async with Participant(hosts=[Desk], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", "go", token="m1"))
        yield host, reply
        reply.cancel()


async def in_doubt(host, caplog):
    await until(lambda: any("parked" in message for message in caplog.messages))
    [step] = [effect for effect in await host.effects() if effect.name == "tool research"]
    return step


class Research:
    """A tool that runs an agent, which asks a model, pays, and waits for an approval. There the process ends."""

    def __init__(self, mails_first=False, cut_off=None, blocking=False):
        self.made = []
        self.errors = []
        self.mails = []
        self.before = self.mail if mails_first else self.think
        self.rules = ToolRules(cut_off)
        self.blocking = blocking

    def think(self):
        pass

    def mail(self):
        self.mails.append("x")  # as over a connection that is open, of which Python tells nobody

    async def note(self, what):
        assert what != "paid" or rules_around() is self.rules
        self.made.append(what)
        return what

    async def agent(self):
        await model_step(lambda: self.note("request"))
        await tool_step("pay", "call-2", {}, lambda: self.note("paid"))
        answer = await approval("ship", "call-3", {})
        await model_step(lambda: self.note("last request"))
        return answer.approved

    async def tool(self):
        self.before()
        return await self.agent()

    async def turn(self):
        settings = {"cut_off": self.rules.of("research", self.tool), "rules": self.rules}
        try:
            if self.blocking:
                work = lambda: asyncio.run(self.tool())  # noqa: E731
                return await asyncio.to_thread(tool_step_blocking, "research", "call-1", {}, work, **settings)
            return await tool_step("research", "call-1", {}, self.tool, **settings)
        except Exception as error:
            self.errors.append(error)
            raise

    async def cut(self, folder):
        async with desk(folder, self.turn) as (host, _):
            return (await until(host.questions))[0].token


@pytest.mark.parametrize("blocking", [False, True])
async def test_a_run_inside_a_tool_continues_after_a_restart(tmp_path, blocking):
    tool = Research(blocking=blocking)
    token = await tool.cut(tmp_path / "team")
    async with desk(tmp_path / "team", tool.turn) as (host, reply):
        await until(host.questions)
        await host.answer(token, True)
        assert await reply is True
    assert tool.made == ["request", "paid", "last request"]


@pytest.mark.parametrize(("decision", "mails", "end"), [(Happened("done"), "x", "done"), (DidNotHappen(), "xx", True)])
async def test_a_tool_with_side_effects_outside_its_nested_run_is_in_doubt_after_an_interruption(
    tmp_path, caplog, decision, mails, end
):
    tool = Research(mails_first=True)
    token = await tool.cut(tmp_path / "team")
    async with desk(tmp_path / "team", tool.turn) as (host, reply):
        step = await in_doubt(host, caplog)
        assert "".join(tool.mails) == "x"
        assert "may have acted by itself (`self.before` in line" in caplog.text
        await host.settle(step.token, decision)
        if decision == DidNotHappen():
            await until(host.questions)
            await host.answer(token, True)
        assert await reply == end
    assert "".join(tool.mails) == mails
    assert tool.made.count("paid") == 1
    assert tool.errors == []


async def test_tool_rule_follows_the_code_that_ran_and_not_a_later_deploy(tmp_path, caplog):
    await Research(mails_first=True).cut(tmp_path)
    async with desk(tmp_path, Research().turn) as (host, _):
        await in_doubt(host, caplog)


async def test_side_effect_added_by_a_deploy_happens_once(tmp_path, caplog):
    await Research().cut(tmp_path)
    tool = Research(mails_first=True)
    async with desk(tmp_path, tool.turn):
        await until(lambda: tool.mails)  # the first process's question is listed before the tool runs again
    async with desk(tmp_path, tool.turn) as (host, _):
        await in_doubt(host, caplog)
    assert tool.mails == ["x"]


async def test_an_explicit_rule_applies_to_a_tool_with_a_nested_run(tmp_path, caplog):
    told = Research(cut_off="tell")
    doubted = Research(cut_off={"research": "doubt"})
    await told.cut(tmp_path / "told")
    async with desk(tmp_path / "told", told.turn) as (_, reply):
        assert await reply == f"{UNKNOWN}\nInside it, these calls were made:\npay({{}}): {UNKNOWN}"
    await doubted.cut(tmp_path / "doubted")
    async with desk(tmp_path / "doubted", doubted.turn) as (host, _):
        await in_doubt(host, caplog)


async def test_an_outage_of_the_model_inside_a_tool_is_not_a_failure_of_the_tool(tmp_path):
    made = []

    async def request():
        made.append("request")
        if len(made) == 1:
            raise ConnectionError("down")
        return "answer"

    async def tool():
        return await model_step(request, retry=None)

    async def turn():
        try:
            return await tool_step("research", "call-1", {}, tool, cut_off=ToolRules().of("research", tool))
        except ConnectionError as error:
            raise verdict(error) or error from None

    async with desk(tmp_path, turn) as (_, reply):
        assert await reply == "answer"


async def test_a_tool_with_other_steps_than_a_run_is_in_doubt(tmp_path, caplog):
    calls = []

    async def tool():
        calls.append(await once(asyncio.sleep)(0))
        await current().ask("Go on?")

    async with desk(tmp_path, lambda: tool_step("research", "call-1", {}, tool)) as (host, _):
        await until(host.questions)
    async with desk(tmp_path, lambda: tool_step("research", "call-1", {}, tool)) as (host, _):
        await in_doubt(host, caplog)
    assert len(calls) == 1


async def test_work_that_outlives_its_tool_continues_without_steps(tmp_path):
    ended = asyncio.Event()

    async def later():
        await ended.wait()
        return in_turn() is None and rules_around() is None

    async def turn():
        tasks = []

        async def tool():
            tasks.append(asyncio.create_task(later()))

        await tool_step("start", "call-1", {}, tool)
        ended.set()
        return await tasks[0]

    async with desk(tmp_path, turn) as (_, reply):
        assert await reply is True


def test_a_harmless_tool_is_repeated_unless_a_rule_is_given():
    hints = [{"readOnlyHint": True}, {"idempotentHint": True}, {"readOnlyHint": False}, None]
    assert [ToolRules().of("a", hints=hint) for hint in hints] == ["repeat", "repeat", "doubt", "doubt"]
    given = [None, {"b": "tell"}, {"a": "doubt"}, "tell"]
    assert [ToolRules(rules).of("a", harmless=True) for rules in given] == ["repeat", "repeat", "doubt", "tell"]


async def test_approvals_and_refusals_carry_their_reasons(tmp_path):
    async def turn():
        return await approval("write", "call-1", {"text": "ü" * 99_000}, reason="it is large") == Approval(False, "no")

    async with desk(tmp_path, turn) as (host, reply):
        [asked] = await until(host.questions)
        assert asked.question["reason"] == "it is large"
        assert "characters are left out" in asked.question["arguments"]
        await host.answer(asked.token, {"approved": False, "reason": "no"})
        assert await reply is True


async def test_legacy_answer_without_a_reason_is_accepted(tmp_path):
    async def before():
        with current().lane("call-1"):
            await current().ask({"tool": "pay", "arguments": {"to": "bob", "cents": 5}}, answer=bool)
        await current().ask("Next?")

    async def now():
        decision = await approval("pay", "call-1", {"to": "bob", "cents": 5}, reason="it is much")
        await current().ask("Next?")
        return decision.approved

    async with desk(tmp_path, before) as (host, _):
        await host.answer((await until(host.questions))[0].token, True)
        (question,) = await until(host.questions)
    async with desk(tmp_path, now) as (host, reply):
        await host.client.answer(question.token, True)
        assert await asyncio.wait_for(reply, 20) is True


def test_truncated_text_keeps_its_start_and_end():
    assert shortened("a" * 99 + "z", 8) == "aaaaaa\n[92 characters are left out here]\naz"
    assert shortened("short", 5) == "short"


class Table:
    def __init__(self):
        self.rows = []


@dataclass
class Deps:
    count: int = 0
    tables: dict = field(default_factory=dict)


class WithPrivate(pydantic.BaseModel):
    _seen: int = 0


class Slots(msgspec.Struct):
    count: int = 0


@pytest.mark.parametrize(
    ("make", "change", "named"),
    [
        (Deps, lambda deps: deps.tables.update(t1=Table()), "tables in deps (Deps)"),
        (lambda: {"table": Table()}, lambda deps: deps["table"].rows.append(1), "table in deps (dict)"),
        (lambda: {"lock": threading.Event()}, lambda deps: deps["lock"].set(), "lock in deps (dict)"),
        (WithPrivate, lambda deps: setattr(deps, "_seen", 1), "_seen in deps (WithPrivate)"),
        (threading.Lock, lambda deps: deps.acquire(), "deps (lock)"),
        (lambda: (1, []), lambda deps: deps[1].append(1), "deps (tuple)"),
        (lambda: (1, "ann"), len, None),
        (Deps, lambda deps: setattr(deps, "count", 1), None),
        (Slots, lambda deps: setattr(deps, "count", 1), None),
        (lambda: {"gone": 1}, lambda deps: deps.clear(), None),
        (dict, lambda deps: deps.update({7: "x"}), "a non-string key in deps (dict)"),
        (list, lambda deps: deps.append(1), "deps (list)"),
    ],
)
def test_change_is_saved_or_reported(caplog, make, change, named):
    warn_once.cache_clear()
    changed = make()
    other = make()
    watch = Changes(changed, "deps")
    change(changed)
    with caplog.at_level(logging.WARNING):
        Changes.apply(watch.found(), other)
        watch.found()
    assert [line.split(". ")[0] for line in caplog.messages] == ([f"Cannot save {named}"] if named else [])
    if not named:
        assert other.count == changed.count if make is Deps else other == changed
