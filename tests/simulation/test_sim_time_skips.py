"""`cleancut simulate from` comes to later timers, has slow people, and speaks of the user's program."""

import asyncio
import runpy
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from cleancut.testing import Cluster, Moment
from coordinator.cli.root import run
from tests.simulation import moment_budget as app


@pytest.fixture
def futures(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SIM_DIR", str(tmp_path))
    monkeypatch.setattr(sys, "path", [*sys.path])

    async def record(message):
        async with Cluster(hosts=app.agents, idle_after=0.1) as cluster:
            await cluster.send("budget/main", message)
            for _ in range(3):
                await cluster.advance(0.2)
                await cluster.epoch()
            Moment(cluster.store).save("night.cleancut")

    def play(words, rule="", message=None):
        asyncio.run(record(message or app.Pay()))
        words += f" --rules {app.__name__}:{rule}" * bool(rule)
        code = run(f"simulate from night.cleancut --app {app.__name__} --shrink 0 --out test_it.py {words}".split())
        return code, "".join(capsys.readouterr())

    return play


def test_a_person_is_slower_than_a_timer_and_the_turns_are_shown(futures):
    code, said = futures("--seeds 1..9 --faults none", "paid_in_time")
    assert code == 4, said
    for shown in (said, "".join(ET.parse("test_it.svg").getroot().itertext())):
        assert "question 'May <this> be paid?' answered" in shown
        assert "Expire at budget/main, Pay at reviewer/main, Paid at budget/main" in shown
    with pytest.raises(AssertionError, match="paid_in_time is broken"):
        runpy.run_path("test_it.py")["test_it"]()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("rule", "message"), [("never_filed", None), ("never_filed", app.Archive()), ("never_given_up", app.Pay(600.0))]
)
def test_simulated_futures_reach_later_timers_sleeps_and_timeouts(futures, rule, message):
    assert f"breaks {rule}" in futures("--seeds 1..9 --faults none", rule, message)[1]


def test_unreached_timers_and_their_missing_stand_ins_are_reported(futures, monkeypatch):
    monkeypatch.delattr(app, "stand_ins")
    code, said = futures("--seeds 2..2 --faults none", "paid_in_time")
    assert code == 0, said
    assert "later timers are not tried, because these steps have no recorded result and no stand-in: file_away" in said
    never = [line.partition(": ")[2] for line in said.splitlines() if "this never occurred" in line]
    assert never == ["the timer Archive of budget", "the timer Expire of budget"]


def test_a_missing_answer_is_reported_and_no_test_is_written(futures, monkeypatch):
    monkeypatch.delattr(app, "answer")
    code, said = futures("--seeds 2..99 --faults none")
    assert code == 1
    assert "reviewer/main asks 'May <this> be paid?', and `answer` is missing" in said
    assert not list(Path().glob("test_*"))


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_time_skips_break_no_invariant_and_omit_nothing(futures):
    code, said = futures("--seeds 0..39", message=app.Pay(7200.0))
    assert code == 0, said
    assert "never occurred" not in said, said
