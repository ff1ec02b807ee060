"""Checks that this checkout reads and resumes the data that a release stored with its program `desk.py`.

It covers open turns, framework adapters, schedules, history, backups, access tokens and logs in PostgreSQL.
`expected` is the fixture's JSON file, whose key `bank` lists the external effects up to the time of recording.
"""

import contextlib
import json
import tempfile
import time
from pathlib import Path
from typing import Any

from compat.data.desk.driver import GUESTS, Desk, history_of, states_of
from compat.support.cli import run_json
from compat.support.documents import first_difference
from compat.support.fixtures import extract_archive
from compat.support.network import take_free_ports
from compat.support.postgres import find_postgresql, temporary_database
from compat.support.report import Report
from compat.support.waiting import until

DAY = 86400


def check_offline(report: Report, desk: Desk, expected: dict[str, Any], label: str) -> None:
    """Check the store and the epochs while no process runs."""
    folder = desk.folder
    checked = run_json("store", "check", "--offline", "--dir", folder)
    report.check(checked.get("ok"), f"{label}: store check", checked)
    for number in expected["kept"]:
        actual = run_json("epoch", "verify", number, "--offline", "--dir", folder)
        report.check(actual.get("ok") and actual["signature"] == "verified", f"{label}: verify epoch {number}", actual)
    actual = states_of(desk, expected["savepoint"])
    for agent, state in expected["states"].items():
        report.contains(actual[agent], state, f"{label}: {agent} in the savepoint")


def check_keys(report: Report, desk: Desk, expected: dict[str, Any], label: str) -> None:
    """Check that access tokens keep their scope, and that a revoked one stays revoked."""
    listed = {key["name"]: [key["role"], key["state"]] for key in desk.cli("keys", "list")["keys"]}
    report.equal(listed, expected["keys"], f"{label}: the names of tokens and keys")
    for name, agent, status in (("web", "till/main", 200), ("web", "clock/main", 403), ("ann", "till/main", 401)):
        report.equal(desk.status_of(expected["tokens"][name], agent), status, f"{label}: the token {name} at {agent}")


def check_audit(report: Report, desk: Desk, expected: dict[str, Any], label: str) -> None:
    """Check the audit log. This must come first, because a new entry expires those older than 90 days."""
    actual = desk.cli("audit", "--limit", 1000)
    report.equal(actual["unverified"], [], f"{label}: the audit is genuine")
    for entry in expected["audit"]:
        report.check(
            any(not first_difference(stored, entry) for stored in actual["entries"]), f"{label}: the audit has", entry
        )


def finish_turns(report: Report, desk: Desk, expected: dict[str, Any], label: str) -> None:
    """Check that the open turns complete once their questions are answered, without repeating an effect."""
    equal = report.equal
    (confirmed,) = [effect for effect in expected["bank"] if effect.startswith("confirm ")]
    actual = desk.request("call", "planner/main", "Job", "trip", id="trip")
    equal(
        actual,
        [confirmed, "yes", "acme", "trip", "1"],
        f"{label}: a turn with a commit and a replay history replays deterministically",
    )
    equal(desk.request("call", "planner/main"), ["card 4111", "yes"], f"{label}: its state")
    equal(
        desk.request("call", "tidy/main", "Job", "room", id="room"),
        "released: yes",
        f"{label}: a cancelled turn cleans up",
    )
    if desk.adapter_kinds:
        actual = desk.request("call", "plain/ann", "Say", "plain", text="plain: hello")
        equal(actual, "plain: hello broken True", f"{label}: a recorded request and a tool with once")
        actual = desk.request("call", "saver", text="Again")
        equal(actual, ["Hi", "Hello", "Again", "Hello"], f"{label}: checkpoints of a Saver")

    extra = []
    for agent, who in (*((f"{kind}/ann", kind) for kind in desk.adapter_kinds), *expected["cut"]):
        actual = desk.request("call", agent, "Say", f"{who} 2", text=f"{who}: refund")
        equal(actual, "It is ['broken', 'refunded'].", f"{label}: the interrupted turn of {agent}")
        extra += [f"refund {who}", f"model {who}: refund 2"] + [f"model {who}: refund 1"] * (who == "cut")
    equal(desk.effects, sorted(expected["bank"] + extra), f"{label}: only the request that was interrupted is repeated")
    for kind in desk.adapter_kinds:
        lines = [[role, tool or text] for role, text, tool in desk.request("call", f"{kind}/ann", "History")]
        before = [["user", f"{kind}: hello"], ["assistant", f"{kind}: hello"], ["user", f"{kind}: refund"]]
        tools = [[role, tool] for tool in ("look_up", "refund") for role in ("call", "result")]
        equal(lines, [*before, *tools, ["assistant", "It is ['broken', 'refunded']."]], f"{label}: lines of {kind}/ann")

    actual = list(desk.read_states(*GUESTS).values())
    notes = [[], ["started", "hello", "no timer"], *[["started", "hello"]] * (len(GUESTS) - 2)]
    wrong = {agent: state for agent, state, correct in zip(GUESTS, actual, notes, strict=True) if state != correct}
    equal(wrong, {}, f"{label}: sleeping agents in files")


def close_gaps(desk: Desk, expected: dict[str, Any]) -> None:
    """Close the gap that recovery from a backup opens, during which steps may have run unrecorded.

    The interrupted turn may reach its tool before the gap is closed. That step is then in doubt, and is settled here.
    """

    def asks(agent: str) -> bool:
        for step in desk.cli("steps", "list", "--in-doubt", "--agent", agent)["effects"]:
            if "refund" in step["name"]:
                desk.cli("steps", "settle", step["token"], "--did-not-happen")
        return agent in desk.questions()

    for name in set(desk.gaps()):
        desk.cli("steps", "close-gap", name)
        until(lambda: all(asks(agent) for agent, _ in expected["cut"]))


def check_restart(report: Report, desk: Desk, expected: dict[str, Any], label: str) -> None:
    """Restart the program and finish its work, then restore the savepoint."""
    equal = report.equal
    cli = desk.cli
    (desk.world / "hang").unlink(missing_ok=True)
    if desk.coordinators:
        desk.start_coordinators()
        check_audit(report, desk, expected, label)
        desk.start_participants("p1", "p2")
    else:
        desk.start()
    if "incarnation" in expected:
        equal(cli("status")["incarnation"], expected["incarnation"], f"{label}: no rollback")
    else:
        close_gaps(desk, expected)
    if "tokens" in expected:
        check_keys(report, desk, expected, label)
    actual = history_of(desk)
    for query, turns in expected["history"].items():
        # After a rollback, the history also contains the turns that ran again.
        missing = [turn for turn in turns if all(first_difference(stored, turn) for stored in actual[query])]
        report.check(not missing, f"{label}: {query}", f"missing {missing}: {actual[query]}")
    (rule,) = cli("rules", "list")["rules"]
    problem = first_difference(rule["verdicts"][: len(expected["verdicts"])], expected["verdicts"])
    report.check(not problem, f"{label}: verdicts of a rule", problem)
    named = {name: epoch["epoch"] for epoch in cli("epoch", "list", "--named")["epochs"] for name in epoch["names"]}
    equal(named, expected["savepoints"], f"{label}: savepoints")

    asked: dict[str, Any] = {}

    def all_asked() -> bool:
        asked.update(desk.questions())
        return len(asked) == len(expected["questions"]) + len(expected["cut"])

    until(all_asked)
    for agent, question in expected["questions"].items():
        # Soon after each start, 3126c19 withdraws the question of a cancelled turn, and asks it with a new token.
        part = slice(1, 2) if agent == "tidy/main" else slice(None)
        equal(asked.get(agent, [])[part], question[part], f"{label}: the open question of {agent}")
    actual = desk.request("call", "till/main", "Job", "gold", id="gold")
    equal(actual, {"error": "TooDear", "limit": 7}, f"{label}: a kept rejection")
    actual = desk.request("call", "till/main", "Job", "not yet", id="not yet")
    equal(actual, {"error": "CallCancelled"}, f"{label}: a cancellation that preceded its input")
    equal(desk.request("call", "till/main"), expected["till"], f"{label}: the till")
    for agent, (token, *_) in asked.items():
        if agent != "tidy/main":
            cli("questions", "answer", token, '"yes"' if agent == "planner/main" else "true")

    def cleanup_finished() -> bool:
        for token in desk.questions().get("tidy/main", [])[:1]:
            run_json("questions", "answer", token, '"yes"', "--dir", desk.folder)
        return isinstance(desk.request("call:2", "tidy/main", "Job", "room", id="room"), str)

    until(cleanup_finished)
    finish_turns(report, desk, expected, f"{label}, resumed")

    before = desk.request("call", "clock/main")
    fired = until(lambda: all(desk.request("call", "clock/main")[name] > before[name] for name in ("cron", "period")))
    report.check(fired and before.keys() == {"cron", "period"}, f"{label}: schedules continue", before)
    desk.epoch()
    equal(desk.timers("clock/main"), ["moment", "stays"], f"{label}: timers that are not due")
    desk.request_all("call", ("clock/main", "Job", {"id": "stop"}, ""), (GUESTS[2], "Job", {"id": "no timer"}, ""))
    desk.epoch()
    equal(
        [desk.timers(guest) for guest in GUESTS[1:4]],
        [[], [], ["far"]],
        f"{label}: timers of sleeping agents, and their keys",
    )
    left = [timer["body"] for timer in cli("epoch", "state", "latest", "clock/main")["timers"]]
    equal(left, [{"name": "stays"}], f"{label}: timers and schedules are cancelled by their old keys")

    bank = desk.effects
    cli("store", "gc", "--thorough")
    cli("epoch", "restore", "golden", "--yes")
    for kind in desk.adapter_kinds:
        actual = desk.request("call", f"{kind}/ann", "Say", f"{kind} 3", text=f"{kind}: and?")
        transcript = [f"{kind}: hello"] * 2 + [
            f"{kind}: refund",
            "broken",
            "refunded",
            "It is ['broken', 'refunded'].",
            f"{kind}: and?",
        ]
        equal(actual, " | ".join(transcript), f"{label}, after the restore: the model's input for {kind}/ann")
    actual = desk.request("call", "planner/main", "Job", "trip", id="trip")
    equal(
        actual[:2],
        [next(effect for effect in bank if effect.startswith("confirm ")), "yes"],
        f"{label}: deterministic replay after the restore",
    )
    extra = [f"model {kind}: and? 0" for kind in desk.adapter_kinds]
    equal(desk.effects, sorted(bank + extra), f"{label}, after the restore: nothing is done again")
    equal(cli("store", "check")["ok"], True, f"{label}: the store is intact at the end")


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Unpack one fixture into a temporary folder, and run all checks on it."""
    label = f"{data.name}/{name}"
    expected = json.loads((data / f"{name}.json").read_text())
    if "tokens" in expected and time.time() > expected["made_at"] + 3649 * DAY:
        print(f"SKIPPED {label}: its keys have expired", flush=True)
        return
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary, contextlib.ExitStack() as stack:
        extract_archive(data / f"{name}.tar.xz", Path(temporary))
        folder = Path(temporary) / "desk"
        dump = Path(temporary) / "log.sql"
        if dump.exists():
            if (programs := find_postgresql()) is None:
                report.skip(label, "install PostgreSQL; there is no initdb on PATH or in /usr/lib/postgresql")
                return
            import psycopg

            url = stack.enter_context(temporary_database(programs))
            with psycopg.connect(url) as connection:
                connection.execute(dump.read_bytes())
            folder.with_name("log.url").write_text(url)
        desk = stack.enter_context(Desk(folder, data / "desk.py", expected["durability"]))
        try:
            if (backup := folder.with_name("backup")).exists():
                actual = run_json("recover", "--from", backup, "--dir", folder)
                assert "error" not in actual, actual
            if desk.coordinators:
                take_free_ports(folder, *Path(temporary).glob("p?"))
            for file in Path(temporary).glob("p?/cleancut.json"):  # It has the cluster folder's absolute path.
                file.write_text(file.read_text().replace("/data/desk/", f"{folder}/"))
            check_offline(report, desk, expected, label)
            check_restart(report, desk, expected, label)
        except Exception as error:
            logs = "\n".join(f"{process}: {desk.log(process)[-600:]}" for process in desk.running if process[0] != "c")
            report.fail(f"{label}: {type(error).__name__}", f"{error}\n{logs}")
