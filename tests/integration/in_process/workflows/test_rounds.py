"""A workflow that continues as new stays one run, and each round costs and is protected like the first."""

import asyncio
import contextlib
from dataclasses import dataclass, field

import pytest

from cleancut import (
    Agent,
    CallCancelled,
    CallFailed,
    Context,
    DeadLetter,
    Hook,
    Participant,
    Quantity,
    Refused,
    Rejected,
    Request,
    StepFailed,
    WorkflowContext,
    handler,
    simulate,
    value,
    workflow,
)
from cleancut.testing import Cluster
from participant.runtime.execution.replay.history_store import HistoryStore
from participant.runtime.execution.workflows import receiving
from participant.testing.check.run import Check
from protocol.restore.last_program import read_last_program
from tests.integration.in_process.workflows.deploying import Deploys
from tests.support.waiting import until

CHARGES: list[str] = []
"""The token of each charge."""
EVENTS: list[object] = []
BANK = {"is_down": False}
both_modes = pytest.mark.parametrize("durability", ["turn", "epoch"])


@pytest.fixture(autouse=True)
def _fresh_bank():
    CHARGES.clear()
    EVENTS.clear()
    BANK["is_down"] = False


@dataclass
class Rental:
    weeks: int = 0
    notes: list[str] = field(default_factory=list)


@dataclass
class Note:
    text: str


@dataclass
class Extend(Request[int]):
    weeks: int


async def charge(token: str) -> None:
    if BANK["is_down"]:
        raise StepFailed("the bank declines")
    CHARGES.append(token)


async def note(what: object) -> None:
    EVENTS.append(what)


@workflow(failure=DeadLetter())
async def weekly(ctx: WorkflowContext, state: Rental, weeks: int = 3) -> Rental:
    EVENTS.append("ran")
    await ctx.step(charge)
    state.weeks += 1
    ctx.set_status(f"week {state.weeks}")
    try:
        await ctx.sleep("7d")
    except asyncio.CancelledError:
        if ctx.cancelled and state.notes == ["cleans up"]:
            await ctx.step(note, f"returned in week {state.weeks}")
        raise
    if state.weeks == weeks:
        return state
    return ctx.continue_as_new(weekly, state, weeks)


def is_charged(times):
    return len(CHARGES) == len(set(CHARGES)) == times


async def weeks_pass(cluster, count):
    for _ in range(count):
        await cluster.idle()
        await cluster.advance("7d")


@both_modes
async def test_the_run_keeps_its_handle_task_and_name(durability):
    async with Cluster(hosts=[weekly], durability=durability) as cluster:
        team = cluster.client
        run = await team.start(weekly, "1", Rental(), labels={"shop": "north"})
        await weeks_pass(cluster, 1)
        status = await run.status()
        assert (status.token, status.finished, status.status) == ("weekly/1", False, "week 2")
        listed = team.workflows(weekly, state="open", status="week 2", labels={"shop": "north"})
        assert [found.name async for found in listed] == ["1"]
        assert not [found async for found in team.workflows(weekly, state="done")]
        await team.start(weekly, "1", Rental())
        with pytest.raises(Refused):
            await team.start(weekly, "1", Rental(1))
        assert await team.workflow(weekly, "1").result() == await run.result() == Rental(3)
        assert await (await team.start(weekly, "1", Rental())).result() == Rental(3)
        assert (await run.wait()).state == "done"
        assert [found.name async for found in team.workflows(weekly, state="done")] == ["1"]
        assert is_charged(3)


@workflow
async def trial(ctx: WorkflowContext, is_trial: bool) -> None:
    if is_trial:
        ctx.set_status("trial")
    await ctx.sleep("7d")
    return ctx.continue_as_new(trial, False)


async def test_the_list_shows_a_sleeping_later_round_as_open_and_without_the_old_status():
    async with Cluster(hosts=[trial], idle_after=1) as cluster:
        team = cluster.client
        run = await team.start(trial, "1", True)
        await weeks_pass(cluster, 1)
        for _ in range(2):
            await cluster.advance("1h")
            await cluster.epoch()
        assert not cluster.participants["p1"].agents
        assert [found.name async for found in team.workflows(trial, state="open")] == ["1"]
        assert not [found async for found in team.workflows(trial, status="trial")]
        assert not (await run.status()).status


class Turns(Hook):
    @contextlib.contextmanager
    def turn(self, info):
        yield
        if info.handler == "weekly.run":
            EVENTS.append(("committed", info.again))


async def test_a_hook_sees_each_round_as_a_new_turn_that_succeeds():
    async with Cluster(hosts=[weekly], hooks=[Turns()], idle_after=None) as cluster:
        await (await cluster.client.start(weekly, "1", Rental())).result()
    assert EVENTS == ["ran", ("committed", False)] * 3


@workflow(data=int)
async def reminders(ctx: WorkflowContext, sent: int) -> None:
    ctx.emit("reminders", sent)
    ctx.set_data(sent + 1)
    await ctx.sleep(1)
    return ctx.continue_as_new(reminders, sent + 1) if sent < 2 else None


def test_simulate_runs_rounds_and_data():
    simulate(
        hosts=[reminders],
        start=[("reminders/1", 0)],
        sinks=["reminders"],
        eventually=lambda cut: cut.delivered("reminders") == [0, 1, 2] and cut.state("reminders/1")["data"] == 3,
        seeds=range(4),
    )


async def test_a_rollback_over_several_rounds_charges_no_week_again():
    async with Cluster(hosts=[weekly]) as cluster:
        run = await cluster.client.start(weekly, "1", Rental(), 6)
        await weeks_pass(cluster, 1)
        epoch = await cluster.epoch()
        await weeks_pass(cluster, 3)
        await cluster.restore(epoch, elapsed=21 * 86_400)
        await cluster.idle()
        assert (await run.status()).status == "week 5"
        assert await run.result() == Rental(6)
        assert is_charged(6)


async def test_the_hundredth_round_runs_and_stores_as_much_as_the_tenth():
    async def cost_of_a_week():
        EVENTS.clear()
        await weeks_pass(cluster, 1)
        await cluster.epoch()
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.idle()
        host = cluster.participants["p1"]._running().roster.get("weekly/1")
        # Timing decides whether a round writes a page of its replay history.
        kinds = [sorted(position[0] for position in journal) for journal in host.journals.values()]
        assert kinds in ([["status", "step"]], [["status", "step", "trail"]])
        return len(EVENTS), len(host.mailbox)

    async with Cluster(hosts=[weekly], durability="turn", idle_after=None) as cluster:
        await cluster.client.start(weekly, "1", Rental(), 200)
        costs = []
        for weeks in (10, 89):
            for _ in range(weeks):
                await weeks_pass(cluster, 1)
                with pytest.raises(TimeoutError):  # a dashboard's waits must not pile up in the mailbox
                    await cluster.client.workflow(weekly, "1").result(timeout=0.1)
            costs.append(await cost_of_a_week())
        assert costs[0] == costs[1]
        assert is_charged(102)


@both_modes
async def test_a_cancellation_in_a_later_round_lets_it_clean_up_and_is_the_outcome(durability):
    async with Cluster(hosts=[weekly], durability=durability) as cluster:
        run = await cluster.client.start(weekly, "1", Rental(notes=["cleans up"]))
        await weeks_pass(cluster, 1)
        await run.cancel()
        with pytest.raises(CallCancelled):
            await cluster.client.workflow(weekly, "1").result()
        assert EVENTS.count("returned in week 2") == 1
        assert is_charged(2)


@workflow
async def stubborn(ctx: WorkflowContext) -> None:
    with contextlib.suppress(asyncio.CancelledError):
        await ctx.sleep("7d")
    return ctx.continue_as_new(stubborn)


async def test_a_caught_cancellation_begins_no_new_round():
    async with Cluster(hosts=[stubborn]) as cluster:
        run = await cluster.client.start(stubborn, "1")
        await weeks_pass(cluster, 2)
        await run.cancel()
        with pytest.raises(CallCancelled):
            await cluster.client.workflow(stubborn, "1").result(timeout=5)


@pytest.mark.parametrize("decision", ["retry", "drop"])
async def test_a_later_round_that_fails_keeps_the_name(decision):
    async with Cluster(hosts=[weekly], durability="turn") as cluster:
        run = await cluster.client.start(weekly, "1", Rental())
        await cluster.idle()
        BANK["is_down"] = True
        await weeks_pass(cluster, 1)
        BANK["is_down"] = False
        if decision == "retry":
            await run.retry_failed()
            assert await cluster.client.workflow(weekly, "1").result() == Rental(3)
        else:
            await cluster.drop_dead_letters()
        await cluster.send(run.id, weekly.definition.input_message((Rental(),)))
        await cluster.idle()
        assert is_charged(3 if decision == "retry" else 1)


@workflow(failure=DeadLetter())
async def fails_at_once(ctx: WorkflowContext, is_first: bool) -> None:
    assert is_first
    await ctx.step(charge)
    return ctx.continue_as_new(fails_at_once, False)


async def test_a_round_without_records_keeps_the_name_too():
    async with Cluster(hosts=[fails_at_once], durability="turn") as cluster:
        run = await cluster.client.start(fails_at_once, "1", True)
        for _ in range(2):
            await cluster.send(run.id, fails_at_once.definition.input_message((True,)))
            await cluster.idle()
            await cluster.drop_dead_letters()
        with pytest.raises(Rejected, match="was dropped"):
            await cluster.client.workflow(fails_at_once, "1").result()
        assert is_charged(1)


@workflow
async def reader(ctx: WorkflowContext, state: Rental) -> list[str]:
    state.notes.append((await ctx.receive(Note)).text)
    return state.notes if len(state.notes) == 4 else ctx.continue_as_new(reader, state)


@both_modes
async def test_waiting_messages_stay_and_each_is_received_once(durability):
    async with Cluster(hosts=[reader], durability=durability) as cluster:
        for text in "ab":
            await cluster.send("reader/1", Note(text))
        await cluster.idle()
        run = await cluster.client.start(reader, "1", Rental())
        for text in "cde":
            await cluster.send(run.id, Note(text))
        assert await run.result() == ["a", "b", "c", "d"]
        assert [late.body for late in await run.late_messages()] == [{"text": "e"}]


@workflow
async def forgetful(ctx: WorkflowContext, weeks: int) -> None:
    request = await ctx.receive(Extend)
    if request.weeks:
        ctx.reply(request, weeks + request.weeks)
    return ctx.continue_as_new(forgetful, weeks + request.weeks)


async def test_a_request_that_its_round_does_not_answer_gets_an_error():
    async with Cluster(hosts=[forgetful], durability="turn") as cluster:
        await cluster.client.start(forgetful, "1", 0)
        assert await cluster.call("forgetful/1", Extend(2)) == 2
        with pytest.raises(CallFailed, match="has ended its round without a reply"):
            await cluster.call("forgetful/1", Extend(0))
        assert await cluster.call("forgetful/1", Extend(3)) == 5


@workflow
async def flaky(ctx: WorkflowContext) -> None:
    request = await ctx.receive(Extend)
    await ctx.step(charge)
    ctx.reply(request, request.weeks)
    if ctx.attempt == 1:
        raise ConnectionError("the warehouse is down")
    try:
        await ctx.receive(Note)
    except asyncio.CancelledError:
        if ctx.cancelled:
            EVENTS.append("cleans up")
            await ctx.step(note, "refund")
        raise


async def test_a_failure_that_recurs_after_a_rollback_leaves_the_recorded_cancellation_to_its_retry(monkeypatch):
    persist = HistoryStore.persist

    async def persist_slowly(store, *, durable):
        """The reply is still on its way to the ledger when the replay has nothing left but the cancellation."""
        await asyncio.sleep(0.05)
        await persist(store, durable=durable)

    monkeypatch.setattr(HistoryStore, "persist", persist_slowly)
    async with Cluster(hosts=[flaky]) as cluster:
        before = await cluster.epoch()
        await cluster.client.start(flaky, "1")
        await cluster.client.ingest("flaky/1", Extend(2), token="a", call=True)
        await cluster.advance("1m")
        await cluster.cancel("flaky/1", "flaky/1")
        await cluster.idle()
        await cluster.restore(before)
        await cluster.advance("1m")
        assert await cluster.client.call("flaky/1", Extend(2), token="a") == 2
        assert EVENTS == ["cleans up", "refund", "cleans up"]


@workflow
async def parent(ctx: WorkflowContext, how: str) -> Rental:
    if how == "start":
        return await (await ctx.start(weekly, "1", Rental())).result()
    if how == "call again":
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(10 * 86_400):
                await ctx.call_workflow(weekly, "1", Rental())
        await ctx.step(note, "reminder")
    return await ctx.call_workflow(weekly, "1", Rental())


@pytest.mark.parametrize("how", ["start", "call", "call again"])
async def test_a_parent_gets_the_result_of_the_last_round(how):
    async with Cluster(hosts=[parent, weekly], durability="turn") as cluster:
        run = await cluster.client.start(parent, "1", how)
        assert await run.result() == Rental(3)
        assert is_charged(3)


@workflow(keep="1d")
async def twice(ctx: WorkflowContext, is_first: bool) -> None:
    await ctx.step(charge)
    return ctx.continue_as_new(twice, False) if is_first else None


async def test_a_name_that_is_used_again_begins_with_its_own_arguments_and_new_tokens():
    async with Cluster(hosts=[twice], durability="turn") as cluster:
        for _ in range(2):
            await (await cluster.client.start(twice, "1", True)).result()
            await cluster.advance("2d")
        assert is_charged(4)


async def undo_note(what: object) -> None:
    EVENTS.append(("undone", what))


@workflow
async def booking(ctx: WorkflowContext, week: int) -> None:
    async with ctx.saga() as saga:
        await saga.step(note, week, compensate=undo_note)
        if week == 2:
            raise Rejected("sold out")
        return ctx.continue_as_new(booking, week + 1)


async def test_a_saga_around_the_return_completes():
    async with Cluster(hosts=[booking], durability="turn") as cluster:
        with pytest.raises(Rejected, match="sold out"):
            await (await cluster.client.start(booking, "1", 0)).result()
        assert EVENTS == [0, 1, 2, ("undone", 2)]


@workflow
async def sloppy(ctx: WorkflowContext, mistake: str) -> None:
    if mistake == "none left":
        return None
    if mistake in {"task", "cancelled task"}:
        task = asyncio.ensure_future(ctx.receive(Note))
        await ctx.sleep(0)
        if mistake == "cancelled task":
            task.cancel()
    if mistake == "no return":
        ctx.continue_as_new(sloppy, "none left")
        return None
    if mistake == "await":
        return await ctx.continue_as_new(sloppy, "none left")
    arguments = {"count": (), "type": (5,)}.get(mistake, ("none left",))
    return ctx.continue_as_new(weekly if mistake == "other" else sloppy, *arguments)


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        ("task", "Await or cancel its tasks"),
        ("cancelled task", ""),
        ("no return", "Write `return ctx.continue_as_new"),
        ("await", "without await"),
        ("count", "Write ctx.continue_as_new(sloppy, mistake)"),
        ("type", "mistake"),
        ("other", "only continue as itself"),
    ],
)
async def test_a_mistake_is_a_dead_letter_at_once_that_names_the_remedy(mistake, words):
    async with Cluster(hosts=[sloppy], durability="turn") as cluster:
        run = await cluster.client.start(sloppy, "1", mistake)
        await cluster.idle()
        if words:
            (letter,) = cluster.dead_letters
            assert words in letter.reason
        else:
            assert await run.result(timeout=5) is None


@workflow(failure=DeadLetter())
async def endless(ctx: WorkflowContext) -> None:
    while True:
        await ctx.receive(Note, timeout=0)


async def test_the_limit_of_a_turn_names_rounds(monkeypatch):
    monkeypatch.setattr(receiving, "CALLS_PER_TURN_MAX", 3)
    async with Cluster(hosts=[endless], durability="turn") as cluster:
        await cluster.client.start(endless, "1")
        await cluster.idle()
        assert "return ctx.continue_as_new" in cluster.dead_letters[0].reason


PROGRAM = """
from dataclasses import dataclass, replace
from cleancut import Request, workflow

@dataclass
class Rental:
    weeks: int
    # field

@dataclass
class Extend(Request[str]):
    weeks: int

@workflow
async def rental(ctx, state: Rental):
    request = await ctx.receive(Extend)
    state.weeks += request.weeks if request.weeks <= 10 else 0
    # change
    ctx.reply(request, repr(state))
    return ctx.continue_as_new(rental, state)
"""
WITH_FIELD = {"# field": "deposit: int = 0", "# change": "state.deposit += 100"}


async def start_rental(site):
    await site.team.start(site.app.rental, "1", site.app.Rental(0))
    return lambda weeks=1, **options: site.team.call("rental/1", site.app.Extend(weeks), **options)


async def test_a_changed_limit_holds_no_run_that_begins_a_round_after_each_request(monkeypatch):
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        assert await extend(8) == "Rental(weeks=8)"
        await site.deploy({"<= 10": "<= 4"})
        assert await extend(8) == "Rental(weeks=8)"


async def test_a_patch_is_asked_anew_in_each_round(monkeypatch):
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        await extend()
        await site.deploy({"    request = ": "    state.weeks += 100 * ctx.patched('bonus')\n    request = "})
        assert [await extend(), await extend()] == ["Rental(weeks=2)", "Rental(weeks=103)"]


async def test_an_added_step_runs_once_in_each_later_round_and_can_be_rolled_back(monkeypatch):
    added = {"    request = ": "    await ctx.added_step('statement', LOG.append, 'statement')\n    request = "}
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        for release, statements in ((added, 2), ({}, 2), (added, 4)):
            await site.deploy(release)
            await extend()
            await extend()
            assert not await site.held()
            assert len(site.log) == statements


async def test_a_round_that_is_held_for_ending_early_can_be_cancelled(monkeypatch):
    early = {"    request = ": "    if state.weeks: return ctx.continue_as_new(rental, Rental(0))\n    request = "}
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        await extend()
        await site.deploy(early)
        assert await site.held()
        run = site.team.workflow(site.app.rental, "1")
        await run.cancel()
        with pytest.raises(CallCancelled):
            await run.result(timeout=60)


@pytest.mark.parametrize(
    ("edit", "levels"),
    [
        ({}, set()),
        ({"<= 10": "<= 4"}, set()),
        ({"receive(Extend)": "receive(Extend, timeout=5)"}, {"problem"}),
        ({"# field": "deposit: int"}, {"problem"}),
    ],
    ids=["unchanged", "limit", "wait", "arguments"],
)
async def test_check_replays_the_open_round(monkeypatch, tmp_path, edit, levels):
    site = Deploys(monkeypatch, PROGRAM)
    async with Participant(hosts=site.load(), folder=tmp_path) as worker:
        await worker.client.start(site.app.rental, "1", site.app.Rental(0))
        await worker.client.call("rental/1", site.app.Extend(8))
        await until(lambda: waits_in_second_round(worker))
    options = {"allow_unclaimed": False, "allow_cloudpickle": False, "seconds": 30, "run_nodes": False}
    check = Check(site.load(edit), effects=None, **options)
    report = await asyncio.to_thread(check.of_copy, tmp_path, read_last_program(tmp_path))
    assert {finding.level for finding in report.findings} == levels, report.findings


def waits_in_second_round(worker):
    host = worker._running().roster.get("rental/1")
    return host.agent.rounds_ended and host.on_arrival is not None


async def test_a_field_of_the_arguments_survives_the_rollback_of_its_deploy(monkeypatch):
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        await site.deploy(WITH_FIELD)
        assert await extend() == "Rental(weeks=1, deposit=100)"
        await site.deploy()
        assert [await extend(), await extend()] == ["Rental(weeks=2)", "Rental(weeks=3)"]
        await site.deploy(WITH_FIELD)
        assert await extend() == "Rental(weeks=4, deposit=200)"


async def test_a_parameter_survives_the_rollback_of_its_deploy(monkeypatch):
    with_parameter = {
        "state: Rental)": "state: Rental, visits: int = 0)",
        "repr(state)": "str(visits)",
        "(rental, state)": "(rental, state, visits + 1)",
    }
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        await site.deploy(with_parameter)
        assert [await extend(), await extend()] == ["0", "1"]
        await site.deploy()
        await extend()
        await site.deploy(with_parameter)
        assert await extend() == "2"


async def test_a_round_that_would_lose_an_unknown_field_waits_for_the_code_that_has_it(monkeypatch):
    copying = {"(rental, state)": "(rental, replace(state))", "repr(state)": "str(state.weeks)"}
    with_field = copying | WITH_FIELD | {"# change": "state.deposit += 100; LOG.append(state.deposit)"}
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        await site.deploy(with_field)
        await extend()
        await site.deploy(copying)
        assert await extend() == "2"
        await site.cluster.advance("1h")
        assert not site.cluster.dead_letters
        await site.deploy(with_field)
        assert await extend(timeout=3600) == "3"
        assert site.log[-1] == 300


@pytest.mark.parametrize("saved_in", ["log", "epoch"])
@pytest.mark.parametrize(
    "edit",
    [{"    weeks: int\n    # field": "    days: int = 0"}, {"# field": "deposit: int"}],
    ids=["renamed", "required"],
)
async def test_arguments_that_do_not_fit_hold_the_run(monkeypatch, edit, saved_in):
    async with Deploys(monkeypatch, PROGRAM) as site:
        extend = await start_rental(site)
        await extend(5)
        for other in range(10):  # a deploy that fits no run at all would be refused
            await site.team.ingest(f"rental/not-started-{other}", site.app.Extend(1))
        if saved_in == "epoch":
            await site.cluster.epoch()
        await site.deploy(edit)
        with pytest.raises(TimeoutError):
            await extend(token="a", timeout=5)
        assert not site.cluster.dead_letters
        await site.deploy()
        assert await extend(token="a") == "Rental(weeks=6)"


@pytest.mark.parametrize("start", ["arguments", "message"])
async def test_the_first_arguments_need_not_stay_readable(monkeypatch, start):
    source = PROGRAM.replace("# field", "kind: str = 'trial'").replace("# change", "state.kind = 'paid'")
    if start == "arguments":
        source = source.replace("state: Rental)", "state: Rental, shop: str)").replace("l, state)", "l, state, shop)")
    edit = {
        "kind: str = 'trial'": "kind: Literal['paid']",
        "from cleancut": "from typing import Literal\nfrom cleancut",
    }
    if start == "message":
        edit |= {"Rental": "Contract"}
    async with Deploys(monkeypatch, source) as site:
        await site.team.start(site.app.rental, "1", site.app.Rental(0), *(["north"] if start == "arguments" else []))
        await site.team.call("rental/1", site.app.Extend(1))
        await site.deploy(edit)
        assert (await site.team.call("rental/1", site.app.Extend(1))).endswith("(weeks=2, kind='paid')")
        assert not (await site.team.workflow(site.app.rental, "1").status()).finished


@dataclass
class Deposit:
    cents: int


class Account(Agent, kind="account"):
    cents = value(int, default=100)

    @handler
    def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        self.cents += deposit.cents

    @handler
    async def on_note(self, ctx: Context, _: Note) -> None:
        self.cents -= 20
        await ctx.start(instalments, "1", 20)


@workflow
async def instalments(ctx: WorkflowContext, cents: int) -> None:
    await ctx.sleep("7d")
    await ctx.call("account/2", Deposit(10))
    return ctx.continue_as_new(instalments, cents - 10) if cents > 10 else None


async def test_a_total_has_a_doubt_while_rounds_hand_on_what_the_start_has_brought():
    money = Quantity({Account: "cents"}, {Deposit: lambda deposit: deposit.cents, instalments: lambda cents: cents})
    async with Cluster(hosts=[Account, instalments]) as cluster:
        await cluster.call("account/2", Deposit(0))
        await cluster.call("account/1", Note("pay"))
        await cluster.idle()
        assert (await cluster.epoch()).total(money) == 200
        await weeks_pass(cluster, 1)
        (doubt,) = (await cluster.epoch()).breakdown(money).doubts
        assert "has continued as new" in doubt
        await weeks_pass(cluster, 1)
        assert (await cluster.epoch()).total(money) == 200
