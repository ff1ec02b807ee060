"""Faults meet the work of a short program, and a failure lists the turns that led to it."""

import asyncio
import re
from dataclasses import dataclass
from xml.etree import ElementTree

import pytest

from cleancut import Agent, Context, handler, keyed, simulate, value
from cleancut.testing import Fault
from protocol.errors import ConfigError
from simulations.options import Fault as ScheduledFault
from simulations.options import Options, Run
from simulations.user_agents.work import Work, with_aimed_faults

pytestmark = [pytest.mark.simulation, pytest.mark.filterwarnings("error:simulate. no fault met work")]


@pytest.fixture(autouse=True)
def replay_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))


@dataclass
class Ball:
    passes_left: int
    pause: float = 0


class Player(Agent, kind="player"):
    catches = value(int, default=0)

    @handler
    async def on_ball(self, ctx: Context, ball: Ball) -> None:
        self.catches = self.count()
        if ball.pause:
            await ctx.sleep(ball.pause)
        if ball.passes_left:
            ctx.send("player/bob" if self.name == "ann" else "player/ann", Ball(ball.passes_left - 1, ball.pause))

    def count(self) -> int:
        return self.catches + 1


class ForgetfulPlayer(Player, kind="player"):
    """Counts in an attribute, which a crash resets and a rollback does not."""

    _count = 0

    def count(self) -> int:
        self._count += 1
        return self._count


def all_are_counted(cut):
    return bool(cut.messages()) or cut.total("catches") == 20


def rally(player=Player, *, pause=0, **options):
    start = [("player/ann", Ball(19, pause))]
    return simulate(lambda: [player("ann"), player("bob")], start=start, invariant=all_are_counted, **options)


def test_an_aimed_fault_finds_a_bug_of_a_short_program_and_its_saved_run_needs_no_rehearsal(tmp_path):
    with pytest.raises(AssertionError, match="all_are_counted is broken") as found:
        rally(ForgetfulPlayer, faults=["crash"], seeds=range(3))
    assert re.search(r"faults that met work: [1-9]", str(found.value))
    assert "FAULT crash p" in str(found.value)

    (file,) = tmp_path.glob("*.json")
    runs = []
    with pytest.raises(AssertionError) as replayed:
        rally(ForgetfulPlayer, replay=file, reset=lambda: runs.append(1))
    assert str(replayed.value).partition("kept:")[0] == str(found.value).partition("kept:")[0]
    assert len(runs) == 2, "the run, and the repetition that every failure gets"


def test_the_correct_program_passes_and_counts_the_faults_that_met_work():
    result = rally(faults=["crash"], seeds=[0])
    assert result.statistics()["faults_met_work"] == result.faults_met_work > 0


@pytest.mark.parametrize("strict", [3, True])
def test_strict_changes_no_run(strict):
    (given,), (omitted,) = (rally(faults=["crash"], seeds=[0], **more).outcomes for more in ({"strict": strict}, {}))
    assert given.digest == omitted.digest


@pytest.mark.parametrize("strict", [False, 0, 1, 2])
def test_a_lower_level_is_refused_with_the_upgrade_step(strict):
    with pytest.raises(ConfigError, match=r"strict.*Remove the setting"):
        rally(strict=strict)


def test_a_chosen_fault_after_the_work_warns():
    with pytest.warns(RuntimeWarning, match="no fault met work.*came at 3.000 s: give the Fault an at="):
        rally(faults=[Fault("crash", "player/bob", at="3s")], seeds=[0])


@pytest.mark.parametrize(
    ("faults", "pause", "met"),
    [
        pytest.param([], 0, 0, id="no faults"),
        pytest.param([Fault("crash", "player/bob", at="3s")], 0.2, 1, id="during the work"),
        pytest.param([Fault("broker-down", at=0, duration="2s")], 0, 1, id="from before the work into it"),
        pytest.param([Fault("crash", "player/bob", at="3s")], 3600, 1, id="in a turn that outlasts the run"),
    ],
)
def test_look_alikes_do_not_warn(faults, pause, met):
    assert rally(faults=faults, pause=pause, seeds=[0], patience=2).faults_met_work == met


@pytest.mark.parametrize("seed", range(10))
def test_only_random_faults_are_aimed_and_each_gets_the_participant_of_its_turn(seed):
    faults = [
        ScheduledFault(kind="block", at_ns=5000, who="p1", other="p2"),
        ScheduledFault(kind="crash-at", at_ns=6000, point="local.encoded"),
        ScheduledFault(kind="chosen-crash", at_ns=7000, who="p1"),
    ]
    run = Run(options=Options(seed=seed, nodes=2), faults=faults)
    aimed, *others = with_aimed_faults(run, [Work("p2", sent=100, began=200, ended=300)]).faults
    assert others == faults
    assert (aimed.kind, aimed.who, aimed.other) == ("block", "p2", "p1")
    assert 100 < aimed.at_ns < 300


# --- a contract net ---------------------------------------------------------------------------------------------------


@dataclass
class Job:
    job: int


@dataclass
class Bid:
    job: int
    price: int


@dataclass
class Close:
    pass


class Contractor(Agent, kind="contractor"):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.offers: list[int] = []

    def capture(self) -> object:
        return {"offers": self.offers}

    def restore(self, state) -> None:
        self.offers = state["offers"]

    @handler
    def on_job(self, ctx: Context, job: Job) -> None:
        self.offers.append(job.job)
        ctx.send("manager/main", Bid(job.job, price=100 * job.job + len(self.name)))


class Manager(Agent, kind="manager"):
    job = value(int, default=0)
    bids = keyed(str, int)
    awards = keyed(int, int)

    @handler
    def on_close(self, ctx: Context, close: Close) -> None:
        if self.bids:
            self.awards[self.job] = min(self.bids.values())
        self.bids.clear()
        if self.job < 8:
            self.job += 1
            ctx.send("contractor/ann", Job(self.job))
            ctx.send("contractor/bert", Job(self.job))
            ctx.after(0.5, Close())

    @handler
    def on_bid(self, ctx: Context, bid: Bid) -> None:
        self.bids.setdefault(ctx.source, bid.price)  # the bug: a late bid counts for the next job


def each_price_is_of_its_job(cut):
    return all(price // 100 == job for job, price in cut.state("manager/main")["awards"].items())


def failure_of_contract_net(**options):
    with pytest.raises(AssertionError) as failure:
        simulate(
            lambda: [Manager("main"), Contractor("ann"), Contractor("bert")],
            start=[("manager/main", Close())],
            seeds=[0],
            **options,
        )
    return str(failure.value)


def test_the_message_and_the_picture_show_the_late_bid_with_its_fault(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_EXPLAIN", str(tmp_path / "run.svg"))
    freeze = Fault("freeze", "contractor/bert", at="2.9s", duration="0.8s")
    message = failure_of_contract_net(invariant=each_price_is_of_its_job, faults=[freeze])
    picture = "\n".join(ElementTree.parse(tmp_path / "run.svg").getroot().itertext())

    job, price = re.search(r"changed awards\[(\d+)\]: unset -> (\d+04)", message).groups()  # Bert's prices end in 04
    late_bid = f'manager/main on p1: Bid {{"job": {int(job) - 1}, "price": {price}}} from contractor/bert'
    for text in (message, picture):
        after_the_fault = text.partition("FAULT pause p3")[2]
        assert f'changed state["offers"]: appended [{int(job) - 1}]' in after_the_fault
        assert f'changed bids["contractor/bert"]: unset -> {price}' in after_the_fault.partition(late_bid)[2]
    number = re.search(rf"(\d+)  {re.escape(late_bid)}", picture)[1]
    assert re.search(rf"^(\d+, )*{number}(, \d+)* Bid$", picture, re.MULTILINE), "the turn is marked on its line"


def test_a_failure_without_a_cut_lists_the_last_turns_and_says_how_many_it_leaves_out():
    message = failure_of_contract_net(eventually=lambda cut: False, patience=1, faults=[])
    assert "the last 20 of 41 turns before the failure:" in message
    assert "changed awards[8]: unset -> 803" in message


def test_a_step_that_an_unfinished_turn_repeats_is_listed_before_and_after_the_crash():
    charges = []

    async def charge() -> None:
        charges.append(1)
        await asyncio.sleep(30)

    class Payer(Agent, kind="payer"):
        @handler
        async def on_job(self, ctx: Context, job: Job) -> None:
            await ctx.step(charge, idempotent=True)

    with pytest.raises(AssertionError) as failure:
        simulate(
            lambda: [Payer("ann")],
            start=[("payer/ann", Job(7))],
            reset=charges.clear,
            invariant=lambda cut: len(charges) < 2,
            faults=[Fault("crash", "payer/ann", at="4s")],
            seeds=[0],
        )
    assert re.findall(r" ms {6}(.*)", str(failure.value)) == [
        'payer/ann on p1: Job {"job": 7} from outside/ingest  began, and has not ended',
        "payer/ann on p1: step charge starts",
        "FAULT crash p1",
        "payer/ann on p1: step charge starts",
    ]


def test_a_pickled_field_is_named_and_a_large_state_is_not_compared():
    class Pickler(Agent, kind="pickler", serializer="cloudpickle"):
        jobs = frozenset()

        def capture(self) -> object:
            return self.jobs

        def restore(self, state) -> None:
            self.jobs = state

        @handler
        def on_job(self, ctx: Context, job: Job) -> None:
            self.jobs |= {job.job}

    class Hoarder(Agent, kind="hoarder"):
        text = value(str, default="")

        @handler
        def on_job(self, ctx: Context, job: Job) -> None:
            self.text = "x" * 70_000

    with pytest.raises(AssertionError) as failure:
        simulate(
            lambda: [Pickler("a"), Hoarder("b")],
            start=[("pickler/a", Job(1)), ("hoarder/b", Job(1))],
            invariant=lambda cut: bool(cut.messages()),
            faults=[],
            seeds=[0],
        )
    assert "changed state (cloudpickle)" in str(failure.value)
    assert "not compared: the state has more than 64 KiB" in str(failure.value)
