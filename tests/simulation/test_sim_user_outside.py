"""Users' agents in `simulate` have steps, questions, calls and outputs, and come back after a crash."""

import asyncio
import time
from collections import Counter
from dataclasses import dataclass

import pytest

from participant import (
    Agent,
    Context,
    DeadLetter,
    DidNotHappen,
    Happened,
    QuestionExpired,
    Rejected,
    Stop,
    handler,
    keyed,
)
from protocol.errors import ConfigError
from simulations import simulate

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.fixture(autouse=True)
def _replay_files(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))


@dataclass(frozen=True)
class Trip:
    city: str


CITIES = ["Graz", "Lyon", "Oslo", "Pisa"]


class Services:
    def __init__(self):
        self.booked = []

    async def flight(self, city, *, token):
        self.booked.append((f"flight {city}", token))
        await asyncio.sleep(0.7)
        return token

    def hotel(self, city, *, token):
        self.booked.append((f"hotel {city}", token))
        time.sleep(0.9)
        return token

    def find(self, token):
        return token if any(token == known for _, known in self.booked) else DidNotHappen()


class Pricer(Agent, kind="pricer"):
    @handler
    def on_trip(self, ctx: Context, trip: Trip) -> int:
        return ord(trip.city[0])


class Planner(Agent, kind="planner"):
    trips = keyed(str, int)
    failure = DeadLetter()

    def __init__(self, name, work):
        super().__init__(name)
        self._work = work

    @handler
    async def on_trip(self, ctx: Context, trip: Trip) -> None:
        await self._work(ctx, trip.city)
        self.trips[trip.city] = self.trips.get(trip.city, 0) + 1


def plan(work, **options):
    options = {"seeds": [1], "faults": [], "start": [("planner/main", Trip("Graz"))], **options}
    return simulate(lambda: [Planner("main", work), Pricer("main")], **options)


def booking(services, *, resolve):
    async def work(ctx, city):
        flight, hotel, price, wanted = await asyncio.gather(
            ctx.step(services.flight, city, resolve=resolve),
            ctx.step(services.hotel, city, resolve=resolve),
            ctx.call("pricer/main", Trip(city), timeout=None),
            ctx.ask(f"Breakfast in {city}?", answer=bool),
        )
        ctx.emit("tickets", [city, flight, hotel, price, wanted])

    return work


def all_planned(cut):
    return cut.state("planner/main")["trips"] == dict.fromkeys(CITIES, 1)


def under_crashes(services, work, **options):
    def booked_once(cut):
        assert max(Counter(what for what, _ in services.booked).values(), default=1) == 1
        assert len(cut.state("planner/main")["trips"]) + len(cut.mailbox("planner/main")) == len(CITIES)

    options = {"invariant": booked_once, "eventually": all_planned, "seeds": range(3), **options}
    return plan(
        work,
        start=[("planner/main", Trip(city)) for city in CITIES],
        faults=["crash"],
        sinks=["tickets"],
        answer=lambda asked: "Oslo" in asked.question,
        reset=services.booked.clear,
        **options,
    )


def happened(found):
    return sum((Counter(outcome.probes) + Counter(outcome.fired) for outcome in found.outcomes), Counter())


@pytest.mark.parametrize("durability", ["epoch", "turn"])
def test_tools_in_parallel_are_done_once_and_their_outputs_come_once_through_crashes(durability):
    services = Services()
    resolved = []

    def find(token):
        resolved.append(token)
        return services.find(token)

    found = under_crashes(services, booking(services, resolve=find), durability=durability)
    assert resolved, "a crash came in the middle of a step"
    assert bool(happened(found)["restore.loaded_epoch"]) == (durability == "epoch")
    for outputs in found.outputs.values():
        assert [(city, price, wanted) for city, _, _, price, wanted in outputs["tickets"]] == [
            (city, ord(city[0]), city == "Oslo") for city in CITIES
        ]
    tokens = dict(services.booked)
    for city, flight, hotel, *_ in found.outputs[2]["tickets"]:
        assert flight == tokens[f"flight {city}"]
        assert hotel == tokens[f"hotel {city}"]


def test_an_effect_that_is_no_step_is_found_to_happen_twice():
    services = Services()
    with pytest.raises(AssertionError, match="booked_once is broken") as caught:
        under_crashes(services, lambda ctx, city: services.flight(city, token=""))
    assert "NOT REPRODUCIBLE" not in str(caught.value)


@pytest.mark.thorough
def test_a_step_in_doubt_waits_for_the_function_that_settles_it_and_is_reported_without_one():
    services = Services()
    settled = []

    def settle(turn):
        settled.append(turn.step)
        found = services.find(turn.token)
        return found if isinstance(found, DidNotHappen) else Happened(found)

    under_crashes(services, booking(services, resolve=None), settle=settle)
    assert settled
    with pytest.raises(
        AssertionError, match=r"(?s)all_planned is broken \(liveness\).*put aside: .*may or may not have happened"
    ):
        under_crashes(services, booking(services, resolve=None), patience=10)


def test_the_sleep_of_a_plain_step_takes_virtual_time():
    took = []

    async def work(ctx, city):
        began = asyncio.get_running_loop().time()
        await ctx.step(lambda: time.sleep(20) or asyncio.run(asyncio.sleep(0)))
        took.append(asyncio.get_running_loop().time() - began)

    sleep = time.sleep
    plan(work)
    assert 20 < took[0] < 22
    assert time.sleep is sleep


@pytest.mark.thorough
@pytest.mark.parametrize("seconds", [2, 3600])
def test_an_unanswered_question_expires_and_does_not_count_as_stuck(seconds):
    asked = []

    async def work(ctx, city):
        try:
            await ctx.ask("Window?", timeout=seconds)
        except QuestionExpired:
            ctx.emit("tickets", "aisle")

    found = plan(work, answer=lambda question: asked.append(question.agent) or ..., sinks="tickets", patience=5)
    assert asked == ["planner/main"]
    assert found.outputs == {1: {"tickets": ["aisle"] if seconds == 2 else []}}


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (None, r"(?s)waiting for ever.*planner/main asks 'Window\?'; pass answer=\.\.\."),
        (lambda asked: "yes", r"answer is broken .*the value returned for 'Window\?' is refused"),
        (lambda asked: 1 // 0, r"answer is broken .*it raised ZeroDivisionError"),
    ],
)
def test_a_question_without_a_proper_answer_fails_the_test_by_name(answer, words):
    with pytest.raises(AssertionError, match=words):
        plan(lambda ctx, city: ctx.ask("Window?", answer=bool), answer=answer, patience=3)


async def fails_in_graz(ctx, city):
    if city == "Graz":
        ctx.emit("tickets", city)


def test_a_handler_that_never_succeeds_is_refused_with_the_way_past():
    with pytest.raises(ConfigError, match=r"on_trip never succeeded in 1 attempts.*no such sink.*eventually="):
        plan(fails_in_graz)


def test_a_handler_that_sometimes_succeeds_passes():
    assert not plan(fails_in_graz, start=[("planner/main", Trip(city)) for city in CITIES]).only_failed


def test_a_handler_that_rejects_every_message_passes():
    async def rejects(ctx, city):
        raise Rejected(f"no trains to {city}")

    assert not plan(rejects).only_failed


def test_a_handler_that_is_meant_to_fail_passes_if_the_test_says_what_comes_of_it():
    with pytest.warns(RuntimeWarning, match="Planner.on_trip never succeeded") as said:
        found = plan(fails_in_graz, eventually=lambda cut: len(cut.put_aside) > 0)
    assert said[0].filename == __file__
    assert list(found.only_failed) == ["Planner.on_trip"]


@pytest.mark.parametrize(
    ("policy", "step_error", "reasons"),
    [
        pytest.param(DeadLetter(), None, ["It had finished"], id="dead letter"),
        pytest.param(Stop(), None, ["the line is closed"], id="stopped agent"),
        pytest.param(Agent.failure, None, [], id="half-done turn that is retried"),
        pytest.param(Agent.failure, TimeoutError, ["may or may not have happened"], id="step in doubt"),
    ],
)
def test_each_end_of_a_failing_handler_can_be_expected(monkeypatch, policy, step_error, reasons):
    monkeypatch.setattr(Planner, "failure", policy)
    booked = []

    async def book(city):
        booked.append(city)
        if step_error:
            raise step_error

    async def work(ctx, city):
        await ctx.step(book, city)
        raise ValueError("the line is closed")

    def has_ended_as_expected(cut):
        assert booked == ["Graz"]
        assert all(wanted in reason for wanted, reason in zip(reasons, cut.put_aside, strict=True))

    with pytest.raises(ConfigError, match="eventually="):
        plan(work, reset=booked.clear)
    with pytest.warns(RuntimeWarning, match="never succeeded"):
        plan(work, reset=booked.clear, eventually=has_ended_as_expected)


def test_a_handler_that_never_succeeds_is_named_if_the_expected_outcome_does_not_come():
    with pytest.raises(AssertionError, match=r"(?s)still false.*on_trip never succeeded"):
        plan(fails_in_graz, eventually=lambda cut: len(cut.put_aside) > 1, patience=3)


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"durability": "trun"}, "unknown value 'trun'"),
        ({"durability": "turn", "after_loss": True}, "agents lose their state"),
        ({"durability": "epoch", "faults": ["local-lost"]}, "do not support local-lost"),
        ({"answer": asyncio.sleep}, "without async"),
    ],
)
def test_arguments_that_are_invalid_are_refused(wrong, words):
    with pytest.raises(ConfigError, match=words):
        plan(None, **wrong)
