"""The documented `epoch` commands, against a folder, a database and the Raft cluster of `demo --keep`."""

import asyncio
import json
import shlex
import subprocess
import sys

import pytest

from cleancut import BlockingClient, Participant
from coordinator.cli.root import run
from tests.support.clusters.workers import PATIENCE
from tests.support.programs.desk_worker import Desk, Order
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)

READS = (
    "list",
    "list --named",
    "show gold",
    "show --at '0s ago'",
    "show gold --svg cut.svg",
    "why latest",
    "why gold",
    "messages latest",
    "messages gold --agent {agent}",
    "state latest",
    "state gold {agent}",
    "state latest {agent} --offline",
    "verify gold",
    "verify latest --offline",
    "diff gold latest",
    "export gold --out gold.cleancut --force",
    "export gold --out gold.sqlite --force",
    "restore gold --check",
)


class Commands:
    def __init__(self, capsys, source, agent):
        self._capsys = capsys
        self._source = source
        self._agent = agent

    def epoch(self, line, code=0):
        ended = run(["epoch", *shlex.split(line.format(agent=self._agent)), self._source, f"--timeout={PATIENCE}"])
        out, err = self._capsys.readouterr()
        assert ended == code, f"{line}: {out}{err}"
        return json.loads(out) if "--json" in line else out

    def check_reads(self):
        for line in READS:
            assert self.epoch(line), line

    def check_all(self):
        number = self.epoch("trigger --name gold --json")["epoch"]
        self.check_reads()
        messages = self.epoch("messages gold --json")["messages"]
        assert sum(row["state"] == "in-flight" for row in messages) == self.epoch("show gold --json")["in_flight"]
        self.epoch(f"abort {number}", code=6)
        self.epoch("pin latest silver")
        self.epoch("unpin silver")
        self.epoch("fork gold --into ./try")
        assert run(["keys", "public", "--out", "gold.pub", self._source]) == 0
        assert run(["epoch", "import", "gold.cleancut", "--key", "gold.pub", "--into", "./copy"]) == 0
        self.epoch("restore gold --yes")
        return [(row["state"], row["body"]) for row in messages]


async def test_commands_read_a_running_and_a_stopped_folder(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    commands = Commands(capsys, "--dir=shop", "desk/ann")
    async with Participant(Desk("ann"), folder="shop") as shop:
        await shop.ingest("desk/ann", Order("piano"))
        await shop.ingest("desk/ann", Order("tea"))
        await asyncio.to_thread(block_until, shop.questions)
        messages = await asyncio.to_thread(commands.check_all)
    assert messages == [("running", {"item": "piano"}), ("queued", {"item": "tea"})]
    await asyncio.to_thread(commands.check_reads)
    async with Participant(Desk("ann"), folder="try") as fork:
        (question,) = await asyncio.to_thread(block_until, fork.questions)
        assert question.question == "Sell the piano?"


@pytest.mark.thorough
def test_commands_read_a_database_with_and_without_a_worker(workers, tmp_path, capsys, monkeypatch):
    (worker,) = workers.start(program="tests.support.programs.desk_worker")
    monkeypatch.chdir(tmp_path)
    with BlockingClient(database=workers.url) as team:
        team.ingest("desk/ann", Order("piano"), timeout=PATIENCE)
        block_until(team.questions)
    commands = Commands(capsys, f"--database={workers.url}", "desk/ann")
    assert commands.check_all() == [("running", {"item": "piano"})]
    assert worker.stop() == 0
    commands.check_reads()


@pytest.mark.thorough
def test_the_kept_demo_continues_to_take_epochs(tmp_path, capsys, monkeypatch):
    options = ["--keep", "--seconds=2", "--participants=2", f"--dir={tmp_path / 'demo'}"]
    output = tmp_path / "output"
    with output.open("w") as file:
        demo = subprocess.Popen([sys.executable, "-m", "coordinator.cli", "demo", *options], stdout=file, stderr=file)
    monkeypatch.chdir(tmp_path)
    commands = Commands(capsys, "--dir=demo", "account/a1")
    try:
        block_until(lambda: "Ctrl-C ends it" in output.read_text() or demo.poll() is not None, "the demo ends", 150)
        assert "cleancut ui" in output.read_text()
        first = commands.epoch("show latest --json")["epoch"]
        block_until(lambda: commands.epoch("show latest --json")["epoch"] > first)
        commands.check_all()
    finally:
        demo.terminate()
        demo.wait(60)
