"""Two minutes of kills, freezes and twins on real processes, with the bank outside; a round of network failures; and a
fleet.
"""

import faulthandler
import json
import subprocess
import sys
from typing import get_args

import pytest

from simulations.processes.chaos import SECONDS
from simulations.processes.chaos.faults import NetworkKind, OneUrlKind, fleet_faults
from simulations.processes.chaos.routine.run import operations
from tests.e2e.real_cluster import ROOT
from tests.support.prerequisites import need_namespaces, program

pytestmark = pytest.mark.timeout(SECONDS + 300)


@pytest.mark.thorough
def test_kills_and_freezes_lose_and_duplicate_nothing(tmp_path):
    faulthandler.cancel_dump_traceback_later()  # It would show where we wait after two minutes, which is no news.
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "simulations.chaos",
            "--seconds",
            str(SECONDS),
            "--seed",
            "12",
            "--dir",
            str(tmp_path / "d"),
            "--json",
        ],
        capture_output=True,
        text=True,
        timeout=SECONDS + 280,
        check=False,
        cwd=ROOT,
    )
    document = json.loads(done.stdout) if done.stdout.strip() else {}
    assert done.returncode == 0, (document.get("problems"), done.stderr)
    assert sum(document["faults"].values()) > SECONDS / 10
    assert document["participant_kills"] > 0
    assert document["leader_kills"] > 0
    assert document["rollbacks"] > 3
    assert set(document["totals"]) == {document["total_expected"]}
    assert document["ended_by_themselves"] > 0, "some were fenced"
    # The bank's files are read without any code of the cluster.
    ledger = [json.loads(line) for line in (tmp_path / "d" / "bank.jsonl").read_text().splitlines()]
    assert len(ledger) == len({charge["order"] for charge in ledger}) == document["charges"] > 0


@pytest.mark.thorough
def test_network_faults_duplicate_nothing_and_show_in_the_status_views(tmp_path):
    need_namespaces()
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "simulations.chaos",
            "--hosts",
            "--seconds",
            "1",
            "--seed",
            "1",
            "--participants",
            "3",
            "--dir",
            str(tmp_path / "d"),
            "--json",
        ],
        capture_output=True,
        text=True,
        timeout=SECONDS + 280,
        check=False,
        cwd=ROOT,
    )
    document = json.loads(done.stdout) if done.stdout.strip() else {}
    assert done.returncode == 0, (document.get("problems"), done.stderr)
    assert document["faults"] == dict.fromkeys(get_args(NetworkKind), 1)
    assert document["ended_by_themselves"] > 0, "the host that was replaced was fenced"
    assert set(document["totals"]) == {document["total_expected"]}
    ledger = [json.loads(line) for line in (tmp_path / "d" / "bank.jsonl").read_text().splitlines()]
    assert len(ledger) == len({charge["order"] for charge in ledger}) == document["charges"] > 0


@pytest.mark.thorough
def test_workers_of_one_database_survive_a_failover_in_which_one_of_them_vanishes(tmp_path):
    need_namespaces()
    program("initdb")
    seed = next(n for n in range(999) if next(fleet_faults(n, 2, get_args(OneUrlKind))).kind == "vanish-and-failover")
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "simulations.chaos",
            "--database",
            "--seconds",
            "1",
            "--seed",
            str(seed),
            "--participants",
            "2",
            "--dir",
            str(tmp_path / "d"),
            "--json",
        ],
        capture_output=True,
        text=True,
        timeout=SECONDS + 280,
        check=False,
        cwd=ROOT,
    )
    document = json.loads(done.stdout) if done.stdout.strip() else {}
    assert done.returncode == 0, (document.get("problems"), done.stderr)
    assert document["faults"] == {"vanish-and-failover": 1}
    assert document["rollbacks"] == 0
    assert "selected new timeline ID: 2" in (tmp_path / "d" / "logs" / "postgres.log").read_text()
    ledger = [json.loads(line) for line in (tmp_path / "d" / "bank.jsonl").read_text().splitlines()]
    assert len(ledger) == len({charge["order"] for charge in ledger}) == document["inputs"] > document["replies"] > 0


def test_a_fleet_with_its_log_in_postgresql_loses_no_input_changes_no_reply_and_charges_once(tmp_path):
    need_namespaces()
    program("initdb")
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "simulations.chaos",
            "--hosts",
            "--log",
            "postgres",
            "--seconds",
            "1",
            "--seed",
            "7",
            "--participants",
            "2",
            "--dir",
            str(tmp_path / "d"),
            "--json",
        ],
        capture_output=True,
        text=True,
        timeout=SECONDS + 280,
        check=False,
        cwd=ROOT,
    )
    document = json.loads(done.stdout) if done.stdout.strip() else {}
    assert done.returncode == 0, (document.get("problems"), done.stderr)
    assert document["payouts"] > 0
    assert document["faults"] == {"vanish-and-database": 1}
    assert document["version"] == 2
    ledger = [json.loads(line) for line in (tmp_path / "d" / "bank.jsonl").read_text().splitlines()]
    assert len(ledger) == len({charge["order"] for charge in ledger}) == document["inputs"] > document["replies"] > 0


@pytest.mark.thorough
def test_a_switchover_and_a_deploy_under_load_need_no_operator(tmp_path):
    program("initdb")
    seed = next(seed for seed in range(999) if next(operations(seed)) == "switchover")
    options = ["--routine", "--seconds=1", f"--seed={seed}", "--participants=2", f"--dir={tmp_path / 'run'}", "--json"]
    command = [sys.executable, "-m", "simulations.chaos", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS + 280, check=False, cwd=ROOT)
    assert done.returncode == 0, (done.stdout, done.stderr)
    outcome = json.loads(done.stdout)
    assert outcome["interventions"] == 0
    assert "selected new timeline ID: 2" in (tmp_path / "run" / "logs" / "postgres.log").read_text()
    lines = (tmp_path / "run" / "bank.txt").read_text().splitlines()
    of_workflows = [line for line in lines if line.startswith(("insured-", "plain-"))]
    assert len(of_workflows) == len(set(of_workflows)) > 0
    payments = [line for line in lines if line not in of_workflows]
    premiums = sum("/premium" in payment for payment in payments)
    assert len(payments) == len(set(payments)) == 4 * outcome["replies"] + premiums
    assert any(payment.endswith("/refund 5") for payment in payments), "the new release has worked"


@pytest.mark.thorough
@pytest.mark.timeout(900)
def test_a_busy_leader_without_its_database_is_replaced_and_shows_nothing_untrue(tmp_path):
    program("initdb")
    program("go")
    faulthandler.cancel_dump_traceback_later()
    options = ["--histories=cut-db-busy-leader", f"--dir={tmp_path / 'run'}", "--json"]
    command = [sys.executable, "-m", "simulations.chaos", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=880, check=False, cwd=ROOT)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert json.loads(done.stdout)["operations"] > 100
    logs = (tmp_path / "run" / "cut-db-busy-leader" / "logs").glob("w*.log")
    assert any("has handed over the agents of" in log.read_text() for log in logs)
