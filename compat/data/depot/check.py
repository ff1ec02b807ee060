"""Checks that this checkout reads and resumes the data that a release stored with its program `depot.py`.

It covers retention, on-demand agents, calls, dead letters, serializers, encryption and exported epochs.
`expected` is the fixture's JSON file, whose key `bank` lists the external effects up to the time of recording.
"""

import json
import re
import tempfile
from pathlib import Path
from typing import Any

from compat.data.depot.driver import CUSTOMERS, FORGOTTEN, TRAVELLER, Depot, agents_of, steps_of
from compat.support.cli import run_json
from compat.support.fixtures import extract_archive
from compat.support.network import renew_certificates, take_free_ports
from compat.support.report import Report
from compat.support.waiting import poll, until


def compare_agents(report: Report, actual: dict[str, Any], expected: dict[str, Any], label: str) -> None:
    """Check that an epoch has exactly the expected agents, with the expected state."""
    report.equal(sorted(actual), sorted(expected), f"{label}: the agents")
    for agent, state in expected.items():
        report.contains(actual.get(agent), state, f"{label}: {agent}")


def check_offline(report: Report, folder: Path, expected: dict[str, Any], label: str) -> None:
    """Check the store, the epochs and the recorded steps while no process runs."""
    checked = run_json("store", "check", "--offline", "--dir", folder)
    report.check(checked.get("ok"), f"{label}: store check", checked)
    for number in expected["kept"]:
        actual = run_json("epoch", "verify", number, "--offline", "--dir", folder)
        report.check(actual.get("ok") and actual["signature"] == "verified", f"{label}: verify epoch {number}", actual)
    for number, agents in expected["epochs"].items():
        compare_agents(report, agents_of(folder, int(number)), agents, f"{label}, epoch {number}")
    report.equal(steps_of(folder), expected["steps"], f"{label}: steps list --local")


def check_idle_agents(report: Report, depot: Depot, expected: dict[str, Any], fills: list[int], label: str) -> None:
    """Check the state reported by the agents that have no pending work."""
    actual = depot.read_states("vault/main", "readable/main", *CUSTOMERS[1:], "pickled/one")
    for agent in ("vault/main", "readable/main"):
        report.equal(actual[agent], {"fills": fills, "wrong": []}, f"{label}: the state of {agent}")
    for position, agent in enumerate(CUSTOMERS[1:], 1):
        report.equal(actual[agent], [1000 - position - 1, 1, 0], f"{label}: credit, starts and rings of {agent}")
    report.equal(actual["pickled/one"], "deque([(1+2j)], maxlen=5) {'r': range(1, 10, 3)}", f"{label}: pickles")


def check_final_state(report: Report, depot: Depot, expected: dict[str, Any], label: str) -> None:
    """Check the final state, which must be the same whichever epoch the agents were restored from."""
    equal = report.equal
    notes = {
        "asker/main": ["yes"],
        "boss/main": ["holiday"],
        "treasurer/lost": ["settled"],
        "treasurer/cut": ["settled"] if expected["stopped"] == "killed" else [],
        "fussy/main": ["letter 1", "letter 2"],
        "fragile/main": ["behind the poison", "poison"],
        "stubborn/main": ["again"],
        TRAVELLER: ["before", "meanwhile", "started"],
        CUSTOMERS[0]: [999, 1, 1],
    }
    seen = poll(lambda: depot.read_states(*notes), lambda states: states == notes)
    for agent, state in notes.items():
        equal(seen[agent], state, f"{label}: what {agent} has done")
    check_idle_agents(report, depot, expected, expected["fills"], label)
    asked = depot.request_all("call", ("asker/main", "Wish", {"id": "holiday"}, "wish"))
    equal(asked, ["the boss says yes"], f"{label}: the open call gets its reply")
    again: list[tuple[str, str, dict[str, Any], str]] = [("archivist/main", "Work", {}, "")]
    again += [("archivist/main", "Fill", {"number": 1}, "")] * ("scan 1" in expected["bank"])
    equal(depot.request_all("call", *again), [True] * len(again), f"{label}: results of steps with a key")
    equal(depot.effects, sorted({*expected["bank"], "behind the poison"}), f"{label}: each step is done once")
    rings = depot.world / "rings.jsonl"
    until(lambda: depot.epoch() and rings.exists() and rings.read_text())
    equal(rings.read_text(), f'"{CUSTOMERS[0]}"\n', f"{label}: the output of a sleeping agent's timer, once")
    timers = depot.cli("epoch", "state", "latest", CUSTOMERS[0])["timers"]
    equal([timer["in_ns"] > 10**17 for timer in timers], [True], f"{label}: the timer that is not due")


def clear_failures(report: Report, depot: Depot, label: str) -> None:
    """Remove the injected fault, retry the dead letters and resume the stopped agent."""
    (depot.world / "broken").unlink(missing_ok=True)
    report.equal(
        depot.cli("dead-letters", "retry", "--agent", "fussy/main")["count"], 2, f"{label}: dead letters are retried"
    )
    depot.cli("agent", "resume", "fragile/main")


def check_restart(report: Report, depot: Depot, expected: dict[str, Any], label: str) -> None:
    """Restart the program and finish its work, then restore the savepoint and finish it again."""
    equal = report.equal
    cli = depot.cli
    (depot.world / "hang").unlink(missing_ok=True)
    if depot.coordinators:
        depot.start_coordinators()
        equal(until(depot.retained_epochs), expected["kept"], f"{label}: the coordinators know the epochs")

        def states() -> dict[str, str]:
            return {participant["id"]: participant["state"] for participant in cli("participants")["participants"]}

        until(lambda: "member" not in states().values())
        equal(states(), {"p1": "lost", "p2": "lost", "p3": "left"}, f"{label}: who is lost, and who has left")
        depot.start_participants("p1", "p2")
    else:
        depot.start_participants("alone")
    equal(cli("status")["incarnation"], expected["incarnation"], f"{label}: number of rollbacks")
    report.contains(cli("policy", "show"), expected["policy"], f"{label}: the policy")
    named = [[epoch["epoch"], epoch["names"]] for epoch in cli("epoch", "list", "--named")["epochs"]]
    equal(named, [[expected["savepoint"], ["golden"]]], f"{label}: the savepoint")
    customers = {agent["agent"]: agent["participant"] for agent in cli("agent", "list", "--kind", "customer")["agents"]}
    equal(customers, expected["customers"], f"{label}: on-demand agents on their hosts, and no forgotten one")

    waiting = poll(depot.waiting, lambda pending: pending == expected["waiting"])
    for category, items in expected["waiting"].items():
        equal(waiting[category], items, f"{label}: {category}")
    bought = [(agent, "Buy", {"cents": position + 1}, f"buy {position}") for position, agent in enumerate(CUSTOMERS)]
    equal(
        depot.request_all("call", *bought),
        [999 - position for position in range(len(bought))],
        f"{label}: kept replies",
    )
    last = expected["fills"][-1]
    known = depot.request_all("ingest", ("vault/main", "Fill", {"number": last}, f"vault/main {last}"))
    equal(known, [True], f"{label}: acknowledged input is deduplicated")

    for token, _ in waiting["questions"]:
        cli("questions", "answer", token, '"yes"')
    for token in waiting["in doubt"].values():
        cli("steps", "settle", token, "--result", '"settled"')
    clear_failures(report, depot, label)
    if depot.coordinators:
        depot.start_participants("p3")
    check_final_state(report, depot, expected, f"{label}, resumed")
    equal(
        list(depot.read_states(*FORGOTTEN).values()),
        [[1000, 1, 0]] * 2,
        f"{label}: forgotten agents start with fresh state",
    )

    cli("store", "gc", "--thorough")
    report.check(not set(expected["kept"]) <= set(depot.retained_epochs()), f"{label}: retention removes old epochs")
    cli("epoch", "restore", "golden", "--yes")
    letters = until(lambda: depot.waiting()["dead letters"])
    equal(letters, expected["waiting"]["dead letters"], f"{label}: the savepoint has the dead letters")
    clear_failures(report, depot, label)
    check_final_state(report, depot, expected, f"{label}, after the restore")
    equal(cli("store", "check")["ok"], True, f"{label}: the store is intact at the end")


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Unpack one fixture into a temporary folder, and run all checks on it."""
    label = f"{data.name}/{name}"
    expected = json.loads((data / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary:
        extract_archive(data / f"{name}.tar.xz", Path(temporary))
        folder = Path(temporary) / "depot"
        with Depot(folder, data / "depot.py", expected["durability"]) as depot:
            try:
                if depot.coordinators:
                    take_free_ports(folder)
                    renew_certificates(folder, expected)
                check_offline(report, folder, expected, label)
                check_restart(report, depot, expected, label)
                # Recovery falls back to the log if a local checkpoint is unreadable, so only a warning reveals it.
                for process in depot.running:
                    lines = (folder.parent / "logs" / f"{process}.log").read_text().splitlines()
                    warnings = [line for line in lines if re.search("(own|local) checkpoint|damaged|corrupt", line)]
                    report.equal(warnings, [], f"{label}: {process} reports no unreadable data")
            except Exception as error:
                logs = "\n".join(
                    f"{process}: {depot.log(process)[-600:]}" for process in depot.running if process[0] != "c"
                )
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{logs}")


def check_export(report: Report, data: Path) -> None:
    """Check that an exported epoch verifies with its public key, and that a program starts from it."""
    label = f"{data.name}/export"
    file = data / "export.cleancut"
    key = data / "export.pub"
    expected = json.loads((data / "export.json").read_text())
    actual = run_json("verify", file, "--key", key)
    report.contains(actual, expected["verify"], f"{label}: verify --key")
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary:
        folder = Path(temporary) / "depot"
        actual = run_json("epoch", "import", file, "--key", key, "--into", folder)
        if not report.check("error" not in actual, f"{label}: import", actual):
            return
        compare_agents(report, agents_of(folder, expected["epoch"]), expected["agents"], f"{label}, imported")
        with Depot(folder, data / "depot.py", "turn") as depot:
            try:
                depot.start_participants("alone")
                check_idle_agents(report, depot, expected, expected["fills"], label)
                notes = depot.read_states(TRAVELLER)[TRAVELLER]
                report.equal(notes, ["before", "meanwhile", "started"], f"{label}: a suspended agent and its message")
                report.equal(depot.effects, [], f"{label}: a fork has no external effects")
            except Exception as error:
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{depot.log('alone')}")
