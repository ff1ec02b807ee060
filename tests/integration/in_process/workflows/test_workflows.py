"""Workflows in the test cluster: messages during a turn, replay, deploys, children, schedules and expiry."""

import asyncio
import contextlib
import json
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

import aiohttp
import pytest

from cleancut import (
    Agent,
    CallCancelled,
    CallFailed,
    Context,
    DeadLetter,
    Limit,
    Participant,
    Refused,
    Rejected,
    WorkflowContext,
    handler,
    limited,
    value,
    workflow,
)
from cleancut.sinks import MemorySink
from cleancut.streams import MemorySource
from cleancut.testing import Cluster
from participant.runtime.execution.replay import records
from protocol.keys import ClusterKeys, read_secret

PAID = []


@dataclass
class Invoice:
    cents: int


@dataclass
class Approval:
    by: str


@dataclass
class UrgentApproval(Approval):
    pass


@dataclass
class Notice:
    text: str


async def pay(cents):
    PAID.append(cents)
    return f"paid {cents}"


class Mailer(Agent, kind="mailer"):
    sent = value(list[str], default=[])

    @handler
    def on_notice(self, ctx: Context, notice: Notice) -> None:
        self.sent.append(notice.text)


class Code:
    """The deployed body of `settle`."""

    body = None


@workflow(failure=DeadLetter())
async def settle(ctx: WorkflowContext, invoice: Invoice):
    return await Code.body(ctx)


@workflow(failure=DeadLetter())
async def add(ctx: WorkflowContext, left: int, right: int = 10) -> Invoice:
    ctx.set_status("adding")
    await ctx.sleep("1h")
    if left < 0:
        raise Rejected("negative")
    return Invoice(left + right)


def notify(ctx, text):
    ctx.send(Mailer.on_notice, "main", Notice(text))


async def approve_and_pay(ctx):
    notify(ctx, "please approve")
    ctx.set_status("waiting")
    approval = await ctx.receive(Approval, timeout="3d")
    if approval is None:
        return "expired"
    ctx.set_status("paying")
    return f"{await ctx.step(pay, 5)} for {approval.by}"


class Office:
    def __init__(self, cluster, durability):
        self.cluster = cluster
        self.team = cluster.client
        self._durability = durability

    @property
    def notices(self):
        return self.cluster["mailer/main"].sent

    @property
    def dead_letters(self):
        return [letter.reason for letter in self.cluster.dead_letters]

    async def start(self):
        run = await self.team.start(settle, "7", Invoice(5))
        await self.cluster.idle()
        return run

    async def send(self, *messages, **options):
        for message in messages:
            await self.team.ingest("settle/7", message, **options)
        await self.cluster.idle()

    async def deploy(self, body):
        await self.cluster.crash(self.cluster.participant_of("settle/7").id)
        Code.body = body
        await (self.cluster.resume() if self._durability == "turn" else self.cluster.restore())
        await self.cluster.idle()

    async def holds(self):
        return [turn.reason for turn in await self.team.blocked_turns(cause="held")]

    async def deploy_and_accept(self, body):
        """Deploy an edit that holds the workflow, and accept it as an operator."""
        await self.deploy(body)
        await self.accept_code()

    async def accept_code(self):
        (turn,) = await self.team.blocked_turns(cause="held")
        await self.team.accept_code(turn)
        await self.cluster.idle()


@pytest.fixture
def office_with(tmp_path, monkeypatch):
    PAID.clear()
    # A real deploy starts a new process, which computes its code version again.
    monkeypatch.setattr(records, "code_version", lambda *_: id(Code.body))

    @contextlib.asynccontextmanager
    async def start(body, durability="turn", **settings):
        Code.body = body
        settings |= {"local": str(tmp_path), "durability": durability}
        async with Cluster(Mailer("main"), hosts=[settle, add], **settings) as cluster:
            await cluster.epoch()
            yield Office(cluster, durability)

    return start


both_modes = pytest.mark.parametrize("durability", ["turn", "epoch"])


@both_modes
async def test_a_notice_leaves_once_while_the_workflow_waits(office_with, durability):
    async with office_with(approve_and_pay, durability) as office:
        run = await office.start()
        assert office.notices == ["please approve"]
        await office.deploy(approve_and_pay)
        assert (await run.status()).status == "waiting"
        await office.send(UrgentApproval("ann"))
        assert await run.result() == "paid 5 for ann"
        assert office.notices == ["please approve"]
        assert PAID == [5]
        assert (await run.wait()).state == "done"
        assert (await run.status()).status == "paying"


async def test_a_waiting_workflow_leaves_memory_and_a_message_wakes_it(office_with):
    async with office_with(approve_and_pay, idle_after=60) as office:
        run = await office.start()
        await office.cluster.advance("1h")
        await office.cluster.epoch()
        await office.cluster.advance("1h")
        assert (await run.status()).status == "waiting"
        assert office.cluster.participant_of("settle/7")._running().roster.get("settle/7") is None
        await office.send(Approval("ann"))
        assert await run.result(timeout=1) == "paid 5 for ann"


async def test_the_deadline_survives_a_restart_and_a_late_message_is_kept(office_with):
    async with office_with(approve_and_pay) as office:
        run = await office.start()
        await office.cluster.advance("2d")
        await office.deploy(approve_and_pay)
        await office.cluster.advance("1d")
        assert await run.result(timeout=1) == "expired"
        await office.send(Approval("ann"))
        (late,) = await run.late_messages()
        assert late.type == "Approval"
        assert late.body == {"by": "ann"}
        assert office.dead_letters == []
        with pytest.raises(Rejected, match="has ended"):
            await office.team.call("settle/7", Approval("bob"))


async def test_an_early_message_waits_and_a_second_one_is_kept(office_with):
    async with office_with(approve_and_pay) as office:
        await office.send(Approval("ann"), Approval("ann"), token="event-1")
        await office.send(Approval("bob"))
        assert await (await office.start()).result() == "paid 5 for ann"
        (late,) = await office.team.workflow(settle, "7").late_messages()
        assert late.body == {"by": "bob"}
        assert office.dead_letters == []


async def test_a_message_for_a_name_that_never_starts_becomes_a_dead_letter(office_with):
    async with office_with(approve_and_pay) as office:
        await office.send(Approval("ann"))
        await office.cluster.advance("15d")
        assert "was never started" in office.dead_letters[0]


async def test_a_name_runs_once_however_it_is_started(office_with):
    async with office_with(lambda ctx: ctx.step(pay, 5)) as office:
        await office.start()
        await office.start()
        assert await office.team.call("settle/7", Invoice(5)) == "paid 5"
        assert await office.team.workflow(settle, "7").result() == "paid 5"
        with pytest.raises(Refused, match="token"):
            await office.team.start(settle, "7", Invoice(6))
        with pytest.raises(Rejected, match="other arguments"):
            await office.team.call("settle/7", Invoice(6))
        assert PAID == [5]
        await office.cluster.advance("15d")
        assert await office.team.workflow(settle, "7").result() == "paid 5"


async def test_a_failed_workflow_keeps_its_messages_and_no_second_start_repeats_it(office_with):
    broken = [True]

    async def body(ctx):
        first = await ctx.receive(Approval)
        await ctx.step(pay, 5)
        if broken:
            notify(ctx, "failed")
            raise KeyError("bug")
        notify(ctx, "paid")
        return [first.by, (await ctx.receive(Approval)).by]

    async with office_with(body) as office:
        run = await office.start()
        await office.send(Approval("ann"), Approval("bob"), Invoice(5))
        for handle in (run, office.team.workflow(settle, "7")):
            with pytest.raises(CallFailed, match="bug"):
                await handle.result()
        broken.clear()
        await run.retry_failed()
        assert await run.result() == ["ann", "bob"]
        await office.cluster.idle()
        assert office.notices == ["failed", "paid"]
        assert PAID == [5]


async def test_a_retry_takes_the_message_whose_timeout_failed_the_workflow(office_with):
    async def body(ctx):
        return (await ctx.receive(Approval, timeout=5)).by

    async with office_with(body) as office:
        run = await office.start()
        await office.cluster.advance(10)
        await office.send(Approval("ann"))
        await run.retry_failed()
        assert await run.result() == "ann"


@both_modes
async def test_a_replay_repeats_a_timeout_although_the_message_has_come_since(office_with, durability):
    async def body(ctx):
        first = await ctx.receive(Approval, timeout="1d")
        notify(ctx, "reminder" if first is None else "thanks")
        second = await ctx.receive(Approval)
        await ctx.receive(Notice)
        return [first, second.by]

    async with office_with(body, durability) as office:
        run = await office.start()
        await office.cluster.advance("25h")
        await office.send(Approval("ann"))
        await office.deploy(body)
        assert await office.team.call("settle/7", Notice("end")) is None
        assert await run.result() == [None, "ann"]
        assert office.notices == ["reminder"]


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        (["reworded", "two"], ["one", "two"]),
        (["added", "one", "two"], ["one", "two", "added"]),
        (["one", "two", "added"], ["one", "two", "added"]),
        (["two"], ["one", "two"]),
    ],
)
async def test_accepted_code_sends_only_what_it_has_added(office_with, after, expected):
    def sending(texts):
        async def body(ctx):
            for text in texts:
                notify(ctx, text)
            await ctx.receive(Approval)
            notify(ctx, "last")

        return body

    before = sending(["one", "two"])
    async with office_with(before) as office:
        await office.start()
        await office.deploy_and_accept(sending(after))
        await office.send(Approval("ann"))
        assert office.notices == [*expected, "last"]


@both_modes
@pytest.mark.parametrize(
    ("edited", "expected"),
    [
        (["Approve!", 1, "Reminder!", 2, "thanks"], ["thanks"]),
        (["added", "approve", 1, "reminder", 2], ["added"]),
        (["approve", "added", 1, "Reminder!", 2], ["added"]),
        ([1, "Reminder!", 2, "thanks"], ["thanks"]),
        (["approve", 1, 2, "thanks"], ["thanks"]),
    ],
)
async def test_accepted_code_does_not_repeat_a_reworded_step(office_with, durability, edited, expected):
    def body_of(script):
        async def body(ctx):
            for item in script:
                if isinstance(item, str):
                    await ctx.step(pay, item, idempotent=True)
                else:
                    await ctx.receive(Approval, timeout=f"{item}h")

        return body

    old = body_of(["approve", 1, "reminder", 2])
    new = body_of(edited)
    async with office_with(old, durability) as office:
        run = await office.start()
        await office.cluster.advance("61m")
        await office.deploy_and_accept(new)
        await office.deploy(new)
        await office.send(Approval("ann"))
        await run.result()
        assert ["approve", "reminder", *expected] == PAID


async def test_accepted_code_may_add_a_type_to_a_receive(office_with):
    def receiving(types):
        async def body(ctx):
            approval = await ctx.receive(types)
            await ctx.sleep("1d")
            return approval.by

        return body

    before = receiving(Approval)
    async with office_with(before) as office:
        run = await office.start()
        await office.send(Approval("ann"))
        await office.deploy_and_accept(receiving(Approval | Notice))
        assert await run.result() == "ann"


async def test_a_child_with_a_random_name_is_not_started_twice(office_with):
    async def body(ctx):
        await ctx.start(add, uuid.uuid4().hex, 1)
        await ctx.receive(Approval)

    async with office_with(body) as office:
        await office.start()
        await office.deploy(body)
        assert "ctx.uuid()" in (await office.holds())[0]


async def test_a_receive_that_loses_a_race_leaves_its_message(office_with):
    async def body(ctx):
        waits = [asyncio.create_task(ctx.receive(Approval)), asyncio.create_task(ctx.receive(Notice))]
        _, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        pending.pop().cancel()
        await ctx.sleep("1h")
        return (await ctx.receive(Approval)).by

    async with office_with(body) as office:
        run = await office.start()
        await office.send(Notice("first"))
        await office.send(Approval("ann"))
        await office.deploy(body)
        assert await run.result() == "ann"


@both_modes
async def test_an_output_leaves_once_while_the_workflow_waits(office_with, durability):
    async def body(ctx):
        ctx.emit("audit", {"event": "received"})
        await ctx.receive(Approval)

    async with office_with(body, durability, sinks=[MemorySink("audit")]) as office:
        await office.start()
        await office.deploy(body)
        await office.cluster.epoch()
        await office.cluster.idle()
        assert office.cluster.sinks["audit"].values == [{"event": "received"}]


async def test_a_cancelled_workflow_cleans_up_and_stays_cancelled(office_with):
    async def body(ctx):
        try:
            return await approve_and_pay(ctx)
        except asyncio.CancelledError:
            if ctx.cancelled:
                notify(ctx, "withdrawn")
            raise

    async with office_with(body, idle_after=60) as office:
        run = await office.start()
        await office.cluster.advance("1h")
        await run.cancel()
        assert (await run.wait()).state == "cancelled"
        for handle in (run, office.team.workflow(settle, "7")):
            with pytest.raises(CallCancelled):
                await handle.result()
        await office.send(Invoice(5))
        assert office.notices == ["please approve", "withdrawn"]


async def test_a_paused_workflow_takes_no_step(office_with):
    async with office_with(approve_and_pay) as office:
        run = await office.start()
        await run.pause()
        await office.team.ingest("settle/7", Approval("ann"))
        await office.cluster.advance("1h")
        assert not PAID
        await run.resume()
        assert await run.result() == "paid 5 for ann"


async def test_children_return_their_results_and_rejections(office_with):
    async def body(ctx):
        child = await ctx.start(add, "own-task", 1, 2)
        called = await ctx.call_workflow(add, "same-task", 1)
        with pytest.raises(Rejected, match="negative"):
            await (await ctx.start(add, "bad", -1)).result()
        return [(await child.result()).cents, called.cents]

    async with office_with(body) as office:
        await office.start()
        assert (await office.team.workflow(add, "same-task").status()).status == "adding"
        await office.deploy(body)
        assert await office.team.workflow(settle, "7").result() == [3, 11]


async def test_workflows_are_listed_by_label_and_current_status(office_with):
    async def names(**filters):
        return sorted([run.name async for run in office.team.workflows(settle, **filters)])

    async with office_with(approve_and_pay) as office:
        for name, tenant in [("7", "north"), ("8", "north"), ("9", "south")]:
            await office.team.start(settle, name, Invoice(5), labels={"tenant": tenant})
        await office.cluster.idle()
        await office.cluster.epoch()
        await office.send(Approval("ann"))
        assert await names(status="waiting") == ["8", "9"]
        assert await names(status="waiting", labels={"tenant": "north"}) == ["8"]
        assert await names(state="done") == await names(status="paying") == ["7"]


@pytest.mark.parametrize("token", ["event-1", ""])
async def test_a_handle_controls_a_workflow_that_a_message_has_started(office_with, token):
    async with office_with(approve_and_pay) as office:
        await office.send(Invoice(5), **({"token": token} if token else {}))
        await office.cluster.advance("1h")
        await office.team.workflow(settle, "7").cancel()
        assert (await office.team.workflow(settle, "7").wait()).state == "cancelled"


async def test_the_handle_of_a_called_child_does_not_cancel_its_parent(office_with):
    async with office_with(lambda ctx: ctx.call_workflow(add, "child", 1)) as office:
        await office.start()
        with pytest.raises(Refused, match="a part of the task 'settle/7'"):
            await office.team.workflow(add, "child").cancel()


async def test_a_source_starts_workflows_and_sends_to_them_once_through_a_restore(office_with):
    def route(record):
        event = json.loads(record.value)
        return f"settle/{event['name']}", Approval(event["by"]) if "by" in event else Invoice(5)

    events = MemorySource("events", route=route)
    async with office_with(approve_and_pay, sources=[events]) as office:
        before = await office.cluster.epoch()
        for event in ({"name": "7"}, {"name": "8"}, {"name": "7", "by": "ann"}):
            events.append(event)
        await office.cluster.advance("1m")
        assert PAID == [5]
        await office.cluster.restore(before)
        await office.cluster.advance("1m")
        assert await office.team.workflow(settle, "7").result() == "paid 5 for ann"
        assert PAID == [5]
        assert office.dead_letters == []
        waiting = office.team.workflow(settle, "8")
        await waiting.cancel()
        assert (await waiting.wait()).state == "cancelled"


async def test_a_tenant_over_its_budget_waits_alone_and_keeps_its_messages(office_with):
    charge = limited(Limit("budget", tokens="150/day", burst="100%", per="tenant"), tokens=lambda _: 100)(pay)

    async def body(ctx):
        await ctx.step(charge, ctx.labels["tenant"], repeatable=True)
        return (await ctx.receive(Approval)).by

    async with office_with(body) as office:
        for name, tenant in [("6", "north"), ("7", "north"), ("8", "south")]:
            await office.team.start(settle, name, Invoice(5), labels={"tenant": tenant})
            await office.cluster.advance("10m")
        await office.team.ingest("settle/7", Approval("ann"))
        assert PAID == ["north", "south"]
        await office.cluster.advance("26h")
        assert await office.team.workflow(settle, "7").result() == "ann"
        assert PAID == ["north", "south", "north"]


@pytest.mark.parametrize(("rule", "expected"), [("0 2 * * *", [2, 2, 2]), ("0 5 * * *", [2, 5, 5]), (None, [2])])
async def test_a_deploy_keeps_changes_or_removes_a_schedule(tmp_path, rule, expected):
    hours = []

    async def report(ctx: WorkflowContext, planned: datetime) -> None:
        hours.append(planned.hour)

    deployed = workflow(schedule="0 2 * * *")(report)
    settings = {"local": str(tmp_path), "durability": "turn", "now": datetime(2027, 3, 1, 12, tzinfo=UTC)}
    async with Cluster(hosts=[deployed], **settings) as cluster:
        await cluster.advance("1d")
        await cluster.crash("p1")
        deployed.definition.schedule = workflow(schedule=rule)(report).definition.schedule
        await cluster.resume()
        await cluster.advance("2d")
    assert hours == expected


async def test_the_task_list_has_runs_but_no_schedule_or_wait_for_a_result():
    @workflow(schedule="0 2 * * *")
    async def report(ctx: WorkflowContext) -> None:
        pass

    async with Cluster(hosts=[report, add], now=datetime(2027, 3, 1, 12, tzinfo=UTC)) as cluster:
        await cluster.idle()
        await cluster.client.start(add, "1", 1)
        await cluster.idle()
        result = asyncio.create_task(cluster.client.workflow(add, "1").result())
        await cluster.advance("1d")
        assert await result == Invoice(11)
        assert {task.token async for task in cluster.client.tasks()} == {"add/1", "report/2027-03-02T02:00:00Z"}


async def test_posted_json_is_refused_if_no_class_has_its_type(tmp_path):
    @dataclass
    class LocalApproval:
        by: str

    @workflow
    async def sign(ctx: WorkflowContext) -> list[str]:
        return [(await ctx.receive(cls)).by for cls in (Approval, LocalApproval)]

    async with Participant(hosts=[sign], folder=tmp_path, http="127.0.0.1:0") as worker:
        token = ClusterKeys.from_secret(read_secret(worker.config.secret_file)).token("operator")

        async def post(name):
            url = f"http://{worker.http_address}/v1/agents/sign/1/messages"
            body = {"type": name, "token": name, "body": {"by": name}}
            async with aiohttp.request("POST", url, json=body, headers={"Authorization": f"Bearer {token}"}) as reply:
                return await reply.json()

        run = await worker.client.start(sign, "1")
        assert "Did you mean 'Approval'?" in (await post("Aproval"))["error"]["message"]
        for name in ("LocalApproval", "Approval"):
            assert "error" not in await post(name)
        assert await run.result() == ["Approval", "LocalApproval"]


async def test_a_schedule_starts_one_run_for_each_time():
    days = []

    async def write(day):
        days.append(day)

    @workflow(schedule="0 2 * * *")
    async def report(ctx: WorkflowContext, planned: datetime) -> None:
        await ctx.step(write, planned.day)

    async with Cluster([], [], hosts=[report], now=datetime(2027, 3, 1, 12, tzinfo=UTC)) as cluster:
        await cluster.advance("3d")
    assert days == [2, 3, 4]


@pytest.mark.parametrize(
    ("body", "remedy"),
    [
        (lambda ctx: ctx.commit(), "sends leave at once"),
        (lambda ctx: ctx.after(5, Notice("")), "ctx.sleep"),
        (lambda ctx: ctx.receive("approval"), "takes a message class"),
        (lambda ctx: add(ctx, 1), "ctx.call_workflow"),
        (lambda ctx: ctx.start(add, "name"), 'start(add, "name", left, right)'),
        (lambda ctx: ctx.step(lambda: notify(ctx, ""), idempotent=True), "call it in the workflow"),
    ],
)
async def test_a_mistake_names_its_remedy(office_with, body, remedy):
    async with office_with(body) as office:
        await office.start()
        assert remedy in office.dead_letters[0]


async def pay_and_wait(ctx):
    await ctx.step(pay, 5)
    await ctx.receive(Approval)


async def call_and_wait(ctx):
    await ctx.call("mailer/main", Notice("pay"))
    await ctx.receive(Approval)


async def send_and_wait(ctx):
    notify(ctx, "pay instead")
    await ctx.receive(Approval)


@both_modes
@pytest.mark.parametrize("old", [pay_and_wait, call_and_wait])
async def test_a_send_does_not_leave_in_place_of_a_payment(office_with, old, durability):
    async with office_with(old, durability) as office:
        run = await office.start()
        await office.deploy_and_accept(send_and_wait)
        await office.cluster.advance(10)
        (stopped,) = (*office.cluster.participant_of("settle/7").parked, *office.cluster.dead_letters)
        assert "wants to send" in stopped.reason
        await office.deploy(old)
        await office.cluster.retry_dead_letters()
        await office.cluster.idle()
        await office.accept_code()  # the script has the send of the accepted code
        await office.send(Approval("ann"))
        await run.result()
        assert [*PAID, *office.notices] in ([5], ["pay"])


@both_modes
@pytest.mark.parametrize("old", [pay_and_wait, call_and_wait])
async def test_a_send_can_be_added_before_a_payment_and_removed_again(office_with, old, durability):
    async def added(ctx):
        notify(ctx, "added")
        await old(ctx)

    async def removed(ctx):
        await old(ctx)
        return await ctx.step(pay, 7)

    async with office_with(old, durability) as office:
        run = await office.start()
        await office.deploy_and_accept(added)
        assert office.notices.count("added") == 1
        await office.deploy_and_accept(removed)
        await office.send(Approval("ann"))
        assert await run.result() == "paid 7"
