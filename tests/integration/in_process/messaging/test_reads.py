"""Read-only handlers, and errors that are answers."""

import asyncio
import threading
from dataclasses import dataclass

import pytest

from participant import Agent, CallFailed, CallTimeout, Context, Participant, Rejected, Retry, handler, value
from participant.runtime.api.ingress import reads
from participant.runtime.cluster.hosting.restorer import Restorer
from participant.testing import Cluster
from protocol.control.messages import Ingest
from protocol.epochs.key_runs import owner_of
from protocol.errors import UnknownAgent
from tests.integration.in_process.messaging.readable_chat import (
    DONE,
    EMPTY,
    History,
    InThread,
    Say,
    Slowly,
    Talk,
    TooLong,
    pay,
)
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def nothing_done():
    DONE.clear()


@dataclass
class Look:
    agent: str
    asks: bool = False
    does: str = ""


@dataclass
class Forward:
    say: Say
    timeout: float = 60


class Page(Agent, kind="page"):
    seen = value(int, default=-1)

    @handler
    async def on_look(self, ctx: Context, look: Look) -> int:
        self.seen = (await ctx.call(look.agent, History(look.does)))[1]
        await ctx.step(pay, f"saw {self.seen}")
        if look.asks:
            await ctx.ask("and now?")
        return self.seen

    @handler
    async def on_forward(self, ctx: Context, forward: Forward) -> str:
        try:
            return await ctx.call("talk/ann", forward.say, timeout=forward.timeout)
        except TooLong as error:
            return f"at most {error.limit}"
        except CallTimeout as error:
            return str(error)


ONE = [["hello", "a"], 1, {"all": [1], "a": []}, ["a", "all"]]


@pytest.fixture(params=["epoch", "turn"])
async def cluster(request, tmp_path):
    async with Cluster(Talk("ann"), Page("main"), local=str(tmp_path), durability=request.param) as cluster:
        cluster.durability = request.param
        DONE.clear()
        yield cluster
        assert not cluster.dead_letters
        assert cluster.statistics()["mailbox_bytes"] == 0


async def come_back(cluster, *participants):
    for participant in participants:
        await cluster.crash(participant)
    await (cluster.resume() if cluster.durability == "turn" else cluster.restore(cluster.saved))


async def answer(cluster):
    await cluster.idle()
    await cluster.answer(cluster.questions()[0].token, True)
    await cluster.idle()


@pytest.mark.parametrize("then", ["ask", "commit"])
async def test_a_read_sees_the_last_commit_while_a_turn_waits(cluster, then):
    await cluster.send("talk/ann", Say("a", then))
    await cluster.idle()
    expected = EMPTY if then == "ask" else ONE
    assert await cluster.call("talk/ann", History()) == expected
    assert await cluster.call("talk/ann", InThread()) == expected
    assert await cluster.call("page/main", Look("talk/ann")) == expected[1]
    await answer(cluster)
    assert (await cluster.call("talk/ann", History()))[1:] == ONE[1:]


async def test_awaiting_read_sees_one_consistent_state(cluster):
    read = asyncio.ensure_future(cluster.call("talk/ann", Slowly()))
    await until(lambda: "reading" in DONE)
    await cluster.send("talk/ann", Say("a"))
    await until(lambda: cluster["talk/ann"].count)
    DONE.append("go on")
    assert await read == EMPTY


@pytest.mark.parametrize(
    ("does", "named"),
    [
        ("self.count = 5", "self.count"),
        ("self.lines.append('x')", "self.lines"),
        ("self.tags['all'].append(2)", "self.tags"),
        ("del self.tags['all']", "self.tags"),
        ("ctx.send('talk/ann', Say('x'))", "ctx.send"),
        ("ctx.step(pay, 'x')", "ctx.step"),
    ],
)
async def test_read_that_modifies_state_gets_an_error(does, named):
    async with Cluster(Talk("ann")) as cluster:
        await cluster.send("talk/ann", Say("a"))
        await cluster.idle()
        with pytest.raises(CallFailed, match=f"Talk.on_history is read-only, (and|but) .* {named}"):
            await cluster.call("talk/ann", History(does))
        assert await cluster.call("talk/ann", History()) == ONE


async def test_an_error_may_have_any_text():
    class Impatient(Page, kind="page"):
        failure = Retry(attempts=2)

    async with Cluster(Talk("ann"), Impatient("main")) as cluster:
        for raised, expected in (("Rejected", Rejected), ("ValueError", CallFailed)):
            with pytest.raises(expected, match="ud800"):
                await cluster.call("page/main", Look("talk/ann", does=f"raise {raised}(chr(0xD800))"))
        assert cluster.statistics()["reads_failed"] == 2


async def test_a_long_list_is_read_without_the_running_turns_changes():
    class Long(Talk, kind="long"):
        async def on_start(self, ctx):
            self.lines = [f"{number:0100}" for number in range(20_000)]

    async with Cluster(Long("x")) as cluster:
        await cluster.send("long/x", Say("a"))
        await cluster.send("long/x", Say("b", "ask"))
        await cluster.idle()
        assert (await cluster.call("long/x", History()))[0][20_000:] == ["a"]


async def test_an_agent_with_capture_is_read_as_its_turn_found_it():
    class Own(Agent, kind="own"):
        def __init__(self, name):
            super().__init__(name)
            self.lines = []
            self.lock = threading.Lock()

        def capture(self):
            return self.lines

        def restore(self, state):
            with self.lock:
                self.lines[:] = state

        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            self.lines.append(say.text)
            await ctx.ask("well?")

        @handler(read_only=True)
        def on_history(self, ctx: Context, history: History) -> list[str]:
            return self.lines

    async with Cluster(Own("x")) as cluster:
        await cluster.send("own/x", Say("a"))
        await cluster.idle()
        assert await cluster.call("own/x", History()) == []
        await answer(cluster)
        assert await cluster.call("own/x", History()) == ["a"]


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_read_neither_wakes_nor_begins_an_agent(tmp_path, durability):
    async with Cluster(
        Page("main"), [], hosts=[Talk], idle_after=1, local=str(tmp_path), durability=durability
    ) as cluster:
        cluster.durability = durability
        await cluster.send("talk/ann", Say("a"))
        await cluster.idle()
        cluster.saved = await cluster.epoch()
        await cluster.advance(3)
        DONE.clear()
        assert await cluster.call("talk/ann", History()) == ONE
        assert await cluster.call("talk/new", History()) == EMPTY
        for name in ("ann", "new", "other", "third"):
            assert await cluster.call("page/main", Look(f"talk/{name}")) == (name == "ann")
        await come_back(cluster, "p1", "p2")
        await cluster.idle()
        assert DONE == ["saw 1", "saw 0", "saw 0", "saw 0"]
        assert cluster.statistics()["agents_asleep"] == 1
        with pytest.raises(UnknownAgent):
            cluster["talk/new"]


@pytest.mark.parametrize("cut", [False, True])
async def test_replayed_turn_gets_the_same_read_results(cluster, cut):
    cluster.saved = await cluster.epoch()
    await cluster.send("page/main", Look("talk/ann", asks=True))
    await cluster.idle()
    await cluster.send("talk/ann", Say("a"))
    await cluster.idle()
    if cut:
        cluster.saved = await cluster.epoch()
    await come_back(cluster, "p2")
    await answer(cluster)
    assert cluster["page/main"].seen == 0
    assert [action for action in DONE if action.startswith("saw")] == ["saw 0"]


async def test_a_read_that_is_lost_is_asked_again(cluster, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(reads, "READS_MAX", 0)
        await cluster.send("page/main", Look("talk/ann"))
        await cluster.idle()
        cluster.saved = await cluster.epoch()
        await come_back(cluster, "p1", "p2")
        await cluster.idle()
    assert cluster["page/main"].seen == -1
    await cluster.advance(11)
    assert cluster["page/main"].seen == 0


async def test_a_caller_without_the_class_reads_at_once_too(cluster, monkeypatch):
    monkeypatch.setattr(reads, "_is_read_by_classes", lambda *_: None)
    await cluster.send("talk/ann", Say("a", "ask"))
    for _ in range(3):
        assert await cluster.call("page/main", Look("talk/ann")) == 0
    assert len((await cluster.epoch()).mailbox("talk/ann")) == 2
    await answer(cluster)


async def test_a_read_whose_first_answer_is_lost_does_not_wait_in_the_restored_mailbox(cluster, monkeypatch):
    monkeypatch.setattr(reads, "_is_read_by_classes", lambda *_: None)
    await cluster.send("talk/ann", Say("a", "ask"))
    with monkeypatch.context() as patched:
        patched.setattr(reads, "READS_MAX", 0)
        await cluster.send("page/main", Look("talk/ann"))
        await cluster.idle()
        cluster.saved = await cluster.epoch()
    assert cluster["page/main"].seen == -1
    await come_back(cluster, "p1")
    await cluster.idle()
    assert cluster["page/main"].seen == 0
    await answer(cluster)


@pytest.mark.parametrize("comes", ["on demand", "as a class", "from a function"])
async def test_read_stays_read_only_while_its_host_is_restored(tmp_path, monkeypatch, comes):
    async def slowly(self, order):
        loading.add(self)
        await proceed.wait()
        return await load(self, order)

    load = Restorer._load
    loading = set()
    proceed = asyncio.Event()
    on_demand = comes == "on demand"
    agents = () if on_demand else (Talk("ann"), Page("main"))
    async with Cluster(*agents, hosts=[Talk] * on_demand, local=str(tmp_path)) as cluster:
        start = await cluster.epoch()
        await cluster.send("talk/ann", Say("a", "ask"))
        await cluster.idle()
        if on_demand:
            await cluster.crash("p1")
        else:
            factories = cluster.participants["p2"]._program.factories
            factories["talk"] = Talk if comes == "as a class" else lambda name: Talk(name)  # noqa: PLW0108
        monkeypatch.setattr(Restorer, "_load", slowly)
        placement = None if on_demand else {"p1": [], "p2": ["talk/ann", "page/main"]}
        restore = asyncio.ensure_future(
            cluster.restore(start if on_demand else await cluster.epoch(), placement=placement)
        )
        await until(lambda: len(loading) == (1 if on_demand else 2))

        host = cluster.participants["p1" if on_demand else "p2"]
        gate = host._running().input
        name, version, body = gate.encoded(History())
        asked = Ingest(
            session=0, request=0, agent="talk/ann", name=name, version=version, body=body, encoded=True, call=True
        )
        both = asyncio.gather(gate.take_request(asked), host.call("talk/ann", History(), timeout=10))
        await asyncio.sleep(0)
        proceed.set()
        await restore
        by_coordinator, by_program = await both
        assert by_coordinator.reply, by_coordinator
        assert by_program == EMPTY


async def test_reads_write_nothing(tmp_path):
    def files():
        return {
            path: path.read_bytes()
            for path in tmp_path.rglob("*")
            if "log" in str(path.relative_to(tmp_path)) and path.is_file()
        }

    async with Participant(hosts=[Talk], folder=str(tmp_path)) as host:
        await host.call("talk/ann", Say("a"))
        before = files()
        turns = host.statistics()["turns"]
        for _ in range(20):
            assert await host.call("talk/ann", History(), token="ignored") == ONE
        assert before
        assert files() == before
        assert host.statistics()["turns"] == turns


async def test_only_replies_with_a_token_are_kept(cluster):
    for token in ("", "kept", ""):
        await cluster.call("talk/ann", Say("a"), token=token)
    table = cluster.participant_of("talk/ann")._running().machine.inputs
    assert sum(table.reply(call, owner_of("talk/ann")) is not None for call in {*table.recent_calls("talk/ann")}) == 1
    cluster.saved = await cluster.epoch()
    await come_back(cluster, "p1")
    assert await cluster.call("talk/ann", Say("a"), token="kept") == "a"
    assert cluster["talk/ann"].count == 3


async def test_a_rejection_undoes_the_turn_and_is_the_answer(cluster):
    cluster.saved = await cluster.epoch()
    for _ in range(2):
        with pytest.raises(TooLong) as raised:
            await cluster.call("talk/ann", Say("a", "reject"), token="t")
        assert raised.value == TooLong(3, Say("a", "reject"))
        await come_back(cluster, "p1")
    assert DONE.count("before") == 1
    assert await cluster.call("page/main", Forward(Say("a", "reject"))) == "at most 3"
    await cluster.send("talk/ann", Say("a", "reject"))
    await cluster.idle()
    assert await cluster.call("talk/ann", History()) == EMPTY
    assert cluster.statistics()["turns_failed"] == 0


@pytest.mark.parametrize("then", ["step", "group"])
async def test_a_rejection_passes_through_steps_and_calls(cluster, then):
    with pytest.raises(Rejected, match="the model says no") as raised:
        await cluster.call("page/main", Forward(Say("a", then)))
    assert raised.value.status == 400
    assert DONE == ["refused"]
    assert not cluster.questions()


async def test_a_timeout_names_the_error_and_the_next_call_goes_ahead(tmp_path):
    async with Participant(Talk("ann"), Page("main"), folder=str(tmp_path)) as host:
        with pytest.raises(CallTimeout, match="last attempt has failed with ValueError: 400 too long"):
            await host.call("talk/ann", Say("bad", "fail"), timeout=1)
        assert await host.call("talk/ann", Say("good"), timeout=10) == "good"
        assert "failed with ValueError: 400 too long" in await host.call("page/main", Forward(Say("bad", "fail"), 0.5))
