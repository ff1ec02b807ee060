"""An undo leaves payments standing, and what replaces the undone work does not make them again."""

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from cleancut import (
    Agent,
    Backoff,
    CallFailed,
    Context,
    DeadLetter,
    DidNotHappen,
    NotDone,
    Refused,
    Rejected,
    Retry,
    current,
    handler,
    testing,
    workspace,
)
from tests.support.folders import shell
from tests.support.waiting import until

ANN = "payer/ann"
Cluster = partial(testing.Cluster, local="local")


class Bank:
    """Its attributes are set for each test."""


@pytest.fixture(autouse=True)
def _new_bank(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Bank.paid = []
    Bank.errors = []
    Bank.open = asyncio.Event()
    Bank.open.set()


async def pay(cents: int) -> int:
    Bank.paid.append(cents)
    receipt = len(Bank.paid)
    await Bank.open.wait()
    if Bank.errors:
        raise Bank.errors.pop()
    return receipt


async def pay_inside(cents: int) -> int:
    return await current().step(pay, cents)


@dataclass
class Do:
    words: str
    cents: int = 5


class Payer(Agent, kind="payer", undo=3):
    failure = DeadLetter()

    @handler
    async def on_do(self, ctx: Context, do: Do) -> list[int]:
        first, _, rest = do.words.partition(" ")
        if first == "delegate":
            return await ctx.call("payer/aide", Do(rest, do.cents), answer=list[int])
        if first in {"after", "every"}:
            getattr(ctx, first)(100, Do(rest, do.cents), key="rent")
            return []
        steps = {
            "pay": lambda: ctx.step(pay, do.cents),
            "nested": lambda: ctx.step(pay_inside, do.cents, repeatable=True),
            "repeatable": lambda: ctx.step(pay, do.cents, repeatable=True),
            "declared": lambda: ctx.step(pay, do.cents, intent="order-7"),
        }
        receipts = []
        for word in do.words.split():
            if word in steps:
                receipts.append(await steps[word]())
            elif word == "ask":
                await ctx.ask("Ship it?")
            elif word == "commit":
                await ctx.commit()
            elif word != "thanks":
                ctx.write_off()
                raise Rejected if word == "reject" else OSError
        return receipts


class Discreet(Payer, kind="discreet", undo=3, history=False):
    """Its undo records have no results."""


@pytest.mark.parametrize(
    ("agent", "words"),
    [(ANN, "pay pay"), (ANN, "pay commit pay"), (ANN, "nested"), (ANN, "delegate pay"), ("discreet/ann", "pay")],
)
async def test_the_replacement_input_reuses_each_result_once_and_a_later_input_pays_again(agent, words):
    async with Cluster(hosts=[Payer, Discreet], durability="turn") as team:
        receipts = await team.call(agent, Do(words))
        for _ in range(2):
            await team.undo(agent)
            await team.crash(team.participant_of(agent).id)
            await team.resume()
            assert await team.call(agent, Do(words)) == receipts
        assert len(Bank.paid) == len(receipts)
        await team.call(agent, Do(words))
        assert len(Bank.paid) == 2 * len(receipts)


@pytest.mark.parametrize(
    ("script", "paid"),
    [
        ([Do("pay"), "undo", Do("pay pay")], [5, 5]),
        ([Do("pay"), "undo", Do("pay", 6)], [5, 6]),
        ([Do("repeatable"), "undo", Do("repeatable")], [5, 5]),
        ([Do("pay"), "undo", "redo", Do("pay")], [5, 5]),
        ([Do("pay"), "undo", Do("thanks"), Do("pay")], [5, 5]),
        ([Do("pay"), "undo", Do("thanks"), "undo", Do("pay")], [5]),
        ([Do("thanks"), Do("pay"), "undo", "undo", Do("thanks"), Do("pay")], [5]),
        ([Do("after pay"), Do("thanks"), 101, "undo", 1], [5]),
        ([Do("after pay"), Do("thanks"), 101, "undo", 1, Do("pay")], [5, 5]),
        ([Do("after delegate pay"), Do("thanks"), 101, "undo", 1], [5]),
        ([Do("after pay"), 101, "undo", Do("after pay"), *[Do("thanks")] * 5, 101], [5]),
        ([Do("every pay"), Do("thanks"), 101, "undo", Do("thanks"), 100], [5, 5]),
    ],
    ids=[
        "one more",
        "another amount",
        "repeatable",
        "redone",
        "not the replacement",
        "edited back",
        "two inputs",
        "timer",
        "timer, then a new order",
        "timer through another agent",
        "timer of the replacement",
        "next tick",
    ],
)
async def test_only_the_work_that_is_repeated_takes_an_undone_result(script, paid):
    async with Cluster(hosts=[Payer]) as team:
        for action in script:
            if isinstance(action, Do):
                await team.call(ANN, action)
            elif isinstance(action, int):
                await team.advance(action)
            else:
                await getattr(team, action)(ANN)
        assert Bank.paid == paid
        assert team.participant_of(ANN).parked == ()


@pytest.mark.parametrize("words", ["pay reject", "nested reject", "pay fail", "nested fail"])
async def test_the_payment_of_a_turn_that_never_committed_is_remembered(words):
    async with Cluster(hosts=[Payer]) as team:
        with pytest.raises((Rejected, CallFailed)):
            await team.call(ANN, Do(words))
        await team.undo(ANN)
        assert await team.call(ANN, Do("pay")) == [1]
        assert Bank.paid == [5]


@pytest.mark.parametrize("words", ["pay", "nested"])
async def test_the_replacement_gets_the_payment_during_which_its_turn_was_undone(words):
    Bank.open.clear()
    async with Cluster(Payer("ann")) as team:
        host = team.participant_of(ANN)
        await host.ingest(ANN, Do(words))
        await until(lambda: Bank.paid)
        undoing = asyncio.ensure_future(host.undo(ANN, when_busy="cancel"))
        await until(lambda: undoing.done() or len(host._driver.roster.hosts[0].mailbox) > 1)
        Bank.open.set()
        await undoing
        assert await host.call(ANN, Do(words), token="again") == [1]
        assert Bank.paid == [5]


@pytest.mark.parametrize(("error", "in_doubt"), [(ConnectionError, 1), (NotDone, 0)])
async def test_an_undone_step_that_raised_is_in_doubt_unless_it_did_not_happen(error, in_doubt):
    Bank.errors.append(error)
    async with Cluster(hosts=[Payer]) as team:
        await team.send(ANN, Do("pay"))
        await team.idle()
        await team.undo(ANN)
        await team.send(ANN, Do("pay"))
        await team.idle()
        parked = team.participant_of(ANN).parked
        assert len(parked) == in_doubt
        assert len(Bank.paid) == 2 - in_doubt
        for turn in parked:
            await team.settle(turn.token, DidNotHappen())
        await until(lambda: Bank.paid == [5, 5])


class Patient(Payer, kind="patient", undo=3, sleeps_while_waiting=True):
    failure = Retry(attempts=5, backoff=Backoff(first=1000, maximum=1000))


@pytest.mark.parametrize("words", ["nested ask", "nested fail"])
async def test_a_waiting_turn_that_is_cancelled_after_a_crash_is_remembered(words):
    agent = "patient/ann"
    async with Cluster(hosts=[Patient], durability="turn") as team:
        await team.send(agent, Do(words))
        await team.idle()
        await team.crash(team.participant_of(agent).id)
        await team.resume()
        await team.undo(agent, when_busy="cancel")
        assert await team.call(agent, Do("pay")) == [1]
        assert Bank.paid == [5]


async def test_a_payment_that_a_crash_interrupted_is_still_in_doubt_after_an_undo():
    Bank.open.clear()
    async with Cluster(Payer("ann"), durability="turn") as team:
        await team.participant_of(ANN).ingest(ANN, Do("pay"))
        await until(lambda: Bank.paid)
        await team.crash(team.participant_of(ANN).id)
        Bank.open.set()
        await team.resume()
        await team.undo(ANN, when_busy="cancel")
        await team.send(ANN, Do("pay"))
        await team.idle()
        assert len(team.participant_of(ANN).parked) == 1
        assert Bank.paid == [5]


async def test_the_same_intent_with_other_arguments_is_in_doubt():
    async with Cluster(hosts=[Payer]) as team:
        await team.call(ANN, Do("declared"))
        await team.undo(ANN)
        await team.send(ANN, Do("declared", 50))
        await team.idle()
        assert len(team.participant_of(ANN).parked) == 1
        assert Bank.paid == [5]


async def test_a_copy_reports_its_timers_or_leaves_them_out():
    async with Cluster(hosts=[Payer]) as team:
        await team.call(ANN, Do("after pay"))
        assert (await team.copy(ANN, "payer/quiet", timers=False)).agents[0].timers == []
        with pytest.raises(Refused, match=r"timers=False.*timers=True"):
            await team.copy(ANN, "payer/twin")
        assert "timer for Do" in str(await team.copy(ANN, "payer/twin", timers=True))
        await team.advance(101)
        assert Bank.paid == [5, 5]


def print_invoice(folder: Path, token: str) -> None:
    """With its token it is an external effect, whatever the files are."""
    Bank.paid.append(int((folder / "amount").read_text()))
    (folder / "invoice").write_text(str(Bank.paid[-1]))


class Printer(Agent, kind="printer", undo=3):
    files = workspace("./invoices/{name}")

    @handler
    async def on_do(self, ctx: Context, do: Do) -> str:
        (self.files.path / "amount").write_text(str(do.cents))
        if do.words == "pay":
            await ctx.step(pay, 1)
            return (self.files.path / "amount").read_text()
        if do.words.startswith("beside"):
            Bank.open.clear()
            payment = asyncio.ensure_future(ctx.step(pay, 1))
            await until(lambda: Bank.paid)
            await ctx.step(print_invoice, self.files.path, repeatable=True)
            if do.words.endswith("program"):
                await ctx.step(shell, "touch unexplained", self.files.path, repeatable=True)
            Bank.open.set()
            return str(await payment)
        await ctx.step(print_invoice, self.files.path)
        return (self.files.path / "invoice").read_text()


class SharedPrinter(Printer, kind="shared", undo=3):
    files = workspace("./shared/{name}", shared=True)


@pytest.mark.parametrize("agent", ["printer/ann", "shared/ann"])
async def test_a_reused_step_writes_its_files_again_although_other_files_differ(agent):
    async with Cluster(hosts=[Printer, SharedPrinter]) as team:
        for cents in (5, 5, 6, 7):
            await team.epoch()
            assert await team.call(agent, Do("", cents)) == "5"
            assert Bank.paid == [5]
            await team.restore()
            await team.wait_quiet()
            invoice = team[agent].files.path / "invoice"
            assert invoice.read_text() == "5", "the turn was replayed"
            assert Bank.paid == [5], "the turn was replayed"
            assert invoice.with_name("amount").read_text() == str(cents)
            await team.undo(agent)
            assert not invoice.exists()


async def test_a_payment_whose_own_file_has_changed_is_in_doubt_and_overwrites_nothing():
    async with Cluster(hosts=[Printer]) as team:
        await team.call("printer/ann", Do(""))
        await team.undo("printer/ann")
        invoice = team["printer/ann"].files.path / "invoice"
        invoice.write_text("by hand")
        await team.send("printer/ann", Do(""))
        await team.idle()
        assert len(team.participant_of("printer/ann").parked) == 1
        assert Bank.paid == [5]
        assert invoice.read_text() == "by hand"


async def test_what_the_handler_wrote_before_a_payment_does_not_make_it_another_payment():
    async with Cluster(hosts=[Printer]) as team:
        for cents in (5, 6):
            assert await team.call("printer/ann", Do("pay", cents)) == str(cents)
            assert Bank.paid == [1]
            await team.undo("printer/ann")


@pytest.mark.parametrize(("words", "in_doubt"), [("beside a write", 0), ("beside a program", 1)])
async def test_a_payment_beside_another_step_is_in_doubt_only_if_it_may_have_written_files(words, in_doubt):
    async with Cluster(hosts=[Printer]) as team:
        await team.call("printer/ann", Do(words))
        await team.undo("printer/ann")
        await team.send("printer/ann", Do("pay", 6))
        await team.idle()
        assert len(team.participant_of("printer/ann").parked) == in_doubt
        assert Bank.paid == [1, 5]
