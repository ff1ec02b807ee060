"""How each end came about, how often its function ran, and who decided."""

import asyncio
import os
import shutil
import sys
from collections import Counter
from dataclasses import dataclass

import pytest

from participant import (
    Agent,
    Backoff,
    Context,
    DeadLetter,
    DidNotHappen,
    Happened,
    NotDone,
    Participant,
    Retry,
    StepFailed,
    Stop,
    current,
    handler,
)
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.waiting import until

CALLS = Counter()
QUICKLY = Backoff(first=0.001)


@dataclass
class Pay:
    way: str


def transfer(way: str) -> str:
    CALLS[way] += 1
    if way == "busy" and CALLS[way] < 4:
        raise NotDone("busy")
    if CALLS["closed"] or (way == "doubt, then closed" and CALLS[way] > 1):
        raise NotDone("closed")
    if way == "declined" and CALLS[way] == 1:
        raise StepFailed("declined")
    if way.startswith("doubt") and CALLS[way] == 1:
        raise ConnectionError("the bank hung up")
    return "T-1"


class Payout(Agent, kind="payout"):
    failure = Retry(attempts=2, backoff=QUICKLY, then=DeadLetter())

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        options = {
            "busy": {"idempotent": True, "retry": Retry(attempts=2, backoff=QUICKLY)},
            "doubt, then closed": {"idempotent": True, "key": "rent"},
            "doubt resolved": {"resolve": lambda token: "T-1"},
            "rent": {"idempotent": True, "key": "rent"},
            "keyed": {"key": "once"},
            "diverges": {"intent": ctx.attempt},
        }
        await ctx.step(transfer, pay.way, **options.get(pay.way, {}))
        if (pay.way == "broken" and not CALLS["fixed"]) or (pay.way == "diverges" and ctx.attempt == 1):
            raise ValueError("no address")
        if pay.way == "asks":
            ctx.write_off()
            await ctx.ask("Close it?")


class Strict(Payout, kind="strict"):
    failure = Stop()


@pytest.fixture
def ends(cleancut):
    CALLS.clear()

    async def of(token):
        """Each turn's outcome and who decided, with the same of its steps."""
        return [
            (
                f"{turn['outcome']} {turn.get('decided_by', '')}".strip(),
                *((step["how"], step["runs"], step.get("decided_by")) for step in turn["steps"]),
            )
            for turn in sorted((await cleancut("task", "show", token, "--json"))["turns"], key=lambda x: x["number"])
        ]

    return of


RAN = ("ran", 1, None)
RECORDED = ("recorded", 0, None)


async def test_each_step_outcome_is_distinguished_and_counts_actual_calls(folder, cleancut, ends):
    async with Participant(hosts=[Payout], folder=folder) as desk:
        for way in ("busy", "doubt resolved", "keyed"):
            await desk.call("payout/a", Pay(way), token=way)
        await desk.call("payout/a", Pay("keyed"), token="same key")
        for way in ("doubt-yes", "doubt-no", "diverges"):
            await desk.ingest(f"payout/{way}", Pay(way), token=way)
        await until(lambda: len(desk.parked) == 3)
        parked = {parked_turn.message.token: parked_turn for parked_turn in desk.parked}
        assert await ends("doubt-yes") == [("open", ("in-doubt", 1, None))]
        assert "the bank hung up" in parked["doubt-yes"].reason
        await desk.settle(parked["doubt-yes"].token, Happened("T-1"))
        await cleancut("steps", "settle", parked["doubt-no"].token, "--did-not-happen")
        await cleancut("steps", "settle", parked["diverges"].token, "--take-recorded")
        await desk.wait_idle()
        assert await ends("busy") == [("committed", ("ran", 4, None))]
        assert await ends("doubt resolved") == [("committed", ("resolved", 1, None))]
        assert await ends("keyed") + await ends("same key") == [("committed", RAN), ("committed", RECORDED)]
        assert await ends("doubt-yes") == [("committed", ("settled", 1, "program"))]
        assert "ran twice, an earlier call settled as not done by operator" in await cleancut(
            "task", "show", "doubt-no"
        )
        assert await ends("diverges") == [("settled operator",), ("committed", RAN)]
        assert {effect["why"] for effect in (await cleancut("steps", "list", "--json"))["effects"]} == {""}


async def test_a_later_attempt_that_did_nothing_leaves_the_step_in_doubt(folder, cleancut, ends):
    async with Participant(hosts=[Payout], folder=folder) as desk:
        await desk.ingest("payout/a", Pay("doubt, then closed"), token="rent")
        await desk.wait_idle()
        await until(lambda: desk.dead_letters)
        assert (await ends("rent"))[-1][1:] == (("in-doubt", 2, None),)
        listed = await cleancut("steps", "list", "--in-doubt", "--json")
        assert [step["name"] for step in listed["effects"]] == ["transfer"]


@pytest.mark.parametrize("cut_in_the_turn", [False, True])
async def test_after_a_restore_a_payment_and_an_answer_are_listed_once(folder, cleancut, ends, cut_in_the_turn):
    async with Participant(Payout("a"), folder=folder) as desk:
        await cleancut("epoch", "trigger", "--name", "before")
        await desk.ingest("payout/a", Pay("asks"), token="t")
        (question,) = await until(desk.questions)
        await cleancut("epoch", "trigger", "--name", "within")
        await desk.answer(question.token, True)
        await desk.wait_idle()
        await cleancut("epoch", "restore", "within" if cut_in_the_turn else "before", "--yes")
        await desk.wait_quiet()
        assert await ends("t") == [
            ("committed", RAN, ("answered", None, "program")),
            ("committed", RECORDED, ("recorded", None, "program")),
        ]


@pytest.mark.parametrize(("kind", "calls"), [(Strict, 2), (Payout, 3)])
async def test_after_a_restore_the_calls_that_did_not_happen_still_count(folder, cleancut, ends, kind, calls):
    async with Participant(kind("a"), folder=folder) as desk:
        await cleancut("epoch", "trigger", "--name", "before")
        CALLS["closed"] = 1
        await desk.ingest(f"{kind.kind}/a", Pay("late"), token="t")
        await until(lambda: desk.stopped or desk.dead_letters)
        CALLS["closed"] = 0
        await cleancut("epoch", "restore", "before", "--yes")
        await desk.wait_quiet()
        assert (await ends("t"))[-1] == ("committed", ("ran", calls, None))
        assert CALLS["late"] == calls


async def test_history_records_who_retried_dropped_resumed_or_cancelled(folder, cleancut, ends):
    async with Participant(hosts=[Payout, Strict], folder=folder) as desk:
        for agent in ("payout/retried", "payout/dropped", "strict/a"):
            await desk.ingest(agent, Pay("broken"), token=agent)
        await desk.ingest("payout/declined", Pay("declined"), token="declined")
        for name in "abc":
            await desk.ingest(f"payout/{name}", Pay("asks"), token=name)
        await until(lambda: len(set(desk.dead_letters)) == 3 == len(desk.questions()) and desk.stopped)
        CALLS["fixed"] = 1
        await desk.drop_dead_letters(agent="payout/dropped")
        await cleancut("dead-letters", "retry", "--all")
        await cleancut("agent", "resume", "strict/a")
        await cleancut("agent", "cancel", "payout/a")
        await desk.cancel("payout/b")
        await desk.call("payout/c", Pay("plain"), when_busy="cancel")
        await desk.wait_idle()
        again = [("retried operator",), ("committed", RECORDED)]
        assert await ends("payout/retried") == [("dead-letter", RAN), *again]
        assert await ends("strict/a") == [("stopped", RAN), *again]
        assert (await ends("declined"))[-1] == ("committed", RECORDED, RAN)
        assert await ends("payout/dropped") == [("dead-letter", RAN), ("dropped program",)]
        for name, by in zip("abc", ("operator", "program", "a newer input"), strict=True):
            assert await ends(name) == [(f"cancelled {by}", RAN, ("cancelled", None, None))]
        shown = await cleancut("task", "show", "payout/retried")
        assert shown.index("dead-letter") < shown.index("retried by operator") < shown.index("committed")


@pytest.mark.parametrize(("lost", "gap"), [("the effect ledger", "main/"), ("all since a backup", "recover/")])
async def test_a_count_is_a_lower_bound_while_calls_may_be_unknown(folder, cleancut, tmp_path, lost, gap):
    CALLS.clear()

    async def counted(desk, way, token):
        await desk.call("payout/a", Pay(way), token=token)
        (step,) = (await cleancut("task", "show", token, "--json"))["turns"][-1]["steps"]
        return step["runs"], step["runs_exact"], step["summary"]

    async def open_gaps():
        return [row["gap"] for row in (await cleancut("status", "--json"))["alerts"]["listed"] if row["gap"]]

    async def none_is_open():
        return not await open_gaps()

    async with Participant(Payout("a"), folder=folder, durability="epoch") as desk:
        await cleancut("backup", tmp_path / "copy")
        assert await counted(desk, "rent", "before") == (1, True, "done")
    if lost == "the effect ledger":
        shutil.rmtree(folder / "local")
    else:
        shutil.rmtree(folder)
        await cleancut("recover", "--from", tmp_path / "copy")
    async with Participant(Payout("a"), folder=folder, durability="epoch") as desk:
        assert await counted(desk, "rent", "in the gap") == (1, False, "done, ran at least once")
        assert CALLS["rent"] == 2
        (name,) = await until(open_gaps)
        assert name.startswith(gap)
        await cleancut("steps", "close-gap", name)
        await until(none_is_open)
        assert await counted(desk, "plain", "after") == (1, True, "done")


async def approve() -> bool:
    CALLS["approve"] += 1
    return await current().ask("Pay it?", answer=bool)


class Sleepy(Agent, kind="sleepy", sleeps_while_waiting=True):
    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        await ctx.step(transfer, pay.way)
        await ctx.step(approve, repeatable=True)


async def test_a_step_reentered_after_its_turn_slept_is_counted_as_two_runs(folder, cleancut, ends):
    async with Participant(hosts=[Sleepy], folder=folder, idle_after=0.05) as desk:
        await desk.ingest("sleepy/a", Pay("plain"), token="t")
        await until(lambda: desk.statistics()["turns_put_away"])
        await desk.answer(desk.questions()[0].token, True)
        await desk.wait_quiet()
        assert (await ends("t"))[0][:3] == ("committed", RAN, ("ran", CALLS["approve"], None))
        assert ", ran twice" in await cleancut("task", "show", "t")


async def die_in_doubt(path):
    async with Participant(hosts=[Payout], folder=path) as desk:
        await desk.ingest("payout/a", Pay("doubt"), token="doubt")
        await until(lambda: desk.parked)
        await desk.ingest("payout/b", Pay("asks"), token="asks")
        await until(desk.questions)
        os._exit(9)


async def test_a_crash_loses_neither_a_count_nor_the_error_of_a_step_in_doubt(folder, cleancut, ends):
    program = f"from {__name__} import *; asyncio.run(die_in_doubt({str(folder)!r}))"
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, cwd=ROOT, env=ENVIRONMENT)
    assert await child.wait() == 9
    assert "the bank hung up" in (await cleancut("steps", "list", "--in-doubt", "--json"))["effects"][0]["why"]
    assert await ends("doubt") == [("open", ("in-doubt", 1, None))]
    CALLS["doubt"] = 1
    async with Participant(hosts=[Payout], folder=folder) as desk:
        (parked,) = await until(lambda: desk.parked)
        assert "in doubt, ran once: ConnectionError: the bank hung up" in await cleancut("task", "show", "doubt")
        await desk.settle(parked.token, DidNotHappen())
        await desk.answer((await until(desk.questions))[0].token, True)
        await desk.wait_idle()
        assert await ends("doubt") == [("committed", ("ran", 2, "program"))]
        assert (await ends("asks"))[0][:2] == ("committed", RAN)
