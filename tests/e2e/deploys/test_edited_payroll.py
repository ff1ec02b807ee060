"""A deploy edits an open payroll, on real processes that are killed in between."""

import sys
from contextlib import contextmanager

import pytest

from cleancut import BlockingClient
from tests.e2e.web_ui.page_rig import process
from tests.support.clusters.cli_cluster import ROOT
from tests.support.waiting import block_until

ORIGINAL = (ROOT / "tests/e2e/programs/monthly_payroll.py").read_text()
LOOP = "    for payee in"
PAYMENT = "await pay(ctx, payee)\n"
OUTAGE = "        if ctx.attempt == 1:\n            raise ConnectionError('the accounts are unavailable')\n"


@contextmanager
def worker(tmp_path, source):
    program = tmp_path / "payroll.py"
    program.write_text(source)
    with process(sys.executable, str(program), str(tmp_path / "data")) as child:
        assert child.stdout.readline() == "ready\n"
        with BlockingClient(folder=tmp_path / "data") as team:
            yield team


@pytest.mark.timeout(200)
def test_a_payroll_without_its_first_payee_is_held_despite_a_failed_attempt_and_a_kill(tmp_path):
    with worker(tmp_path, ORIGINAL) as team:
        block_until(team.questions, "all are paid")

    edited = ORIGINAL.replace('"ann", ', "").replace(PAYMENT, PAYMENT + OUTAGE)
    for _ in range(2):
        with worker(tmp_path, edited) as team:
            (turn,) = block_until(team.blocked_turns, "the payroll is held")
            assert "has recorded step transfer" in turn.reason

    with worker(tmp_path, ORIGINAL) as team:
        (question,) = block_until(team.questions, "it asks again")
        team.answer(question.token, True)
        assert team.task("payroll/may").wait(60).state == "done"
    assert (tmp_path / "data.txt").read_text().split() == ["ann", "bob", "cat"]


@pytest.mark.timeout(200)
def test_a_cancelled_payroll_takes_its_payments_back_although_a_new_lookup_fails_at_first(tmp_path):
    with worker(tmp_path, ORIGINAL) as team:
        block_until(team.questions, "all are paid")

    rates = tmp_path / "rates.txt"
    lookup = f"    await ctx.step(Path({str(rates)!r}).read_text, repeatable=True)\n"
    with worker(tmp_path, ORIGINAL.replace(LOOP, lookup + LOOP)) as team:
        payroll = team.task("payroll/may")
        payroll.cancel()
        rates.write_text("1")
        assert payroll.wait(60).state == "cancelled"
    assert (tmp_path / "data.txt").read_text().split() == ["ann", "bob", "cat", "recall"]
