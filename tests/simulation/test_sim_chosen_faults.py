"""Chosen faults for users' agents, from Python and from a scenario file."""

import asyncio
import json
from dataclasses import dataclass
from itertools import pairwise

import pytest

from cleancut import Agent, ConfigError, Context, DidNotHappen, handler, simulate, value
from cleancut.testing import Fault
from coordinator.cli.root import run as cleancut
from simulations.faults import chosen

CHARGES: list[str] = []


@dataclass
class Bill:
    pass


async def charge(*, token: str) -> str:
    CHARGES.append(token)
    await asyncio.sleep(0.5)
    return "paid"


async def find(token: str) -> str | DidNotHappen:
    return "paid" if token in CHARGES else DidNotHappen()


class Payer(Agent, kind="payer"):
    paid = value(int, default=0)

    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        await ctx.step(charge, resolve=find)
        self.paid += 1


class CarelessPayer(Agent, kind="payer"):
    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        await ctx.step(charge, idempotent=True)


START = [("payer/bob", Bill())] * 5


def payers():
    return [Payer("ann"), Payer("bob")]


def charged_once(cut):
    return len(CHARGES) == len(set(CHARGES))


def all_paid(cut):
    return "payer/bob" in cut.agents() and cut.state("payer/bob")["paid"] == len(START) == len(CHARGES)


def run(*faults, agents=payers, **options):
    options = {"seeds": [1], "invariant": charged_once, "eventually": all_paid, **options}
    return simulate(agents, start=START, reset=CHARGES.clear, faults=faults, **options).outcomes[0]


@pytest.fixture(autouse=True)
def replay_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))


async def ask_model() -> str:
    await asyncio.sleep(0.3)
    return "fine"


def reviewing_payer(**options):
    class ReviewingPayer(Agent, kind="payer"):
        paid = value(int, default=0)

        @handler
        async def on_bill(self, ctx: Context, bill: Bill) -> None:
            await ctx.step(ask_model, repeatable=True)
            await ctx.step(charge, **options)
            self.paid += 1

    return lambda: [ReviewingPayer("ann"), ReviewingPayer("bob")]


def crash_in_steps(agents, seeds, **aim):
    fault = Fault("crash", "payer/bob", when="step-returned", **aim)
    checks = {"invariant": charged_once, "eventually": all_paid, "patience": 15}
    return simulate(agents, start=START, reset=CHARGES.clear, faults=[fault], seeds=seeds, **checks)


def test_a_fault_hits_the_step_that_it_names_and_the_picture_shows_it(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_EXPLAIN", str(tmp_path / "run.svg"))
    with pytest.raises(AssertionError, match="steps that were hit: charge") as failure:
        crash_in_steps(reviewing_payer(idempotent=True), [1], step="charge")
    assert "payer/bob: charge on p2" in str(failure.value)
    assert (tmp_path / "run.svg").read_text().count(">payer/bob: charge</text>") >= 2


def test_without_a_name_seeds_take_the_steps_in_turn(monkeypatch):
    assert crash_in_steps(reviewing_payer(resolve=find), range(3)).steps_hit == {"ask_model": 2, "charge": 1}
    monkeypatch.setenv("SIM_SEED", "1")
    assert crash_in_steps(reviewing_payer(resolve=find), range(3)).steps_hit == {"charge": 1}


def test_a_later_step_that_only_waits_in_doubt_gives_a_warning_unless_it_is_named():
    with pytest.warns(RuntimeWarning, match="step='charge'"):
        assert crash_in_steps(reviewing_payer(), range(2)).steps_hit == {"ask_model": 2}


def test_a_wrong_step_is_reported_with_the_right_ones():
    with pytest.raises(AssertionError, match="the target's steps were ask_model, charge"):
        crash_in_steps(reviewing_payer(resolve=find), [1], step="chrage")
    with pytest.raises(ConfigError, match="needs a moment of a step"):
        Fault("crash", "payer/bob", at="2s", step="charge")


EFFECTS = {
    "crash payer/bob": {"crash": 1},
    "crash leader": {"crash-coordinator": 1},
    "freeze p2": {"pause": 1},
    "freeze leader": {"pause-coordinator": 1},
    "partition payer/bob": {"partition": 1, "block-control": 1},
    "partition leader": {"isolate-coordinator": 1, "block-control": 2},
    "leader-change": {"depose": 1},
    "store-down": {"store-down": 1},
    "database-down": {"database-down": 1},
    "deploy": {"deploy": 2},
    "broker-down": {"broker-down": 1},
    "disk-full": {"disk-full": 1},
    "outage": {"outage": 1},
}


@pytest.mark.thorough(but=["database-down", "deploy"])
@pytest.mark.parametrize("fault", EFFECTS)
def test_each_kind_fires_and_the_agents_finish_their_work(fault):
    assert run(Fault(*fault.split(), at="2s", duration="4s")).fired == EFFECTS[fault]


@pytest.mark.thorough(but=["rollback-loaded"])
@pytest.mark.parametrize("moment", chosen.MOMENTS)
def test_each_moment_triggers_its_fault(moment):
    outcome = run(Fault("crash", "p1", at=3), Fault("crash", "leader", when=moment))
    assert outcome.fired == {"crash": 1, "crash-coordinator": 1}


def test_a_crash_after_a_step_finds_a_double_charge_and_can_be_replayed(tmp_path):
    options = {"agents": tuple, "hosts": [CarelessPayer], "eventually": ()}
    with pytest.raises(AssertionError, match="charged_once is broken"):
        run(Fault("crash", "payer/bob", when="step-returned"), **options)
    (file,) = tmp_path.glob("*.json")
    with pytest.raises(AssertionError, match="charged_once is broken"):
        run(replay=file, **options)


def test_a_fault_waits_for_a_target_at_the_end_of_a_backlog(monkeypatch):
    class Relay(Agent, kind="relay"):
        @handler
        async def on_bill(self, ctx: Context, bill: Bill) -> None:
            await ctx.step(charge, idempotent=True)
            if (number := int(self.id.partition("/")[2])) < 40:
                ctx.send(f"relay/{number + 1}", bill)

    monkeypatch.setattr(chosen, "WAIT_NS", 3_000_000_000)
    fault = Fault("crash", "relay/40", when="step-returned", step="charge")
    simulate(
        hosts=[Relay],
        start=[("relay/1", Bill())],
        faults=[fault],
        reset=CHARGES.clear,
        eventually=lambda _: len(CHARGES) > len(set(CHARGES)) == 40,
        seeds=[0],
    )


def test_a_fault_whose_moment_comes_only_on_another_host_fails_the_test(monkeypatch):
    monkeypatch.setattr(chosen, "WAIT_NS", 1)
    with pytest.raises(AssertionError, match="`crash payer/ann when step-started` never happened"):
        run(Fault("crash", "payer/ann", when="step-started"))


@pytest.mark.parametrize(
    ("arguments", "options", "problem"),
    [
        (["vanish", "p1"], {"at": 1}, "kind 'vanish'"),
        (["crash"], {"at": 1}, "crash needs a target"),
        (["crash", "p1"], {}, "needs a time or a moment"),
        (["crash", "p1"], {"when": "noon"}, "unknown moment 'noon'"),
        (["crash", "p1"], {"at": "soon"}, "not a duration"),
        (["crash", "p3"], {"at": 1}, "unknown target 'p3'"),
        (["crash", "payer/eve"], {"at": 1}, "unknown target 'payer/eve'"),
        (["freeze", "p1"], {"at": 1, "duration": 0}, "has no effect"),
        (["deploy", "leader"], {"at": 1}, "deploy cannot apply to the leader"),
        (["deploy"], {"at": 1}, "deploy cannot apply to agents that lose"),
    ],
)
def test_a_fault_that_cannot_apply_is_refused(arguments, options, problem):
    with pytest.raises(ConfigError, match=problem):
        run(Fault(*arguments, **options), after_loss=True)


@pytest.mark.parametrize(
    ("kind", "remedy"), [("vanish", "remove it"), ("database-down", r'use Fault\("database-down"')]
)
def test_a_named_kind_that_never_happens_is_refused_with_the_way_past(kind, remedy):
    with pytest.raises(ConfigError, match=f"{kind} cannot apply.*{remedy}"):
        run(kind)


def test_a_scenario_file_is_run_drawn_and_validated(tmp_path, capsys):
    file = tmp_path / "scenario.toml"
    text = f"""
        agents = "{__name__}:payers"
        start = "{__name__}:START"
        reset = "{__name__}:CHARGES.clear"
        eventually = "{__name__}:all_paid"
        faults = [{{kind = "partition", target = "payer/bob", at = "2s", duration = 1.5}}]
    """
    file.write_text(text)
    assert cleancut(["simulate", "run", str(file), "--seed", "1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["outcomes"][0]["fired"]["partition"] == 1
    assert cleancut(["simulate", "explain", str(file), "--seed", "1"]) == 0
    assert "partition p2\n2,000.000 ms to 3,500.000 ms" in (tmp_path / "scenario.toml.svg").read_text()
    file.write_text(text.replace("duration", "length"))
    assert cleancut(["simulate", "run", str(file)]) == 2
    assert "unknown field `length`" in capsys.readouterr().err


class Forwarder(Agent, kind="forwarder"):
    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        await asyncio.sleep(0.5)
        ctx.send("stamper/bob", bill)


STAMPS: list[float] = []


async def stamp() -> None:
    STAMPS.append(asyncio.get_running_loop().time())


async def not_stamped(token: str) -> DidNotHappen:
    return DidNotHappen()


class Stamper(Agent, kind="stamper"):
    done = value(int, default=0)

    @handler
    async def on_bill(self, ctx: Context, bill: Bill) -> None:
        await ctx.step(stamp, resolve=not_stamped)
        self.done += 1


@pytest.mark.parametrize(
    ("fault", "stops_work"),
    [("broker-down", True), ("outage", True), ("disk-full stamper/bob", True), ("disk-full forwarder/ann", False)],
)
def test_an_outage_stops_the_work_that_depends_on_it_for_its_duration(fault, stops_work):
    """One host forwards a bill every half second, and the other stamps it in a step. Only the step needs a disk."""
    simulate(
        lambda: [Forwarder("ann"), Stamper("bob")],
        start=[("forwarder/ann", Bill())] * 8,
        faults=Fault(*fault.split(), at="3s", duration="5s"),
        eventually=lambda cut: "stamper/bob" in cut.agents() and cut.state("stamper/bob")["done"] == 8,
        reset=STAMPS.clear,
        durability="epoch",
        seeds=[1],
    )
    longest_pause = max(later - earlier for earlier, later in pairwise(STAMPS))
    assert (longest_pause >= 5) == stops_work


@pytest.mark.parametrize("fault", ["outage p1", "broker-down p1", "disk-full leader"])
def test_an_outage_with_an_impossible_target_is_refused(fault):
    with pytest.raises(ConfigError, match=r"remove the target|name an agent"):
        Fault(*fault.split(), at="2s")


def test_a_full_disk_is_refused_where_logs_are_in_a_database():
    with pytest.raises(ConfigError, match="logs are not on disks"):
        run(Fault("disk-full", at="2s"), Fault("database-down", at="2s"))
