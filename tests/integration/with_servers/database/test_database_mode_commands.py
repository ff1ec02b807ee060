"""Clients and commands that are given the URL of a database, while its workers run, die, and are gone."""

import asyncio
import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import make_dataclass

import pytest
import yaml

from cleancut import BlockingClient, Client
from coordinator.cli.arguments.settings import NOT_FOR_A_DATABASE
from coordinator.cli.exits import Exit
from coordinator.cli.root import run
from protocol.advice import shell_words
from protocol.errors import ConfigError, Refused
from protocol.postgres.cluster import has_table
from tests.e2e.web_ui.page_rig import Ui
from tests.support.clusters.workers import PATIENCE, Worker
from tests.support.programs.desk_worker import Order
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(400)

DESK = "tests.support.programs.desk_worker"
WAITING = {
    "task list": ["piano", "poison", "slow", "tea"],
    "agent list": ["piano", "poison", "slow", "tea"],
    "steps list": ["piano", "slow", "tea"],
    "questions list": ["piano"],
    "dead-letters list": ["poison"],
}


@pytest.fixture
def said(log_url, capsys):
    """What a command prints. With the code None it may fail."""

    def command(line, code=0, place=("--database", log_url)):
        ended = run([*shlex.split(line), *place, f"--timeout={PATIENCE}"])
        out, err = capsys.readouterr()
        assert code in {ended, None}, out + err
        assert "hunter2" not in out + err
        return json.loads(out) if "--json" in line else out + err

    return command


def desks_in(said):
    return {line: sorted(re.findall(r" ?desk/(\w+)  ", said(line, None))) for line in WAITING}


def order(team, desk, token):
    return team.call(f"desk/{desk}", Order("tea"), token=token, timeout=PATIENCE)


def test_commands_work_while_workers_run_die_are_replaced_and_leave(workers, said, monkeypatch):
    (first,) = workers.start(program=DESK)
    with BlockingClient(database=workers.url) as team, ExitStack() as cleanup:
        page = Ui(cleanup, None, f"--database={workers.url}", f"--timeout={PATIENCE}")
        said("policy set --kind manual")
        assert order(team, "tea", "tea") == 1
        block_until(lambda: "committed" in said("epoch trigger", None))
        for item in ("piano", "poison", "slow"):
            team.ingest(f"desk/{item}", Order(item), token=item, timeout=PATIENCE)
        block_until(lambda: desks_in(said) == WAITING)
        assert order(team, "poison", "last") == 1, "so the dead letter is in the log"
        waiting = WAITING | {line: sorted([*WAITING[line], "poison"]) for line in ("task list", "steps list")}
        block_until(lambda: page.api("status")["leader"] == first.id)
        assert "conditional writes" in said("doctor", None)

        first.kill()
        assert "no worker runs" in said("status")
        assert "raft" not in str(said("status --json")["problems"])
        head = workers.head
        assert desks_in(said) == waiting
        assert "Sell the piano?" in said("task show piano")
        assert "receipt for tea" in said("agent history desk/poison")
        assert "desk/slow" in said("steps list --in-doubt")
        assert "needs a running worker" in said("epoch trigger", 6)
        assert page.api("status")["stopped"] == "database"
        assert [question["agent"] for question in page.api("questions")["questions"]] == ["desk/piano"]
        assert "hunter2" not in str([page.api("whoami"), page.api("status")])
        assert workers.head == head, "to read changes nothing"
        monkeypatch.setenv("SHOP_DB", workers.url)
        assert '`cleancut dead-letters list --database "$SHOP_DB"`' in said("status")

        (second,) = workers.start(program=DESK)
        assert order(team, "tea", "tea") == 1
        block_until(lambda: page.api("status")["leader"] == second.id)
        block_until(lambda: desks_in(said) == waiting)
        block_until(lambda: {agent["participant"] for agent in said("agent list --json")["agents"]} == {second.id})

    assert second.stop() == 0
    assert desks_in(said) == waiting
    assert not any(said(f"{line} --json").get("unanswered") for line in WAITING)
    monkeypatch.setenv("CLEANCUT_DATABASE", workers.url)
    assert "`cleancut dead-letters list`" in said("status", place=())


@pytest.mark.thorough
def test_a_token_is_enough_at_any_worker_and_outlasts_the_leader(workers, said, tmp_path):
    (leader,) = workers.start(program=DESK)
    (_,) = workers.start(program=DESK)
    other = block_until(lambda: workers.cluster.urls[1:])[0]
    (tmp_path / "ca.pem").write_text(said("keys ca"))
    token = said("keys token client --name web --kind desk")
    with BlockingClient(coordinators=other, token=token, ca_file=tmp_path / "ca.pem", direct=False) as web:
        assert order(web, "a", "1") == 1
        leader.kill()
        said("policy set --keep-last 7")
        assert order(web, "a", "2") == 2
        said(f"keys revoke web --coordinators {other}")
        with pytest.raises(Refused, match="revoked"):
            block_until(lambda: not order(web, "a", "2"))


@pytest.mark.thorough
@pytest.mark.parametrize("end", ["kill", "stop"])
def test_a_restore_requested_while_no_worker_runs_is_done_by_the_next_worker(workers, said, end):
    (first,) = workers.start(program=DESK)
    with BlockingClient(database=workers.url) as team:
        order(team, "a", "1")
        epoch = said("epoch trigger --json")["epoch"]
        assert [order(team, "a", token) for token in ("wrong", "3")] == [2, 3]
        said("epoch trigger")
        getattr(first, end)()
        check = [sys.executable, "-m", "cleancut", "check", f"--app={DESK}:Desk", f"--database={workers.url}"]
        assert subprocess.run(check, check=False).returncode == {"kill": 6, "stop": 0}[end]
        said(f"epoch restore {epoch} --leave-out wrong --allow-reordering --yes")
        workers.start(program=DESK)
        # The input of a worker that has left comes through a stand-in, so new input could overtake it.
        block_until(lambda: said("agent history desk/a", None).count("replied 2") == 2)
        block_until(lambda: "desk/a" in said("turns list", None))  # the charge of the skipped order stands
        said("turns accept desk/a --yes")
        assert order(team, "a", "4") == 3


@pytest.mark.thorough
def test_the_worker_of_a_new_project_needs_only_the_variable_that_compose_gives(workers, said, tmp_path):
    project = tmp_path / "team"
    assert run(["new", str(project), "--fleet", "database"]) == 0
    (variable,) = yaml.safe_load((project / "compose.yaml").read_text())["services"]["worker"]["environment"]
    env = {variable: workers.url, "PYTHONPATH": str(project), "TEAM_LISTEN": "127.0.0.1:0", "TEAM_HTTP": "127.0.0.1:0"}
    command = json.loads((project / "Dockerfile").read_text().rpartition("CMD ")[2])
    worker = Worker([sys.executable, "-m", *command], tmp_path / "worker.log", os.environ | env)
    workers.all.append(worker)
    card = make_dataclass("Order", [("id", str), ("occasion", str), ("cents", int)])
    with BlockingClient(database=workers.url) as team:
        team.ingest("desk/main", card("o1", "birthday", 500), timeout=PATIENCE)
        team.ingest("desk/main", card("o2", "wedding", 50_000), timeout=PATIENCE)
        block_until(team.questions)
    block_until(lambda: workers.pool.run("SELECT order_id FROM cards") == [("o1",)])
    assert worker.stop() == 0
    assert "Sell o2" in said("questions list")


async def test_callers_waiting_for_the_first_worker_share_one_query(workers, monkeypatch, tmp_path):
    from participant.clients import database_discovery

    asked = []
    read = database_discovery.read_cluster
    monkeypatch.setattr(
        database_discovery, "read_cluster", lambda pool, **options: asked.append(1) or read(pool, **options)
    )
    monkeypatch.setattr(database_discovery, "_FRESH_SECONDS", PATIENCE)
    monkeypatch.setenv("CLEANCUT_DATABASE", workers.url)
    async with Client() as team:
        errors = []
        while not errors or not all("no worker has started" in str(error) for error in errors):
            calls = (team.ingest("desk/a", Order("tea"), timeout=0.1) for _ in range(100))
            errors = await asyncio.gather(*calls, return_exceptions=True)
    assert asked == [1]
    assert not has_table(workers.pool, "cleancut_cluster")


def test_a_mistake_is_reported_without_the_password(workers, said):
    url = workers.url
    assert "has no cluster" in said("status", 3)
    assert not has_table(workers.pool, "cleancut_cluster")
    assert "cannot be combined with --dir" in said("status --dir .", 2)
    assert "put --database before" in said("status", 2, [url])
    assert "give it to --database" in said("status --dir", 2, [url])
    assert "does not use a cluster" in said("epoch import shop.tar", 2)
    said("status --coordinators", 2, [url])
    for wrong in ("", "hunter2", f"DATABASE_URL={url}"):
        assert "must have the form postgresql://" in said("status --database", 2, [wrong])
    misspelt = url.replace("/postgres?", "/shpo?").replace("/team", "/shpo")
    assert ("bouncer" if url.endswith("/team") else '"shpo" does not exist') in said("status --database", 6, [misspelt])
    with BlockingClient(database=misspelt) as team, pytest.raises(ConfigError, match="shpo"):
        order(team, "a", "1")
    for command, rest in (("backup", "there"), ("coordinators remove", "c1"), ("keys separate", "")):
        assert NOT_FOR_A_DATABASE[command] in said(f"{command} {rest}", 2)


def test_a_printed_command_has_no_password():
    urls = ["postgres://ann:pw@db/shop?schema=a", "host=db password=pw", " 'postgresql://db/shop?password=pw'"]
    assert shlex.split(shell_words(urls)) == ["postgres://ann@db/shop?schema=a", "host=db", "postgresql://db/shop"]


@pytest.mark.thorough
def test_the_preview_of_a_restore_across_a_deploy_warns_of_the_order_of_input(workers, said):
    (old,) = workers.start(program=DESK)
    epoch = said("epoch trigger --json")["epoch"]
    old.call("desk/a", Order("tea"))
    assert "overtake" not in said(f"epoch restore {epoch} --check")
    assert old.stop() == 0
    (new,) = workers.start(program=DESK)
    new.call("desk/a", Order("tea"))
    assert "may overtake it" in " ".join(said(f"epoch restore {epoch} --check --allow-reordering").split())
    said(f"epoch restore {epoch} --allow-reordering --yes")


def test_a_restore_across_a_deploy_needs_consent_to_reorder_input(workers, said):
    (old,) = workers.start(program=DESK)
    epoch = said("epoch trigger --json")["epoch"]
    restore = f"epoch restore {epoch}"
    with BlockingClient(database=workers.url) as team:
        order(team, "a", "older")
    said(f"{restore} --check")
    assert old.stop() == 0
    assert "--allow-reordering" in said(f"{restore} --yes", Exit.REFUSED)
    said(f"{restore} --check --allow-reordering")
    said("epoch restore latest --check")

    workers.start(program=DESK)
    with BlockingClient(database=workers.url) as team, ExitStack() as cleanup:
        order(team, "a", "newer")
        incarnation = workers.ledger.state.next_incarnation
        for options in (f"{epoch} --check", f"{epoch} --yes", f"{epoch} --yes --leave-out newer", "start --yes"):
            assert "--allow-reordering" in said(f"epoch restore {options}", Exit.REFUSED)
        page = Ui(cleanup, None, f"--database={workers.url}", f"--timeout={PATIENCE}")
        assert "input-reordered" in str(page.ask(f"/v1/epochs/{epoch}/restore", {"wait": True}))
        assert workers.ledger.state.next_incarnation == incarnation

        for options in (f"{epoch} --leave-out older", f"{epoch} --leave-out-all", "latest"):
            said(f"epoch restore {options} --check")
        said(f"{restore} --yes --allow-reordering")
        block_until(lambda: page.ask("/v1/agents/desk/a/state")[1].get("fields") == {"sold": 2})
