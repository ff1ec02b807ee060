"""A recorded epoch is resumed in `simulate`, in `Cluster.at` and under `cleancut simulate from`."""

import asyncio
import json
import runpy
import sys
from dataclasses import dataclass

import pytest
from click.testing import CliRunner

from cleancut import Agent, ConfigError, Context, Participant, RecoveryError, handler, keyed, simulate
from cleancut.sinks import FileSink, MemorySink
from cleancut.testing import RUN, Cluster, Moment
from participant.effects.backend import MemoryEffects
from participant.testing.redaction import redacted
from protocol.offline.rows import rows_of
from simulations.commands.simulate import simulate as command
from tests.simulation import moment_shop as shop
from tests.simulation.moment_agents import Buy, Patient, answered
from tests.simulation.moment_shop import KEY, WORLD, Buyer, Diary, Note, Order, Seller
from tests.support.waiting import until

BOUGHT = "shelf of lamp, pretended 500"
SECRETS = (KEY, "hunter2", "Basic abcdefghijk")


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SIM_DIR", str(tmp_path))
    monkeypatch.setattr(sys, "path", [*sys.path])
    WORLD.clear()


@pytest.fixture(scope="module")
def moment():
    async def record():
        sinks = [MemorySink("receipts")]
        async with Cluster(Buyer("main"), Seller("main"), hosts=[Diary], idle_after=0.1, sinks=sinks) as cluster:
            await cluster.send("diary/ann", Note(KEY))
            await cluster.send("diary/bob", Note("asleep"))
            for _ in range(2):
                await cluster.advance(0.1)
                await cluster.epoch()
            await cluster.send("buyer/main", Order("lamp", "hunter2"), headers={"authorization": SECRETS[2]})
            await cluster.idle()
            await cluster.epoch()
            return Moment(cluster.store)

    return asyncio.run(record())


def test_turns_calls_timers_and_sleepers_continue_under_failures_and_no_step_is_done(moment):
    def all_is_noted(cut):
        notes = [sorted(cut.state(f"diary/{name}")["notes"].values()) for name in ("ann", "bob")]
        return notes == [["bought", "reminded", KEY], ["asleep"]]

    seeds = (1, 3, 8)  # the last two have logs of turns
    found = simulate(
        shop.agents, begin=moment, stand_ins=shop.stand_ins, sinks=["receipts"], eventually=all_is_noted, seeds=seeds
    )
    assert found.outputs == {seed: {"receipts": [BOUGHT]} for seed in seeds}
    assert found.statistics()["faults"]
    assert not WORLD


def test_what_is_lacking_is_reported(moment):
    calm = {"begin": moment, "seeds": [2], "faults": []}
    with pytest.raises(ConfigError, match=r"no stand-in: charge \(of buyer/main\)\."):
        simulate(shop.agents, **calm)
    with pytest.raises(ConfigError, match=r"pass sinks=\['receipts'\]"):
        simulate(shop.agents, stand_ins=shop.stand_ins, **calm)
    with pytest.raises(RecoveryError, match="seller/main: nobody here declares it"):
        simulate([Buyer, Diary], **calm)
    with pytest.raises(ConfigError, match="requires begin="):
        simulate(lambda: [Seller("main")], stand_ins={})
    with pytest.raises(ConfigError, match="no file or folder"):
        Moment("nowhere")
    assert not WORLD


async def test_a_cluster_resumes_from_a_moment_and_writes_to_no_real_sink(moment, tmp_path):
    sinks = [FileSink("receipts", tmp_path / "receipts.jsonl")]
    async with Cluster.at(moment, *shop.agents, stand_ins={shop.charge: "pretended 500"}, sinks=sinks) as cluster:
        assert abs(cluster.clock.wall() / 1e9 - moment.time.timestamp()) < 60
        await cluster.advance(3)
        await cluster.epoch()
        await cluster.idle()
        assert cluster.sinks["receipts"].values == [BOUGHT]
        assert sorted(cluster["diary/ann"].notes.values()) == ["bought", "reminded", KEY]
    assert not WORLD
    assert not list(tmp_path.iterdir())
    with pytest.raises(ConfigError, match="no stand-in: charge"):
        async with Cluster.at(moment, *shop.agents) as cluster:
            await cluster.advance(3)
    assert not WORLD


async def test_a_folder_gives_the_results_of_later_steps_and_is_only_read(tmp_path):
    async def run(answers):
        async with Participant(Patient("main"), folder="shop") as participant:
            await participant.ingest("patient/main", Buy(), token="once")
            await until(participant.questions)
            if answers:
                await participant.answer(participant.questions()[0].token, True)
                await until(lambda: WORLD)
                await participant.wait_idle()

    await run(answers=False)
    before = Moment("shop").epoch
    await run(answers=True)
    files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    WORLD.clear()
    assert await answered(Moment("shop", before)) == "shelf of lamp"
    await asyncio.to_thread(
        simulate,
        [Patient],
        begin=Moment("shop", before),
        answer=lambda asked: True,
        eventually=lambda cut: cut.state("patient/main")["got"] == "shelf of lamp",
        seeds=[0],
        faults=[],
    )
    assert not WORLD
    # What is read after the redaction would reach the test's files with its secrets.
    with pytest.raises(ConfigError, match="no stand-in: reserve"):
        await answered(redacted(Moment("shop", before), [Patient])[0])
    assert files == {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert Moment("shop", at="now").epoch > before
    with pytest.raises(ConfigError, match="oldest that is kept"):
        Moment("shop", at="2h ago")


@dataclass(frozen=True)
class Wait:
    seconds: int


class Slow(Agent, kind="slow"):
    got = keyed(tuple[str, int], str)

    @handler
    async def on_wait(self, ctx: Context, wait: Wait) -> None:
        await ctx.ask("Now?", answer=bool)
        await ctx.sleep(wait.seconds)
        self.got["lamp", 1] = await ctx.step(shop.reserve, KEY)


async def slow_moment(seconds=0):
    async with Cluster(Slow("main")) as cluster:
        await cluster.send("slow/main", Wait(seconds))
        await cluster.idle()
        await cluster.epoch()
        return Moment(cluster.store)


def test_step_runs_for_real_on_request_and_a_turn_outlasting_the_faults_is_checked():
    def got_nothing(cut):
        return not cut.state("slow/main")["got"]

    calm = {"answer": lambda asked: True, "invariant": got_nothing, "seeds": [2], "faults": []}
    with pytest.raises(AssertionError, match=r"(?s)got_nothing is broken.*shelf of"):
        simulate([Slow], begin=asyncio.run(slow_moment(12)), stand_ins={"res*": RUN}, **calm)
    assert WORLD


@pytest.mark.parametrize(("name", "said"), [("shared", "Redis"), ("postgresql:7", "PostgreSQL")])
async def test_a_ledger_that_is_not_read_is_reported(name, said, monkeypatch):
    monkeypatch.setattr(MemoryEffects, "ledger_name", name, raising=False)

    async def go_on():
        async with Cluster.at(await slow_moment(), Slow) as cluster:
            await cluster.idle()
            await cluster.answer(cluster.questions()[0].token, True)
            await cluster.advance(1)

    with pytest.raises(ConfigError, match=f"no stand-in: reserve .* steps are in {said}: give its URL"):
        await go_on()


async def test_a_secret_under_a_key_that_is_a_tuple_is_redacted():
    slow = Slow("main")
    slow.got["lamp", 1] = KEY
    async with Cluster(slow) as cluster:
        await cluster.epoch()
        clean, secrets = redacted(Moment(cluster.store), [Slow])
    assert secrets == 1
    assert KEY not in repr([*rows_of(clean.reader())])


class Framed(Agent, kind="framed"):
    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> None:
        def scope():
            try:
                yield
            finally:
                asyncio.get_running_loop()

        next(entered := scope())
        await ctx.ask(f"Leave {entered.__name__}?", answer=bool, timeout=3600)


def test_what_a_killed_turn_raises_when_it_is_collected_is_not_shown(monkeypatch):
    monkeypatch.setattr(sys, "unraisablehook", (shown := []).append)
    simulate(lambda: [Framed("main")], start=[("framed/main", Buy())], seeds=[2], faults=[], patience=1)
    assert not shown


class Relay(Agent, kind="relay"):
    @handler
    def on_buy(self, ctx: Context, buy: Buy) -> None:
        for number in "12":
            ctx.send("diary/ann", Note(self.id[-1] + number))


def test_in_flight_messages_are_reordered_but_keep_per_sender_order():
    async def record():
        async with Cluster(Diary("ann"), Relay("a"), Relay("b")) as cluster:
            for agent in ("relay/a", "relay/b"):
                cluster.participant_of(agent).ingest_nowait(agent, Buy())
            assert len((await cluster.epoch()).in_flight()) == 4
            return Moment(cluster.store)

    def note_the_order(cut):
        orders.add(" ".join(text for _, text in sorted(cut.state("diary/ann")["notes"].items())))

    orders = set()
    simulate([Diary, Relay], begin=asyncio.run(record()), invariant=note_the_order, faults=[], seeds=range(3))
    assert len(orders) > 1
    for order in orders:
        assert order.index("a1") < order.index("a2")
        assert order.index("b1") < order.index("b2")


def contents(moment):
    reader = moment.reader()
    return repr([*rows_of(reader), reader.mailbox("buyer/main")])


def test_a_class_says_what_else_is_secret(moment):
    class Careful(Agent, kind="careful", history=lambda text: text.replace("lamp", "?")):
        pass

    assert "lamp" in contents(redacted(moment, [])[0])
    assert "lamp" not in contents(redacted(moment, [Careful])[0])


def test_the_command_writes_a_test_that_fails_until_the_code_is_fixed(moment, tmp_path, monkeypatch):
    moment.save("night.cleancut")
    words = (
        f"from night.cleancut --app {shop.__name__} --rules {shop.__name__}:never_bought --seeds 2..9 --faults crash"
    )
    done = CliRunner().invoke(command, [*words.split(), "--shrink", "2", "--out", "test_night.py", "--json"])
    assert done.exit_code == 4, done.output
    found = json.loads(done.stdout)
    assert found["broken"] == "never_bought"
    assert found["redacted"] == 3
    assert found["faults"] == 0
    written = "".join(path.read_text() for path in tmp_path.glob("test_night.*") if path.suffix != ".moment")
    assert "<svg" in written
    for secret in SECRETS:
        assert secret in contents(moment)
        assert secret not in written + contents(Moment("test_night.moment"))
    test = runpy.run_path("test_night.py")["test_night"]
    with pytest.raises(AssertionError, match="never_bought is broken"):
        test()
    monkeypatch.setattr(shop, "never_bought", lambda cut: True)
    test()
    assert not WORLD
