"""Followers of a conversation under seeded crashes. ``FOLLOW_SEEDS=500`` runs more seeds.

Two pages outlive the host's processes and resume from their positions; one is often offline. No two model requests
return the same text, so a page that keeps any text of an interrupted request differs from the stored transcript.
"""

import asyncio
import os
import random
from contextlib import suppress

import pytest
from msgspec.structs import replace

from cleancut import Agent, Backoff, CallTimeout, Context, Happened, Retry, Say, handler
from cleancut.adapters import Conversation, approved, calling, model_step, showing, tool_step
from participant.runtime.api.ingress import followers
from protocol import SnapshotError, following
from simulations import simulate
from simulations.user_agents.workload import UserWorkload

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(600)]
DESK = "followed-desk/ann"
ORDERS = [f"order {number}" for number in range(5)]
FIELDS = ("id", "role", "text", "speaker", "call_id")


class Page:
    def __init__(self, disconnects):
        self.disconnects = disconnects
        self.items = []
        self.position = ""
        self.pending = ()

    async def follow(self, client):
        while True:
            with suppress(SnapshotError, CallTimeout):
                async for update in client.follow(DESK, after=self.position):
                    self.apply(update)
                    if world.random.random() < self.disconnects:
                        break
            await asyncio.sleep(world.random.uniform(0.1, 3))

    def apply(self, update):
        update.apply(self.items)
        self.position = update.position
        self.pending = update.pending
        if len({item.id for item in self.items}) != len(self.items):
            world.problems.append("a page has an item twice")
        for item in self.items:
            if item.role == "assistant" and not any(text.startswith(item.text) for text in world.texts):
                world.problems.append(f"a page has text that no request returned: {item.text}")


class World:
    def reset(self, seed):
        self.random = random.Random(seed)
        self.pages = [Page(disconnects=0), Page(disconnects=0.3)]
        self.texts = []
        self.problems = []

    async def model(self):
        words = ["Well, ", *[f"{len(self.texts)}é "] * self.random.randint(1, 4)]
        self.texts.append("".join(words))
        speaker = self.random.choice(["clerk", "manager"])
        with showing(speaker) as show:
            for word in words:
                show(word)
                await asyncio.sleep(self.random.uniform(0, 0.4))
            if self.random.random() < 0.1:
                raise ConnectionError("the stream broke")
        return ["".join(words), speaker]

    def has_no_problem(self, _cut):
        assert not self.problems, self.problems[0]

    def pages_match(self, cut):
        lines = cut.state(DESK)["lines"]
        if cut.mailbox(DESK) or sum(line["role"] == "user" for line in lines) < len(ORDERS):
            return False
        stored = [[line[name] for name in FIELDS] for line in lines]
        for page in self.pages:
            shown = [[getattr(item, name) for name in FIELDS] for item in page.items]
            assert shown == stored, "a page has another transcript"
            assert page.pending == (), "a page has another transcript"
        return True


world = World()


async def remember(answers):
    pass


class Desk(Conversation, kind="followed-desk"):
    failure = Retry(attempts=20, backoff=Backoff(first=0.05))

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async with self.exchange(ctx, say, remember) as transcript:
            if not ctx.committed:
                text, speaker = await model_step(world.model, retry=None)
                transcript.answered(text, [("0", "pay", "{}")], speaker=speaker)
                if say.text in ORDERS[::2]:
                    self.keep(ctx, transcript)
                    await ctx.commit()
            await approved("pay", "0", {})
            with calling("0", "pay", "{}"):
                transcript.ended("0", await tool_step("pay", "0", {}, lambda: asyncio.sleep(0.2, "paid")))
            text, speaker = await model_step(world.model, retry=None)
            transcript.answered(text, speaker=speaker)


class Bystander(Agent, kind="followed-bystander"):
    """Its crash can roll the desk back while the pages stay connected."""


@pytest.fixture(autouse=True)
def _pages(tmp_path, monkeypatch):
    begin = UserWorkload.begin

    def begin_with_page(workload, process):
        if not process.users_started and process.name == "p1":
            for page in world.pages:
                process.run(page.follow(process.participant.client), name="page")
        begin(workload, process)

    monkeypatch.setenv("SIM_DIR", str(tmp_path))
    monkeypatch.setattr(UserWorkload, "begin", begin_with_page)


def run(seed, fault="crash"):
    simulate(
        lambda: [Desk("ann"), Bystander("bob")],
        start=[(DESK, Say(order)) for order in ORDERS],
        seeds=[seed],
        crash_points=[],
        faults=[fault],
        durability="turn" if seed % 2 else "epoch",
        reset=lambda: world.reset(seed),
        answer=lambda _: True,
        settle=lambda _: Happened("paid"),
        invariant=world.has_no_problem,
        eventually=world.pages_match,
    )


@pytest.mark.thorough(but=["0", "1"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("FOLLOW_SEEDS", "3"))))
def test_each_follower_ends_with_the_stored_transcript(monkeypatch, seed):
    if seed % 3 == 2:  # not always: paging sends live items again, which would hide a missing discard
        monkeypatch.setattr(following, "FOLLOW_PAGE_CHARS", 700)
    run(seed)


def updates_with(**fields):
    return lambda *arguments: replace(following.update_after(*arguments), **fields)


MUTANTS = {
    "nothing is discarded": (followers, "update_after", updates_with(discard=())),
    "new text continues void text": (following._Known, "grows_into", lambda *_: True),
}


@pytest.mark.thorough
@pytest.mark.parametrize("mutant", MUTANTS)
@pytest.mark.filterwarnings("ignore:simulate. no fault met work")  # it tries one seed at a time
def test_a_mutant_is_caught(monkeypatch, mutant):
    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises(AssertionError, match="a page has"):
        [run(seed) for seed in range(0, 80, 2)]  # even seeds recover by rollback


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:simulate. no fault met work")  # it tries one seed at a time
def test_a_restore_of_an_older_epoch_must_reset_the_pages(monkeypatch):
    """A crash seldom takes back a saved item, because an epoch follows each turn closely."""
    for seed in range(1, 12, 2):  # odd seeds log their turns, which a restore needs
        run(seed, "restore")
    monkeypatch.setattr(followers, "update_after", updates_with(reset=False))
    with pytest.raises(AssertionError, match="a page has"):
        [run(seed, "restore") for seed in range(1, 12, 2)]
