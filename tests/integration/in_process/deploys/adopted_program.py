"""A program that runs on release 0.8.0 and on this version. Each of its turns acts, and then waits for an approval.

Usage: ``adopted_program.py PHASE SETTINGS CASE...``. The phase ``begin`` starts the cases, ``replay`` only replays
them, and ``finish`` approves them. Each phase prints why any case has stopped. The first ends with a crash.
"""

import asyncio
import json
import os
import random
import secrets
import sys
import uuid
from contextlib import suppress
from dataclasses import dataclass
from email.message import EmailMessage
from pathlib import Path

import httpx

from cleancut import (
    Agent,
    Context,
    Participant,
    Rejected,
    Say,
    WorkflowContext,
    handler,
    once,
    record_model_calls,
    value,
    workflow,
)

PAYEE = "ann"
PAUSE = 0.01
FEATURES = 1
YEAR = 365 * 86400
waiting = set()
"""The cases that have come to their approval in this process."""


def note(ctx, what):
    note_as(ctx.self_id.partition("/")[0], what)


def note_as(kind, what):
    with Path("world.txt").open("a") as world:
        print(kind, what, file=world)


async def pay(kind: str, payee: str) -> None:
    note_as(kind, payee)


async def approve_and_ship(ctx):
    assert FEATURES
    waiting.add(ctx.self_id.partition("/")[0])
    await ctx.ask("Ship it?")
    await ctx.step(pay, ctx.self_id.partition("/")[0], "shipped")


def mail_to(payee, subject="Your order"):
    mail = EmailMessage()
    mail["To"] = payee
    mail["Subject"] = subject
    return mail


async def send_mail(ctx, mail):
    async def deliver() -> None:
        note(ctx, mail["To"])

    await ctx.step(deliver)


async def charge_with_trace(ctx, payee):
    trace = str(uuid.uuid4())

    async def charge() -> None:
        note(ctx, trace and payee)

    await ctx.step(charge)


@workflow
async def plain(ctx: WorkflowContext) -> None:
    await ctx.step(pay, "plain", PAYEE)
    await approve_and_ship(ctx)


@workflow
async def mail(ctx: WorkflowContext) -> None:
    await send_mail(ctx, mail_to(PAYEE))
    await approve_and_ship(ctx)


@workflow
async def mail_with_nonce(ctx: WorkflowContext) -> None:
    await send_mail(ctx, mail_to(PAYEE, secrets.token_hex()))
    await approve_and_ship(ctx)


@workflow
async def trace_id(ctx: WorkflowContext) -> None:
    await charge_with_trace(ctx, PAYEE)
    await approve_and_ship(ctx)


@workflow
async def rotated_key(ctx: WorkflowContext) -> None:
    key = secrets.token_hex()
    payee = PAYEE

    async def charge(amount: int) -> None:
        note(ctx, key and amount and payee)

    await ctx.step(charge, 17)
    await approve_and_ship(ctx)


@dataclass
class Notice:
    kind: str
    payee: str
    code: str = ""


class Inbox(Agent, kind="inbox"):
    @handler
    async def on_notice(self, ctx: Context, notice: Notice) -> str:
        await ctx.step(pay, notice.kind, notice.payee)
        return notice.payee

    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        pass


@workflow
async def send(ctx: WorkflowContext) -> None:
    ctx.send("inbox/send", Notice("send", PAYEE))
    await approve_and_ship(ctx)


@workflow
async def random_send(ctx: WorkflowContext) -> None:
    ctx.send("inbox/random", Notice("random_send", "ann", secrets.token_hex()))
    await approve_and_ship(ctx)


@workflow
async def call(ctx: WorkflowContext) -> None:
    await ctx.call("inbox/call", Notice("call", PAYEE))
    await approve_and_ship(ctx)


@workflow
async def payment(ctx: WorkflowContext, payee: str) -> None:
    await ctx.step(pay, "child", payee)


@workflow
async def child(ctx: WorkflowContext) -> None:
    await ctx.call_workflow(payment, "1", PAYEE)
    await approve_and_ship(ctx)


@workflow
async def sleep(ctx: WorkflowContext) -> None:
    await ctx.step(pay, "sleep", "ann")
    await ctx.sleep(PAUSE)
    await approve_and_ship(ctx)


@workflow
async def random_waits(ctx: WorkflowContext) -> None:
    await ctx.step(pay, "random_waits", "ann")
    await ctx.sleep(random.uniform(0.01, 0.02))
    async with asyncio.timeout(random.uniform(YEAR, 2 * YEAR)):
        await approve_and_ship(ctx)


class MailingAgent(Agent, kind="agent_mail"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await send_mail(ctx, mail_to(PAYEE))
        await approve_and_ship(ctx)


class SleepingAgent(Agent, kind="agent_random_sleep"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await charge_with_trace(ctx, "ann")
        await ctx.sleep(random.uniform(0.01, 0.02))
        await approve_and_ship(ctx)


class NestingAgent(Agent, kind="nested"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async def order() -> None:
            await send_mail(ctx, mail_to(PAYEE))
            await approve_and_ship(ctx)

        await ctx.step(order, idempotent=True)


def make_tool(account):
    @once
    async def transfer(amount: int) -> None:
        note_as("once", account)

    return transfer


TOOLS = [make_tool(PAYEE)]
"""A tool in a variable of its own would be known by that name, and not by its closure."""


class ToolAgent(Agent, kind="once"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        assert PAYEE  # the code version does not cover the closure of a tool
        await TOOLS[0](17)
        await approve_and_ship(ctx)


class CommittingAgent(Agent, kind="commit"):
    """It restarts from its top, and reaches the committed mail again."""

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await send_mail(ctx, mail_to("ann"))
        await ctx.commit()
        await approve_and_ship(ctx)


class LoopingAgent(Agent, kind="loop"):
    """Its state has the position of the loop, and it never reads ``ctx.committed``."""

    rounds = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        while self.rounds < 2:
            await (approve_and_ship(ctx) if self.rounds else ctx.step(pay, "loop", "ann"))
            self.rounds += 1
            await ctx.commit()


class CachingAgent(Agent, kind="attribute"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        self.last_text = say.text
        await ctx.step(pay, "attribute", "ann")
        await approve_and_ship(ctx)


class InstalmentAgent(Agent, kind="instalments"):
    """Its loop makes equal payments, and it never reads ``ctx.committed``."""

    rounds = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        while self.rounds < 3:
            if self.rounds == 1:
                await approve_and_ship(ctx)
            await ctx.step(pay, "instalments", "ann")
            self.rounds += 1
            await ctx.commit()


class CountingAgent(Agent, kind="change_in_step"):
    count = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async def count() -> None:
            self.count += 1

        await ctx.step(pay, "change_in_step", "ann")
        await approve_and_ship(ctx)
        await ctx.step(count)


class RejectingAgent(Agent, kind="rejection"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(pay, "rejection", "ann")
        await approve_and_ship(ctx)
        ctx.send("inbox/rejection", Notice("rejection", "dropped"))
        raise Rejected("sold out")


async def look_up(kind: str) -> None:
    note_as(kind, "looked-up")
    raise ConnectionError("the rates are unavailable")


async def pay_without_rates(ctx):
    kind = ctx.self_id.partition("/")[0]
    try:
        await ctx.step(look_up, kind)
    except ConnectionError:
        await ctx.step(pay, kind, "ann")
    await approve_and_ship(ctx)


@workflow
async def caught(ctx: WorkflowContext) -> None:
    await pay_without_rates(ctx)


class CatchingAgent(Agent, kind="agent_caught"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await pay_without_rates(ctx)


async def read_price() -> int:
    return 5


class QuotingAgent(Agent, kind="quote"):
    """Its turn ends at once, so only the effect ledger tells of its steps."""

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(read_price, idempotent=True)
        with suppress(ConnectionError):
            await ctx.step(look_up, "quote")


class PricingAgent(Agent, kind="price"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(read_price, idempotent=True)
        await ctx.step(pay, "price", "ann")
        await ctx.call("quote/1", say)
        await approve_and_ship(ctx)


class CallingAgent(Agent, kind="agent_call"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.call("inbox/agent_call", Notice("agent_call", PAYEE))
        self.last_text = say.text
        await approve_and_ship(ctx)


@workflow
async def mails_at_once(ctx: WorkflowContext) -> None:
    payees = random.sample(["ann", "bob", "cy"], k=3)
    await asyncio.gather(*(send_mail(ctx, mail_to(payee)) for payee in payees))
    await approve_and_ship(ctx)


class DraftingAgent(Agent, kind="model"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ask_model(f"Write to the customer. It is {ctx.now()}.")
        await approve_and_ship(ctx)


class TracingAgent(Agent, kind="model_trace"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ask_model(f"Write to the customer. Trace: {uuid.uuid4()}")
        await approve_and_ship(ctx)


class OrderAgent(Agent, kind="model_order"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ask_model(f"Write about order {os.environ['ORDER']}.")
        await approve_and_ship(ctx)


async def ask_model(text):
    body = {"model": "any", "messages": [{"role": "user", "content": text}]}
    async with httpx.AsyncClient(timeout=60, trust_env=False) as client:
        await client.post(f"{os.environ['MODEL_URL']}/v1/chat/completions", json=body)


record_model_calls()
WORKFLOWS = [plain, mail, mail_with_nonce, trace_id, rotated_key, send, random_send, call, child, sleep, random_waits]
WORKFLOWS += [caught, mails_at_once]
AGENTS = [MailingAgent, SleepingAgent, NestingAgent, ToolAgent, CommittingAgent, LoopingAgent, CachingAgent]
AGENTS += [InstalmentAgent, CountingAgent, RejectingAgent, CatchingAgent, CallingAgent, QuotingAgent, PricingAgent]
HOSTS = [*WORKFLOWS, *AGENTS, DraftingAgent, TracingAgent, OrderAgent, payment, Inbox]


async def stops_of(participant):
    """Return the reasons of the cases that have stopped."""
    turns = [*await participant.client.blocked_turns(), *participant.parked]
    reasons = {turn.agent: turn.reason for turn in turns}
    letters = (letter for letter in participant.dead_letters if "sold out" not in letter.reason)
    reasons |= {letter.message.target: letter.reason for letter in letters}
    return {str(agent).partition("/")[0]: reason for agent, reason in reasons.items()}


async def main(phase, settings, cases):
    workflows = {each.kind: each for each in WORKFLOWS}
    async with asyncio.timeout(120), Participant(hosts=HOSTS, folder="data", **settings) as participant:
        team = participant.client
        for case in cases if phase == "begin" else ():
            await (team.start(workflows[case], "1") if case in workflows else team.ingest(f"{case}/1", Say("go")))
        while True:
            await asyncio.sleep(0.05)
            stopped = await stops_of(participant)
            questions = {question.agent.partition("/")[0]: question for question in await team.questions()}
            if (waiting & questions.keys()) | stopped.keys() >= set(cases):
                break
        if phase == "finish" and not stopped:
            for question in questions.values():
                await team.answer(question.token, "yes")
            await participant.wait_idle()
            stopped = await stops_of(participant)
        # These replies are durable, and so is all that the log has before them.
        for inbox in ("send", "random"):
            await team.call(f"inbox/{inbox}", Say("sync"))
        print(json.dumps(stopped), flush=True)
        if phase == "begin" or stopped:
            os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], json.loads(sys.argv[2]), sys.argv[3:]))
