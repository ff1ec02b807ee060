"""Steps whose position depends on the order of messages.

After a rollback the order is another one, and nothing is done twice.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Any, ClassVar

import pytest

from participant import Context, DidNotHappen, Happened, Retry
from participant.agents.failures.policies import Backoff
from participant.effects.backend import MemoryEffects
from participant.effects.entries import State
from participant.runtime.execution.scheduling.scheduler import TurnScheduler
from participant.runtime.execution.steps.attempts import StepCaller
from participant.testing import Cluster
from protocol.errors import Unreachable
from protocol.outputs.output import FencingToken
from tests.integration.in_process.steps.racing_senders import (
    KINDS,
    Equal,
    Join,
    Last,
    Part,
    Sender,
    World,
    come_again,
    nothing_done,
    receipts,
    senders,
)

__all__ = ["nothing_done"]  # Imported fixtures.

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


@pytest.mark.thorough(but=["local-Last-done0", "local-Equal-done3", "shared-First-done1", "shared-Numbered-done2"])
@pytest.mark.parametrize(("join", "done"), KINDS)
@pytest.mark.parametrize("ledger", ["shared", "local", "local, turns"])
async def test_replay_in_any_order_duplicates_nothing(
    join: type[Join], done: list[str], ledger: str, tmp_path: Path
) -> None:
    """P7: through rollbacks to one epoch and to a later one, with and without a crash."""
    durability: Any = "turn" if "turns" in ledger else "epoch"
    cluster = Cluster(*senders(), join("main"), local=str(tmp_path), durability=durability)
    if ledger != "shared":
        cluster.effects = ""  # type: ignore[assignment]
    async with cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        assert World.done == done
        first = receipts(cluster)
        for number, order in enumerate(map("".join, itertools.permutations("abc"))):
            found = await come_again(cluster, epoch, order, crash=number % 2 == 0)
            assert sorted(found.values()) == sorted(first.values()), order
            assert World.done == done
            if number == 2:
                # The same again from an epoch in which one part is in.
                await cluster.restore(epoch)
                await cluster.advance(61.5)
                epoch = await cluster.epoch()
                await cluster.advance(10)
        assert not any(participant.parked for participant in cluster.participants.values())
        assert not cluster.dead_letters


async def test_equal_order_after_a_rollback_is_a_new_step() -> None:
    """Two equal charges for two equal orders: the new one comes first, and does not get the receipt of the
    undone one.
    """
    async with Cluster(*senders(), Equal("main")) as cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        before = receipts(cluster)
        await cluster.crash("p4")
        await cluster.restore(epoch)
        await cluster.send("join/main", Part("new"))
        await cluster.advance(70)
        assert receipts(cluster) == {**before, "new": "receipt 4 for five"}
        assert World.done == ["five"] * 4


async def test_an_identical_order_pending_at_the_crash_gets_its_own_step() -> None:
    """It had not been handled before the crash, and comes first afterwards: as many are done as there are orders."""
    async with Cluster(*senders(), Equal("main")) as cluster:
        epoch = await cluster.epoch()
        await cluster.advance(62.5)
        assert World.done == ["five"] * 2
        found = await come_again(cluster, epoch, "cab")
        assert World.done == ["five"] * 3
        assert len(set(found.values())) == 3, "each has a receipt of its own"


class Book(MemoryEffects):
    """Notes whose entries a turn says are over."""

    def __init__(self) -> None:
        super().__init__()
        self.closed: list[set[bytes]] = []

    async def close_turn(self, tokens: Iterable[str], after: int, fence: FencingToken) -> None:
        tokens = [token for token in tokens if token in self.ledger.entries]
        self.closed.append({self.ledger.entries[token].assignments[-1].message_id for token in tokens})
        await super().close_turn(tokens, after, fence)


async def test_finished_turn_does_not_close_a_step_that_another_turn_took_over() -> None:
    """That one may have to be done again, and must not be forgotten with old epochs."""
    cluster = Cluster(*senders(), Equal("main"))
    book = cluster.effects = Book()
    async with cluster:
        epoch = await cluster.epoch()
        await cluster.advance(62.5)
        await come_again(cluster, epoch, "cab")
        assert [len(turns) for turns in book.closed] == [1] * 5, "two before the rollback, three after it"


class Broken(Join, kind="join"):
    """Acts when all parts are in. The call has its effect, and then fails."""

    how: ClassVar[dict[str, Any]] = {}

    async def act(self, ctx: Context, part: Part) -> None:
        if len(self.parts) == 3:
            self.receipts["all"] = await ctx.step(World.act_and_break, "all", **self.how)


@pytest.mark.parametrize("resolve", [False, True])
async def test_an_unfinished_step_from_another_host_is_resolved_or_in_doubt(resolve: bool) -> None:
    Broken.how = {"resolve": World.find} if resolve else {}
    async with Cluster(*senders(), Broken("main")) as cluster:
        epoch = await cluster.epoch()
        await cluster.advance(62.5)
        await cluster.advance(1)
        (token,) = World.tokens
        found = await come_again(cluster, epoch, "cba")
        if not resolve:
            (parked,) = cluster.participant_of("join/main").parked
            assert parked.cause == "in-doubt", "the token that the other side knows"
            assert parked.token == token, "the token that the other side knows"
            await cluster.settle(token, Happened("found by hand"))
            await cluster.idle()
            found = receipts(cluster)
        assert found == {"all": "receipt 1 for all" if resolve else "found by hand"}
        assert World.done == ["all"]


class Late(MemoryEffects):
    """One operation gets through only after the rollback."""

    def __init__(self, operation):
        super().__init__()
        self.operation = operation
        self.tried = asyncio.Event()
        self.through = asyncio.Event()

    def _let_through(self, operation, fence):
        if operation == self.operation:
            self.tried.set()
            if fence.incarnation == 1:
                raise Unreachable("the ledger is unavailable")
            self.through.set()

    async def claim(self, entry, fence):
        self._let_through("claim", fence)
        return await super().claim(entry, fence)

    async def take(self, token, fence, claim_id, *, before):
        self._let_through("take", fence)
        return await super().take(token, fence, claim_id, before=before)

    async def loose(self):
        if self.operation == "take":
            await self.through.wait()
        return await super().loose()


@pytest.mark.parametrize("operation", ["claim", "take"])
async def test_a_step_that_outlives_the_rollback_still_counts_as_undone(operation):
    Broken.how = {"resolve": World.find, "retry": Retry(attempts=2, backoff=Backoff(first=0, maximum=0))}
    cluster = Cluster(*senders(), Broken("main"))
    ledger = cluster.effects = Late(operation)
    async with cluster:
        epoch = await cluster.epoch()
        await cluster.advance(62.5)
        cluster.clock.move_to(cluster.clock.now() + 10**9)
        await ledger.tried.wait()
        Sender.order = "cba"
        await cluster.restore(epoch)
        cluster.clock.move_to(cluster.clock.now() + 10**9)
        await ledger.through.wait()
        await cluster.advance(70)
        assert World.done == ["all"]
        assert receipts(cluster) == {"all": "receipt 1 for all"}


@pytest.mark.parametrize("ledger", ["shared", "local", "local, turns"])
async def test_a_step_whose_task_begins_as_the_rollback_comes_counts_as_undone(ledger, tmp_path, monkeypatch):
    """The order to go back is read after the turn has made the step's task, and before that runs."""
    perform = StepCaller.perform
    halt = TurnScheduler.halt
    made = asyncio.Event()
    halted = asyncio.Event()
    cluster = Cluster(
        *senders(), Last("main"), local=str(tmp_path), durability="turn" if "turns" in ledger else "epoch"
    )
    if ledger != "shared":
        cluster.effects = ""

    async def perform_late(*arguments, **keywords):
        made.set()
        await halted.wait()
        return await perform(*arguments, **keywords)

    def halt_and_tell(scheduler):
        halt(scheduler)
        if scheduler is cluster.participant_of("join/main")._driver.scheduler:
            halted.set()

    async with cluster:
        epoch = await cluster.epoch()
        await cluster.advance(62.5)
        monkeypatch.setattr(StepCaller, "perform", perform_late)
        monkeypatch.setattr(TurnScheduler, "halt", halt_and_tell)
        cluster.clock.move_to(cluster.clock.now() + 10**9)
        await made.wait()
        found = await come_again(cluster, epoch, "cba", crash=False)
        assert World.done == ["abc"]
        assert found == {"all": "receipt 1 for abc"}


async def test_a_step_that_is_claimed_again_stays_with_the_turn_that_has_taken_it_over():
    """It outlives the rollback in a pause between two attempts.

    Meanwhile an operator elsewhere says that it did not happen.
    """
    Broken.how = {"resolve": World.find, "retry": Retry(attempts=2, backoff=Backoff(first=600, maximum=600))}
    cluster = Cluster(*senders(), Broken("main"))
    ledger = cluster.effects = MemoryEffects()
    async with cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        (token,) = World.tokens
        await come_again(cluster, epoch, "cba", crash=False)
        last = (await ledger.entry(token)).assignments[-1]
        assert last.incarnation == 2
        await ledger.settle(token, FencingToken(last.participant, 2, last.session), State.RELEASED)
        await cluster.advance(600)
        entry = await ledger.entry(token)
        assert entry.state is not State.RELEASED
        assert entry.assignments[-1] == last


class Vague(Join, kind="join"):
    """Acts when all parts are in, with different words each time."""

    words = itertools.count()

    async def act(self, ctx: Context, part: Part) -> None:
        if len(self.parts) == 3:
            self.receipts["all"] = await ctx.step(World.act, "all", next(self.words), intent="all", idempotent=True)


@pytest.mark.parametrize("happened", [False, True])
async def test_an_operator_decides_ambiguous_matches(happened: bool) -> None:
    """The intent is the same and the arguments are not; the decision outlasts the next rollback."""
    async with Cluster(*senders(), Vague("main")) as cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        (done,) = World.tokens
        for _ in range(2):
            await come_again(cluster, epoch, "cba")
            (parked,) = cluster.participant_of("join/main").parked
            assert parked.cause == "in-doubt"
            assert done in parked.reason
            assert "key=" in parked.reason
        await cluster.settle(parked.token, Happened("receipt 1 for all") if happened else DidNotHappen())
        await cluster.idle()
        assert receipts(cluster) == {"all": "receipt 1 for all" if happened else "receipt 2 for all"}
        assert World.done == ["all"] * (1 if happened else 2)
        later = await cluster.epoch()
        await cluster.restore(later)
        await cluster.restore(epoch)
        await cluster.advance(70)
        assert receipts(cluster) == {"all": "receipt 1 for all" if happened else "receipt 2 for all"}
        assert World.done == ["all"] * (1 if happened else 2)


class Asking(Join, kind="join"):
    async def act(self, ctx: Context, part: Part) -> None:
        if len(self.parts) == 3:
            self.receipts["all"] = await ctx.ask("ship all?", answer=str)


@pytest.mark.parametrize("answered", ["before", "after"])
async def test_a_question_is_asked_once(answered: str) -> None:
    async with Cluster(*senders(), Asking("main")) as cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        (question,) = cluster.questions()
        if answered == "before":
            await cluster.answer(question.token, "yes")
            await cluster.idle()
        await come_again(cluster, epoch, "cba")
        if answered == "after":
            (again,) = cluster.questions()
            assert again.token == question.token, "whoever was asked can answer"
            await cluster.answer(question.token, "yes")
            await cluster.idle()
        assert receipts(cluster) == {"all": "yes"}
        assert cluster.questions() == ()


class AskingIfLast(Join, kind="join"):
    async def act(self, ctx: Context, part: Part) -> None:
        if len(self.parts) == 3 and part == Part("c"):
            await ctx.ask("ship all?")


async def test_a_question_that_no_turn_asks_in_the_new_order_is_not_listed(caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster(*senders(), AskingIfLast("main")) as cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        await come_again(cluster, epoch, "cba")
        (question,) = await cluster.participant_of("join/main")._running().steps.entries()
        assert question.closed_after >= 0
    assert "has skipped 1 of the questions" in caplog.text


async def test_a_moved_and_renamed_agent_keeps_its_steps() -> None:
    async with Cluster(*senders(), Last("main"), Last("other")) as cluster:
        epoch = await cluster.epoch()
        await cluster.advance(70)
        Sender.order = "cba"
        Sender.to = "join/old"
        await cluster.crash("p4")
        placement = {
            "p1": ["sender/a", "join/main"],
            "p2": ["sender/b"],
            "p3": ["sender/c"],
            "p4": [],
            "p5": ["join/old"],
        }
        await cluster.restore(epoch, placement=placement, renames={"join/main": "join/old", "join/other": "join/main"})
        await cluster.advance(70)
        old = cluster["join/old"]
        assert isinstance(old, Last)
        assert dict(old.receipts) == {"all": "receipt 1 for abc"}
        assert World.done == ["abc"]
