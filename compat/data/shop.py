"""Checks the data that the first release stored with its sample program `shop.py`.

It covers in-flight messages, timers, outputs, steps, a savepoint and a fork. `bank.jsonl` logs external effects.
"""

import contextlib
import json
import sqlite3
import tempfile
from pathlib import Path
from typing import Any

from compat.support.cli import cleancut
from compat.support.cluster import Cluster
from compat.support.documents import first_difference, pairs
from compat.support.fixtures import extract_archive
from compat.support.network import renew_certificates, take_free_ports
from compat.support.report import Report
from compat.support.waiting import until

CHECKED_AGENTS = ("zoo/main", "buyer/main", "own/main", "clock/main", "boss/main", "treasurer/main")


def check_offline(report: Report, folder: Path, expected: dict[str, Any], label: str) -> None:
    """Check every epoch and the participants' local logs while no process runs."""

    def cli(*arguments: object) -> Any:
        code, output, errors = cleancut(
            "epoch", *arguments, "--offline", "--cluster", "shop", "--dir", folder, "--json"
        )
        return json.loads(output) if code == 0 else {"error": errors}

    for number, epoch in expected["epochs"].items():
        report.contains(cli("verify", number), epoch["verify"], f"{label}: verify epoch {number}")
        report.contains(cli("state", number), epoch["agents"], f"{label}: agents of epoch {number}")
        for agent, state in epoch["states"].items():
            actual = cli("state", number, agent)
            problem = first_difference(actual, state)
            if not problem and actual["fields"] != state["fields"]:
                problem = "its fields contain additional values"
            report.check(not problem, f"{label}: state of {agent} in epoch {number}", problem)
    for question, answer in expected["local"].items():
        command = question.replace("effects ", "steps ")  # that release's name for the command
        code, output, errors = cleancut(*command.split(), "--local", folder / "local", "--json")
        problem = first_difference(json.loads(output), answer) if code == 0 else errors
        report.check(not problem, f"{label}: {question} --local", problem)


class Oracle:
    """Checks the final state of the shop, which must be the same whichever epoch it was restored from."""

    def __init__(self, report: Report, cluster: Cluster, expected: dict[str, Any], label: str) -> None:
        self.report = report
        self.cluster = cluster
        self.expected = expected
        self.where = label
        self.orders = [f"o{number + 1}" for number in range(expected["orders"])]

    def _done(self) -> bool:
        self.cluster.epoch()
        state = self.cluster.state
        caught = [ball for side in ("left", "right") for ball in pairs(state(f"relay/{side}")["caught"])]
        return (
            len(caught) >= self.expected["balls"]
            and len(state("buyer/main")["times"]) >= len(self.orders)
            and bool(state("clock/main")["rings"])
            and bool(state("boss/main")["decided"])
            and bool(state("treasurer/main")["sent"])
            and len(state("zoo/main")["fills"]) >= len(self.expected["fills"])
            and len(self._lines("receipts.jsonl")) >= len(self.orders)
            and self.cluster.cli("epoch", "state", "latest", "fragile/main", "--offline")["dead"]
        )

    def _lines(self, name: str) -> list[Any]:
        path = self.cluster.folder / name
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def verify(self, when: str, restored: int | None) -> None:
        """Wait until all work is done, then check that everything happened exactly once."""
        label = f"{self.where}, {when}"
        self.cluster.send("zoo/main", "Look", {})
        self.cluster.send("pickled/main", "Look", {})
        until(self._done)
        self.cluster.epoch()
        states = {agent: self.cluster.state(agent) for agent in (*CHECKED_AGENTS, "relay/left", "relay/right")}
        equal = self.report.equal

        balls = [pairs(states[f"relay/{side}"]["caught"]) for side in ("left", "right")]
        actual = sorted((ball, count) for caught in balls for ball, count in caught.items())
        equal(actual, [(ball, 1) for ball in range(self.expected["balls"])], f"{label}: messages in flight, each once")

        zoo = states["zoo/main"]
        equal(zoo["differences"], [], f"{label}: state of many types, as its agent sees it")
        equal(zoo["seen"], {"pickled": True}, f"{label}: pickled state, as its agent sees it")
        equal(zoo["fills"], self.expected["fills"], f"{label}: acknowledged input, once and in order")
        lines = [f"fill {number}" for number in self.expected["fills"]]
        equal(states["own/main"]["capture"]["lines"], lines, f"{label}: custom state capture")

        clock = states["clock/main"]
        equal((clock["started"], clock["rings"]), (1, {"soon": 1}), f"{label}: timers that were due, once")
        timers = self.cluster.cli("epoch", "state", "latest", "clock/main", "--offline")["timers"]
        equal([timer["body"]["name"] for timer in timers], ["in fifty years"], f"{label}: timers that are not due")
        if restored is not None:
            equal(clock["restored"][-1:], [restored], f"{label}: on_restored receives the epoch")

        equal(states["buyer/main"]["times"], dict.fromkeys(self.orders, 1), f"{label}: turns, once")
        equal(
            sorted(effect["what"] for effect in self._lines("bank.jsonl")),
            sorted([*self.orders, "t1"]),
            f"{label}: effects, once",
        )
        equal(
            [line["order"] for line in self._lines("receipts.jsonl")],
            self.orders,
            f"{label}: outputs in the file, once",
        )
        with contextlib.closing(sqlite3.connect(self.cluster.folder / "receipts.db")) as table:
            rows = [name for (name,) in table.execute("SELECT name FROM receipts ORDER BY rowid")]
        equal(rows, self.orders, f"{label}: outputs in the table, once")
        stopped = self.cluster.cli("epoch", "state", "latest", "fragile/main", "--offline")
        outcome = (stopped["dead"], stopped["fields"]["eaten"], [message["type"] for message in stopped["mailbox"]])
        equal(outcome, (True, 0, ["Poison"]), f"{label}: a stopped agent keeps the message that failed")
        equal(states["boss/main"]["decided"], {"holiday": True}, f"{label}: an answer stays")
        equal(states["treasurer/main"]["sent"], {"t1": "settled"}, f"{label}: what was settled stays")

    def order(self) -> None:
        """Place a new order."""
        name = f"o{len(self.orders) + 1}"
        self.cluster.send("buyer/main", "Order", {"id": name, "cents": 1}, token=f"new {name}")
        self.orders.append(name)


def check_restart(report: Report, cluster: Cluster, expected: dict[str, Any], label: str) -> None:
    """Restart the cluster and finish its work, then restore the oldest epoch and the savepoint."""
    check = report.check
    equal = report.equal
    cli = cluster.cli
    turn = expected["durability"] == "turn"
    newest = max(expected["committed"])
    cluster.start_coordinators()
    listed = until(lambda: cli("epoch", "list", "--limit", 1000)["epochs"])
    committed = sorted(epoch["epoch"] for epoch in listed if epoch["state"] == "committed")
    equal(committed, expected["committed"], f"{label}: the coordinators know the epochs")
    named = [(epoch["epoch"], epoch["names"]) for epoch in cli("epoch", "list", "--named")["epochs"]]
    equal(named, [(expected["savepoint_epoch"], [expected["savepoint"]])], f"{label}: and the savepoint")
    before = cli("status")["incarnation"]

    cluster.start_participants("p1", "p2")
    equal(cli("status")["incarnation"], before + (not turn), f"{label}: number of rollbacks")
    in_doubt = until(lambda: cli("steps", "list", "--in-doubt")["effects"])
    equal([step["agent"] for step in in_doubt], ["treasurer/main"], f"{label}: the step in doubt is in doubt")
    questions = until(lambda: cli("questions", "list")["questions"])
    equal(
        [question["question"] for question in questions],
        [{"may": "holiday", "days": 7}],
        f"{label}: the open question is open",
    )
    for step in in_doubt:
        cli("steps", "settle", step["token"], "--result", '"settled"')
    for question in questions:
        cli("questions", "answer", question["token"], "true")
    again = cluster.send("buyer/main", "Order", {"id": "o1", "cents": 100}, token="order-1")
    check(again["duplicate"], f"{label}: acknowledged input is deduplicated", again)
    for side in ("left", "right"):
        cluster.send(f"relay/{side}", "Halt", {"halt": True})
    oracle = Oracle(report, cluster, expected, label)
    # The program adds 1000 to the epoch number if it recovered from its turn log.
    oracle.verify("resumed", newest + 1000 * turn)

    oracle.order()
    oldest = min(expected["committed"])
    for epoch, number in ((oldest, oldest), (expected["savepoint"], expected["savepoint_epoch"])):
        done = cleancut("epoch", "restore", epoch, "--yes", "--dir", cluster.folder, "--timeout", 60)
        if check(done[0] == 0, f"{label}: restore to {epoch}", done[2]):
            oracle.verify(f"restored to {epoch}", number)
        oracle.order()
    equal(cli("epoch", "verify", "latest")["ok"], True, f"{label}: the newest epoch verifies")


def check_fork(report: Report, folder: Path, program: Path, expected: dict[str, Any], label: str) -> None:
    """Check that a fork of the savepoint starts, and has no external effects."""
    fork = folder / "fork"
    bank = (folder / "bank.jsonl").read_text()
    with Cluster(fork, program, expected["durability"]) as cluster:
        cluster.start_coordinators()
        origin = until(lambda: cluster.cli("status")["fork_of"]) or {}
        report.equal(origin.get("cluster"), "shop", f"{label}: the fork's origin")
        cluster.start_participants("p1", "p2")
        cluster.epoch()
        wanted_fills = expected["epochs"][str(expected["savepoint_epoch"])]["states"]["zoo/main"]["fields"]["fills"]
        report.equal(cluster.state("zoo/main")["fills"], wanted_fills, f"{label}: the fork has the savepoint's state")
    report.check(not (fork / "bank.jsonl").exists(), f"{label}: the fork has no external effects")
    report.equal((folder / "bank.jsonl").read_text(), bank, f"{label}: the original's effects are unchanged")


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Unpack one fixture into a temporary folder, and run all checks on it."""
    label = f"{data.name}/{name}"
    expected = json.loads((data / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary:
        extract_archive(data / f"{name}.tar.xz", Path(temporary))
        folder = Path(temporary) / "shop"
        take_free_ports(folder)
        take_free_ports(folder / "fork")
        renew_certificates(folder, expected)
        check_offline(report, folder, expected, label)
        with Cluster(folder, data / "shop.py", expected["durability"]) as cluster:
            try:
                check_restart(report, cluster, expected, label)
            except Exception as error:
                logs = "\n".join(f"{process}: {cluster.log(process)}" for process in cluster.running)
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{logs}")
        try:
            check_fork(report, folder, data / "shop.py", expected, label)
        except Exception as error:
            report.fail(f"{label}, its fork: {type(error).__name__}", error)
